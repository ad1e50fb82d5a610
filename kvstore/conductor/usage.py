"""The `usage` of a disaggregated request. Pure: bytes go in, and bytes come out.

A decode engine finds nearly all of the prompt in the store, so its counts of cached and of newly
cached tokens say nothing about the request. They are replaced by those of the prefill engine.

The exception is an answer with several choices that is not streamed. For that vLLM gives the counts
of the last choice, which has found the first one's blocks, as a decode engine does by itself.
"""

from __future__ import annotations

import json
from typing import Any, Final

_DETAILS: Final = ("prompt_tokens_details", "input_tokens_details")  # of OpenAI's routes
# /v1/messages splits the prompt into these two and `input_tokens`.
_CACHE_SHARES: Final = ("cache_read_input_tokens", "cache_creation_input_tokens")
REMOTE_CACHED: Final = "remote_prefill_cached_tokens"  # vLLM reports it in place of its own count.
Usage = dict[str, Any]


def usage_of(answer: Any) -> Usage | None:
    """The usage in an answer, or in an event of a stream."""
    if isinstance(answer, dict):
        for holder in (answer, answer.get("response"), answer.get("message")):
            if isinstance(holder, dict) and isinstance(usage := holder.get("usage"), dict):
                return usage
    return None


def counts_first_choice(body: dict[str, Any]) -> bool:
    """Whether the usage of this request tells what was cached before it came."""
    return bool(body.get("stream")) or body.get("n") in (None, 1)


def _prompt_tokens(usage: Usage) -> int:
    counts = (usage.get(name) for name in ("prompt_tokens", "input_tokens", *_CACHE_SHARES))
    return sum(count for count in counts if isinstance(count, int))


def _corrections(decode: Usage, prefill: Usage) -> Usage:
    """There are none if the decode engine counts another prompt, as after it has run tools."""
    if _prompt_tokens(decode) != _prompt_tokens(prefill):
        return {}
    if any(decode.get(name) is not None for name in _CACHE_SHARES):
        shares = [name for name in _CACHE_SHARES if name in decode or name in prefill]
        return {name: prefill.get(name) or 0 for name in ("input_tokens", *shares)}
    found = {}
    for name in _DETAILS:
        own, true = decode.get(name), prefill.get(name)
        if isinstance(own, dict) and isinstance(true, dict):  # A stream leaves out what is null.
            found[name] = own | {key: count for key, count in true.items() if count is not None}
    return found


class UsageRewriter:
    """Passes on a decode engine's answer with the prefill engine's counts of the prompt."""

    def __init__(self, prefill: Usage, *, streamed: bool) -> None:
        self._prefill, self._streamed = prefill, streamed
        self._held = bytearray()  # a stream's unfinished line, or the whole of another answer

    def feed(self, piece: bytes) -> bytes:
        """Takes the next piece, or an empty one at the end. Returns what can be sent now."""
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
        if b'"usage"' not in text or b"cache" not in text:  # as in nearly all events
            return text
        try:
            answer = json.loads(text)
        except ValueError:  # The client judges it.
            return text
        usage = usage_of(answer)
        if usage is None or not (corrections := _corrections(usage, self._prefill)):
            return text
        usage.update(corrections)
        return text.replace(text.strip(), json.dumps(answer, separators=(",", ":")).encode())
