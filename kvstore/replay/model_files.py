"""The small files of the model that `--model` names, from a folder or from Hugging Face's hub."""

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
    """`name` is a configuration file, a folder, or a hub's OWNER/NAME; a path that exists wins.

    Every method raises InvalidArgument.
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
        """The model's file of that name, or None if it has none."""
        if self._on_hub:
            return self._download(file)
        path = Path(self.name)
        if path.is_dir():
            path /= file
        elif file != CONFIG:
            path = path.with_name(file)
        return path if path.exists() else None

    def read_json(self, file: str) -> Any:
        """The content of that file, or None if the model has none."""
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
                f"{self.name} is no file or folder; to get it from the hub, {INSTALL}"
            ) from None
        try:
            return Path(hf_hub_download(self.name, file))
        except Exception as error:  # Its releases raise the errors of different HTTP libraries.
            unreachable = isinstance(error, errors.LocalEntryNotFoundError)
            if isinstance(error, errors.EntryNotFoundError) and not unreachable:
                return None
            if unreachable and file != CONFIG and self._download(CONFIG):
                return None  # Offline, the model is the files of it that are cached.
            cause = str(error).strip().partition("\n")[0]
            raise InvalidArgument(
                f"{self.name} is no file or folder, and the hub did not give its {file} ({cause}); "
                "check the name, and set HF_TOKEN for a gated model"
            ) from None
