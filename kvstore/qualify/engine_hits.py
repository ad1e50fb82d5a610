"""Checks that a hit in the store leaves an engine's log-probabilities as a cold run has them.

One engine, the writer, computes a fresh prompt of random tokens. Another one, the reader, is then
asked for the token after several short endings. Each ending repeats an early passage of the prompt,
so a model answers it from the KV that lies far back. The reader answers these in five ways:

1. Cold: a salt keeps it from finding the prompt in any cache.
2. With the hit.
3. Cold, but computed in other chunks. 4. Cold, but in a batch. These two give its *noise*.
5. After an unrelated prompt, which shows what wholly wrong KV would look like.

A hit differs if it is further from the cold run than the noise allows, for two prompts in a row.
"""

from __future__ import annotations

import itertools
import os
import random
import statistics
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from typing import Final, Literal

from kvstore.qualify.engine_api import Answer, Engine, EngineFailed

Verdict = Literal["agrees", "differs", "shares nothing", "cannot tell"]

# A sparse model's indexer chooses among tokens only beyond 2,048 of them.
PROMPT_TOKENS: Final = 2600
# A recurrent model may have blocks of thousands of tokens, so a miss is tried with a longer prompt.
_LONG_PROMPT_TOKENS: Final = 8600
_PROMPT_TOKENS_MIN: Final = 128
_ENDINGS: Final = 8
_ENDING_TOKENS: Final = 12
_TOKEN_IDS: Final = range(1000, 2000)  # Tokenizers keep their special tokens outside this range.
_COMPARED_TOKENS: Final = 5
_SAVE_WAITS_S: Final = (1.0, 5.0)  # A writer gets this long to save, at the first and later tries.
# A sound hit is one more sample of the noise, so the tolerance leaves room for its spread.
_TIMES_NOISE: Final = 4.0
# An engine can repeat itself exactly, and yet round otherwise than its writer's GPU or ranks do.
_SHARE_OF_UNRELATED: Final = 0.02


@dataclass(frozen=True, slots=True)
class Result:
    """What became of one engine's hit. Distances are mean differences of log-probabilities."""

    engine: str
    writer: str
    verdict: Verdict
    why: str = ""
    prompt_tokens: int = 0
    hit_tokens: int | None = None
    ttft_cold_s: float | None = None
    ttft_hit_s: float | None = None
    distance: float | None = None
    tolerance: float | None = None
    noise: float | None = None
    unrelated: float | None = None


class _CannotTell(Exception):
    """The engine's answers allow no verdict, for the reason in the message."""


def check_hit(
    writer: Engine, reader: Engine, *, may_reset: bool, say: Callable[[str], None]
) -> Result:
    """Checks what `reader` loads of `writer`'s KV, with at most three prompts.

    If both are one engine, its own cache is reset, which `may_reset` must allow. `say` is told of
    the progress.
    """
    unknown = Result(reader.url, writer.url, "cannot tell")
    room = min(writer.max_tokens, reader.max_tokens) - _ENDING_TOKENS - 8
    if writer is reader and not may_reset:
        why = "a single engine answers from its own cache; name a second one, or add --reset-cache"
        return replace(unknown, why=why)
    if room < _PROMPT_TOKENS_MIN:
        return replace(unknown, why=f"the engines take too short prompts ({room} tokens)")

    def attempt(tokens: int, wait_s: float, refused: Result | None = None) -> Result:
        say(f"{reader.url} loads {min(tokens, room):,} tokens that {writer.url} computes")
        try:
            return _Trial(writer, reader, min(tokens, room)).run(wait_s)
        except EngineFailed as error:
            return refused or replace(unknown, why=str(error))
        except _CannotTell as error:
            return replace(unknown, why=str(error))

    result = attempt(PROMPT_TOKENS, _SAVE_WAITS_S[0])
    if result.verdict != "differs" and _is_short(result):
        # An engine may have less memory than its longest prompt needs, and refuse the longer one.
        longer = attempt(_LONG_PROMPT_TOKENS, _SAVE_WAITS_S[1], refused=result)
        result = result if longer.hit_tokens == 0 else longer
    if result.verdict == "differs":
        again = attempt(result.prompt_tokens - _ENDING_TOKENS, _SAVE_WAITS_S[1])
        if again.verdict != "differs":
            why = f"one hit differed, but a second prompt gave: {again.verdict}; run this again"
            return replace(result, verdict="cannot tell", why=why)
    return result


class _Trial:
    """One fresh prompt, and all requests about it."""

    def __init__(self, writer: Engine, reader: Engine, tokens: int) -> None:
        self._writer, self._reader = writer, reader
        chance = random.Random(os.urandom(16))
        self._prompt, self._other = (chance.choices(_TOKEN_IDS, k=tokens) for _ in range(2))
        starts = chance.sample(range(tokens // 2), _ENDINGS)
        self._endings = [self._prompt[start : start + _ENDING_TOKENS] for start in starts]

    def run(self, wait_s: float) -> Result:
        """Returns the verdict. Raises EngineFailed and _CannotTell."""
        try:
            self._writer.ask(self._prompt)
        except EngineFailed as error:
            raise EngineFailed(f"the writer fails: {error}") from None
        saved_s = time.monotonic() + wait_s
        cold = self._answers(self._prompt, _salt())
        if cold[0].cached:
            raise _CannotTell(
                "it ignores cache_salt, so it cannot be made to compute a prompt cold"
            )
        time.sleep(max(0.0, saved_s - time.monotonic()))
        if self._writer is self._reader:
            self._reader.reset_cache()
        first, tokens = self._first_hit()
        size = len(self._prompt) + _ENDING_TOKENS
        result = Result(self._reader.url, self._writer.url, "shares nothing", "", size, tokens)
        result = replace(result, ttft_cold_s=cold[0].seconds)
        if not tokens:
            why = (
                "it found nothing that the writer had computed. Check that both use one store, "
                "that they load and save, and what `kvstore explain` says of their settings"
            )
            return replace(result, why=why)
        rest = [self._reader.ask(self._prompt + ending) for ending in self._endings[1:]]
        unrelated = self._answers(self._other, _salt())
        noise = max(_distance(cold, each) for each in (self._in_chunks(), self._in_a_batch()))
        # The reader's first request may also have warmed it up, so the faster cold one counts.
        cold_s = min(cold[0].seconds, unrelated[0].seconds)
        result = replace(result, ttft_cold_s=cold_s, ttft_hit_s=first.seconds)
        return judge(result, _distance(cold, [first, *rest]), noise, _distance(cold, unrelated))

    def _answers(self, prompt: list[int], salt: str) -> list[Answer]:
        return [self._reader.ask(prompt + ending, salt) for ending in self._endings]

    def _in_chunks(self) -> list[Answer]:
        salt, third = _salt(), len(self._prompt) // 3
        for tokens in (third, 2 * third):
            self._reader.ask(self._prompt[:tokens], salt)
        return self._answers(self._prompt, salt)

    def _in_a_batch(self) -> list[Answer]:
        salt, ask = _salt(), self._reader.ask
        with ThreadPoolExecutor(_ENDINGS) as threads:
            beside = threads.submit(ask, self._other[: len(self._other) // 7], salt)
            ask(self._prompt, salt)
            beside.result()
            prompts = (self._prompt + ending for ending in self._endings)
            return list(threads.map(ask, prompts, itertools.repeat(salt)))

    def _first_hit(self) -> tuple[Answer, int]:
        """Sends the request that should load. Returns its answer, and the tokens that it loaded."""
        prompt, before = self._prompt + self._endings[0], self._reader.counters()
        answer, after = self._reader.ask(prompt), self._reader.counters()
        tokens, stored = answer.cached, answer.stored
        if before is not None and after is not None:
            if after.lost > before.lost:
                raise _CannotTell("loads have failed meanwhile; its log and `kvstore stat` say why")
            stored = round(after.hit - before.hit)
            # The counters cover all requests, so they describe ours only if no other one came.
            if tokens is None and (not stored or after.queried - before.queried <= len(prompt)):
                tokens = stored
        if tokens is None:
            raise _CannotTell(
                "it does not report hits; start it with --enable-prompt-tokens-details"
            )
        if before is not None and after is not None and stored:
            # The engine's own offloading also gives external hits, and a reset does not empty it.
            if after.loaded is None:
                stored *= self._writer is not self._reader
            elif after.loaded <= (before.loaded or 0):
                stored = 0
        if tokens and (stored or 0) <= 0:
            raise _CannotTell(
                "nothing shows that the store supplied its hit, which may come from its own "
                "caches. Name a second engine, and check that the URLs do not reach the same one"
            )
        return answer, tokens


def judge(result: Result, distance: float, noise: float, unrelated: float) -> Result:
    """Adds the verdict to a result, given how far three kinds of answers are from the cold ones."""
    tolerance = max(_TIMES_NOISE * noise, _SHARE_OF_UNRELATED * unrelated)
    result = replace(
        result, distance=distance, tolerance=tolerance, noise=noise, unrelated=unrelated
    )
    if distance > tolerance:
        why = (
            "a hit changes its answers. Do not let these engines share a store until you know why: "
            "compare their weights and settings, and report it if they are equal"
        )
        return replace(result, verdict="differs", why=why)
    if _is_short(result):
        why = (
            "less than half of the prompt hit; check that the store has room, and the writer's log"
        )
        return replace(result, verdict="cannot tell", why=why)
    # One noisy sample can inflate the tolerance. It hides nothing if the hit itself is as close as
    # the noise of a quiet engine.
    if unrelated <= 2 * min(tolerance, _TIMES_NOISE * distance):
        why = "its own noise is so large that it would hide wrong KV"
        return replace(result, verdict="cannot tell", why=why)
    return replace(result, verdict="agrees")


def _is_short(result: Result) -> bool:
    return result.hit_tokens is not None and 2 * result.hit_tokens < result.prompt_tokens


def _salt() -> str:
    return os.urandom(16).hex()


def _distance(ours: Sequence[Answer], theirs: Sequence[Answer]) -> float:
    """Returns the mean difference between the log-probabilities of the likeliest tokens."""
    differences = []
    for pair in zip(ours, theirs, strict=True):
        tops = [each.logprobs for each in pair]
        ranked = (sorted(top, key=top.__getitem__, reverse=True) for top in tops)
        for token in {token for each in ranked for token in each[:_COMPARED_TOKENS]}:
            # A token that is not listed is at most as likely as the last one that is.
            one, other = (top.get(token, min(top.values())) for top in tops)
            differences.append(abs(one - other))
    return statistics.fmean(differences)
