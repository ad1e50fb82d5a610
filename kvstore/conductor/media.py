"""Pictures, sounds and files in a prompt, and the tokens that stand for them. Pure values.

Only an engine that fetches and decodes a medium knows its tokens, so none is asked. A prompt is cut
before its first medium. An engine tokenises the head, which so matches the chat's earlier turns and
the store's blocks. The tail is estimated, in such a way that equal tails give equal tokens.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Any, Final

import numpy as np
import numpy.typing as npt

# What models commonly spend on one, whatever its size in bytes.
TOKENS: Final = {"image": 1024, "audio": 1024, "file": 2048, "video": 4096}
MEDIA_TOKENS_MAX: Final = 1 << 16  # in one prompt; each further medium counts as DIGEST_TOKENS
DIGEST_TOKENS: Final = 8
TOKEN_BYTES: Final = 4  # of text
# By the `type` of a part. vLLM also takes a part that has such a field and no type.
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
_NESTING: Final = ("content", "output")  # the fields of messages and tool results that have parts
_UNSTABLE: Final = "cache_control"  # Clients move it from turn to turn.


@dataclass(frozen=True, slots=True)
class Medium:
    """`digest` is of its bytes, or of its URL."""

    kind: str
    digest: bytes


Piece = str | Medium


def pieces_of(content: Any) -> Iterator[Piece]:
    """The texts and media of messages or their parts, in order. What is neither stands as its
    JSON, so that equal conversations still begin alike."""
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
    if isinstance(source, dict) and source.get("type") == "text":  # a document of plain text
        return None
    if part.get("type"):
        return _KINDS.get(str(part["type"]))
    return None if "role" in part else next((_KINDS[name] for name in part if name in _KINDS), None)


def text_of(pieces: Iterable[Piece]) -> str:
    """The texts among them, a line each."""
    return "\n".join(piece for piece in pieces if isinstance(piece, str))


def cut_at_media(messages: list[Any]) -> tuple[list[Any], list[Piece]]:
    """The messages up to the first medium, and the pieces from there on."""
    for number, message in enumerate(messages):
        pieces = list(pieces_of(message.get("content"))) if isinstance(message, dict) else []
        for at, piece in enumerate(pieces):
            if isinstance(piece, Medium):
                head = [*messages[:number], message | {"content": text_of(pieces[:at])}]
                return head, [*pieces[at:], *pieces_of(messages[number + 1 :])]
    return messages, []


def estimate(pieces: Iterable[Piece], tokens_max: int) -> tuple[npt.NDArray[np.uint32], int]:
    """At most so many tokens that stand for these pieces, and how many of them are of media."""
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
