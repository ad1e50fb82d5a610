"""Finds the media (images, audio, video and files) in a prompt, and estimates their tokens.

Exact tokens would require an engine to fetch and decode the media, so the prompt is cut before its
first media item. An engine tokenises the prefix, which then matches earlier turns of the chat and
the store's blocks. The suffix gets placeholder tokens, which are equal for equal content.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Any, Final

import numpy as np
import numpy.typing as npt

# `TOKENS` has the typical token count of one image, clip or file, regardless of its size in bytes.
TOKENS: Final = {"image": 1024, "audio": 1024, "file": 2048, "video": 4096}
# This limit caps the estimated media tokens per prompt. Beyond it, each item counts as 8 tokens.
MEDIA_TOKENS_MAX: Final = 1 << 16
DIGEST_TOKENS: Final = 8
TOKEN_BYTES: Final = 4  # Without a tokenizer, every 4 bytes of text count as one token.
# `_KINDS` says whether a part of a chat message is an image, audio, video or a file.
_KINDS: Final = {
    "audio": "audio",
    "audio_embeds": "audio",
    "audio_url": "audio",
    "computer_screenshot": "image",
    "document": "file",
    "file": "file",
    "image": "image",
    "image_embeds": "image",
    "image_generation_call": "image",
    "image_pil": "image",
    "image_url": "image",
    "input_audio": "audio",
    "input_file": "file",
    "input_image": "image",
    "input_video": "video",
    "prompt_embeds": "file",
    "video": "video",
    "video_embeds": "video",
    "video_url": "video",
}
# These fields of messages and tool results can contain nested content parts.
_NESTING: Final = ("content", "output")
# Prefix matching ignores `cache_control`, since clients put it on a different message each turn.
_UNSTABLE: Final = "cache_control"


@dataclass(frozen=True, slots=True)
class Medium:
    """Identifies one image, clip or file in a prompt. `digest` is the hash of its JSON object."""

    kind: str
    digest: bytes


Piece = str | Medium


def pieces_of(content: Any) -> Iterator[Piece]:
    """Yields the texts and media items of messages or content parts, in order.

    Other content, such as a tool call, is yielded as JSON text so that it takes part in prefix
    matching.
    """
    if isinstance(content, list):
        for part in content:
            yield from pieces_of(part)
    elif isinstance(content, dict):
        fields = {name: value for name, value in content.items() if name != _UNSTABLE}
        if kind := _kind_of(fields):
            yield Medium(kind, hashlib.sha256(json.dumps(fields, sort_keys=True).encode()).digest())
        elif isinstance(fields.get("text"), str):
            yield fields["text"]
        else:
            nested = [fields.pop(name, None) for name in _NESTING]
            yield json.dumps(fields)
            yield from pieces_of(nested)
    elif content is not None:
        yield content if isinstance(content, str) else json.dumps(content)


def _kind_of(part: dict[str, Any]) -> str | None:
    source = part.get("source")
    # A plain-text document counts as text, not as media.
    if isinstance(source, dict) and source.get("type") == "text":
        return None
    if part.get("type"):
        return _KINDS.get(str(part["type"]))
    return None if "role" in part else next((_KINDS[name] for name in part if name in _KINDS), None)


def text_of(pieces: Iterable[Piece]) -> str:
    """Joins the text pieces with newlines, and skips the media items."""
    return "\n".join(piece for piece in pieces if isinstance(piece, str))


def cut_at_media(messages: list[Any]) -> tuple[list[Any], list[Piece]]:
    """Splits a chat just before its first image or other media item.

    Returns the first part as chat messages, and the rest as a flat list of texts and media items.
    """
    for number, message in enumerate(messages):
        pieces = list(pieces_of(message.get("content"))) if isinstance(message, dict) else []
        for at, piece in enumerate(pieces):
            if isinstance(piece, Medium):
                prefix = [*messages[:number], message | {"content": text_of(pieces[:at])}]
                return prefix, [*pieces[at:], *pieces_of(messages[number + 1 :])]
    return messages, []


def estimate(pieces: Iterable[Piece], tokens_max: int) -> tuple[npt.NDArray[np.uint32], int]:
    """Converts text and media to at most `tokens_max` fake token ids, without a tokenizer.

    Equal content gets equal ids, so prefix matching still works. Returns the ids and the number of
    media tokens among them.
    """
    packed, of_media = bytearray(), 0
    for piece in pieces:
        room = tokens_max - len(packed) // TOKEN_BYTES
        if room <= 0:
            break
        if isinstance(piece, Medium):
            count = min(room, TOKENS[piece.kind] if of_media < MEDIA_TOKENS_MAX else DIGEST_TOKENS)
            packed += hashlib.shake_128(piece.digest).digest(count * TOKEN_BYTES)
            of_media += count
        else:
            packed += piece[: room * TOKEN_BYTES].encode(errors="replace")[: room * TOKEN_BYTES]
            packed += bytes(-len(packed) % TOKEN_BYTES)
    return np.frombuffer(packed, np.uint32), of_media
