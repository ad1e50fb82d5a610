"""Finds the configuration and tokenizer files for `--model`, locally or on the Hugging Face Hub."""

from __future__ import annotations

import json
import os
import re
from pathlib import Path
from typing import Any, Final

from kvstore.errors import InvalidArgument
from kvstore.text import encoding_of

CONFIG: Final = "config.json"
JSON_BYTES_MAX: Final = 16 << 20
INSTALL: Final = "install the extra `plan`"
_HUB_NAME: Final = re.compile(r"\w[\w.-]*/\w[\w.-]*(?<!\.json)")


class ModelFiles:
    """Gives access to a model's files. Every method may raise InvalidArgument.

    `name` is a configuration file, a folder, or OWNER/NAME on the Hugging Face Hub. An existing
    path takes precedence over the Hub.
    """

    def __init__(self, name: str) -> None:
        self.name = name
        self._on_hub = not os.path.exists(name)
        if self._on_hub and not _HUB_NAME.fullmatch(name):
            raise InvalidArgument(
                f"{name}: No such file or directory; --model takes a model's {CONFIG}, its "
                "folder, or its name on the hub, such as Qwen/Qwen3-8B"
            )

    def find(self, file: str) -> Path | None:
        """Returns the local path of one of the model's files, or None if there is no such file."""
        if self._on_hub:
            return self._download(file)
        path = Path(self.name)
        if path.is_dir():
            path /= file
        elif file != CONFIG:
            path = path.with_name(file)
        return path if path.exists() else None

    def read_json(self, file: str) -> Any:
        """Parses one of the model's JSON files. Returns None if there is no such file."""
        path = self.find(file)
        if path is None:
            return None
        try:
            with path.open("rb") as opened:
                text = opened.read(JSON_BYTES_MAX)
            return json.loads(text.decode(encoding_of(text[:4])))
        except OSError as error:
            raise InvalidArgument(f"{path}: {error.strerror}") from None
        except (ValueError, RecursionError) as error:
            raise InvalidArgument(f"{path} is not JSON: {error}") from None

    def _download(self, file: str) -> Path | None:
        try:
            from huggingface_hub import errors, hf_hub_download
        except ImportError:
            raise InvalidArgument(
                f"{self.name} is not a file or folder; to get it from the hub, {INSTALL}"
            ) from None
        try:
            return Path(hf_hub_download(self.name, file))
        except Exception as error:  # The error type depends on the huggingface_hub release.
            unreachable = isinstance(error, errors.LocalEntryNotFoundError)
            if isinstance(error, errors.EntryNotFoundError) and not unreachable:
                return None
            if unreachable and file != CONFIG and self._download(CONFIG):
                return None  # When offline, a file that is not cached counts as absent.
            cause = str(error).strip().partition("\n")[0]
            raise InvalidArgument(
                f"{self.name} is not a local path, and the hub did not give its {file} ({cause}); "
                "check the name, and set HF_TOKEN for a gated model"
            ) from None
