"""Tokenises prompts and chats with the model's tokenizer, or estimates tokens without one.

Chats are laid out in ChatML format. Other templates differ by a few tokens per message.
"""

from __future__ import annotations

import functools
import hashlib
import json
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

import numpy as np

from kvstore.errors import InvalidArgument
from kvstore.replay.model_files import INSTALL, ModelFiles
from kvstore.replay.trace.fields import BadRow

ESTIMATED_TOKEN_BYTES: Final = 4
# A chat template's special tokens get negative ids, which cannot collide with real token ids.
_BEGIN: Final = [-3]
_END: Final = [-4, -5]
_MEDIA: Final = re.compile("image|audio|video|file")


class Tokens:
    """Tokenises text. The tokenizer is loaded on first use, and `warn` is called if token counts
    have to be estimated.
    """

    def __init__(self, model: ModelFiles | None, warn: Callable[[str], None]) -> None:
        self._model, self._warn = model, warn

    def of_text(self, text: str) -> list[int]:
        """Returns the tokens of plain text, without special tokens."""
        # JSON strings may contain lone surrogates, which UTF-8 cannot encode. They become "?".
        return self._encode(text.encode(errors="replace"))

    def of_message(self, role: str, parts: list[Any]) -> list[int]:
        """Returns the tokens of a chat message, including the chat template's special tokens."""
        return self.opening(role) + self.of_text("".join(map(self._part, parts))) + _END

    def opening(self, role: str) -> list[int]:
        """Returns the tokens that open a chat message of the given role."""
        return _BEGIN + self.of_text(role + "\n")

    def _part(self, part: Any) -> str:
        if isinstance(part, str):
            return part
        text = json.dumps(part, ensure_ascii=False, sort_keys=True)
        if not (isinstance(part, dict) and _MEDIA.search(str(part.get("type")))):
            return text
        self._warn("images, audio and files count as a few tokens each, so such prompts are longer")
        return hashlib.sha256(text.encode(errors="replace")).hexdigest()[:16]

    @functools.cached_property
    def _encode(self) -> Callable[[bytes], list[int]]:
        if self._model is None:
            why = "--model names the model whose tokenizer counts them"
        elif (file := self._model.find("tokenizer.json")) is None:
            why = f"{self._model.name} has no tokenizer.json"
        else:
            try:
                return _load(file)
            except ImportError:
                why = f"for the model's tokenizer, {INSTALL}"
        self._warn(f"tokens are estimated at {ESTIMATED_TOKEN_BYTES} bytes of UTF-8 each; {why}")
        return _estimate


def _estimate(text: bytes) -> list[int]:
    padded = text + bytes(-len(text) % ESTIMATED_TOKEN_BYTES)
    return list(np.frombuffer(padded, f"<u{ESTIMATED_TOKEN_BYTES}").tolist())


def _load(file: Path) -> Callable[[bytes], list[int]]:
    import tokenizers

    try:
        tokenizer: Any = tokenizers.Tokenizer.from_file(str(file))
        if hasattr(tokenizer, "compile"):  # `compile` exists in tokenizers 1.0 and later.
            tokenizer.truncation = tokenizer.padding = None
            tokenizer = tokenizer.compile()
        else:
            tokenizer.no_truncation()
            tokenizer.no_padding()
    except Exception as error:  # Before release 1.0, tokenizers raises a plain Exception.
        raise InvalidArgument(f"{file} is no tokenizer: {error}") from None

    def encode(text: bytes) -> list[int]:
        try:
            return list(tokenizer.encode(text.decode(), add_special_tokens=False).ids)
        except Exception:  # The tokenizer's message is hidden, because it may quote the prompt.
            raise BadRow(f"{file} cannot encode this row's text") from None

    return encode
