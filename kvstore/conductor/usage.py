"""Corrects the cached-token counts in the `usage` of a disaggregated request.

A decode engine loads nearly the whole prompt from the store, so its counts would always show a
cache hit. They are replaced with the prefill engine's counts.

A non-streamed response with several choices is left unchanged. A single vLLM engine also reports a
hit there, because it gives the counts of the last choice, which reuses the first choice's blocks.
"""

from __future__ import annotations

import json
from typing import Any, Final

# OpenAI's routes report cached tokens inside these fields of `usage`.
_DETAILS: Final = ("prompt_tokens_details", "input_tokens_details")
# In /v1/messages, the prompt length is the sum of `input_tokens` and these two fields.
_CACHE_TOKEN_FIELDS: Final = ("cache_read_input_tokens", "cache_creation_input_tokens")
# This field of `kv_transfer_params` tells vLLM how many cached tokens to report in `usage`.
REMOTE_CACHED: Final = "remote_prefill_cached_tokens"
Usage = dict[str, Any]


def usage_of(answer: Any) -> Usage | None:
    """Returns the `usage` object of a parsed response or stream event, or None."""
    if isinstance(answer, dict):
        for holder in (answer, answer.get("response"), answer.get("message")):
            if isinstance(holder, dict) and isinstance(usage := holder.get("usage"), dict):
                return usage
    return None


def counts_first_choice(body: dict[str, Any]) -> bool:
    """Returns whether vLLM will report an accurate number of cached tokens for this request.

    The number is too high for a non-streamed request with n > 1. vLLM then reports the last
    completion, which has reused the KV of the first.
    """
    return bool(body.get("stream")) or body.get("n") in (None, 1)


def _prompt_tokens(usage: Usage) -> int:
    counts = (usage.get(name) for name in ("prompt_tokens", "input_tokens", *_CACHE_TOKEN_FIELDS))
    return sum(count for count in counts if isinstance(count, int))


def _corrections(decode: Usage, prefill: Usage) -> Usage:
    """Returns the fields to overwrite in the decode engine's `usage`, with their correct values."""
    # Correct nothing if the prompt has changed since prefill, as after a server-side tool call.
    if _prompt_tokens(decode) != _prompt_tokens(prefill):
        return {}
    if any(decode.get(name) is not None for name in _CACHE_TOKEN_FIELDS):
        shares = [name for name in _CACHE_TOKEN_FIELDS if name in decode or name in prefill]
        return {name: prefill.get(name) or 0 for name in ("input_tokens", *shares)}
    found = {}
    for name in _DETAILS:
        own, true = decode.get(name), prefill.get(name)
        # vLLM omits null counts from a streamed `usage` object, so omit them here as well.
        if isinstance(own, dict) and isinstance(true, dict):
            found[name] = own | {key: count for key, count in true.items() if count is not None}
    return found


class UsageRewriter:
    """Corrects the number of cached tokens in a decode engine's response.

    The correct number comes from the prefill engine.
    """

    def __init__(self, prefill: Usage, *, streamed: bool) -> None:
        self._prefill, self._streamed = prefill, streamed
        # This buffer holds a stream's incomplete last line, or the whole of a non-streamed body.
        self._held = bytearray()

    def feed(self, piece: bytes) -> bytes:
        """Takes the next chunk, or b"" at the end, and returns the bytes that can be sent now."""
        self._held += piece
        if piece and not (self._streamed and b"\n" in piece):
            return b""
        end = self._held.rfind(b"\n") + 1 if piece else len(self._held)
        ready = bytes(self._held[:end])
        del self._held[:end]
        if not self._streamed:
            return self._rewrite(ready)
        return b"".join(
            b"data:" + self._rewrite(line[5:]) if line.startswith(b"data:") else line
            for line in ready.splitlines(keepends=True)
        )

    def _rewrite(self, text: bytes) -> bytes:
        # Most events have no `usage`, so they are passed on without JSON parsing.
        if b'"usage"' not in text or b"cache" not in text:
            return text
        try:
            answer = json.loads(text)
        except ValueError:  # Invalid JSON is passed on to the client unchanged.
            return text
        usage = usage_of(answer)
        if usage is None or not (corrections := _corrections(usage, self._prefill)):
            return text
        usage.update(corrections)
        return text.replace(text.strip(), json.dumps(answer, separators=(",", ":")).encode())
