"""Asks a running vLLM or SGLang server for log-probabilities, through its HTTP API.

Everything that a server says is checked before it is used. Any thread may use an `Engine`.
"""

from __future__ import annotations

import contextlib
import http.client
import json
import math
import re
import time
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Final
from urllib.parse import SplitResult, urlsplit

from kvstore.errors import InvalidArgument, KvstoreError

TOP_TOKENS: Final = 10
_PROBE_S: Final = 5.0
_METRICS_S: Final = 30.0
_REQUEST_S: Final = 300.0  # A request may wait in the queue of a busy engine.
_ANSWER_BYTES_MAX: Final = 32 << 20
_LOGPROB_MIN: Final = -100.0  # This value stands in for NaN and for minus infinity.
_RESET_TRIES: Final = 20
_MALFORMED: Final = (
    LookupError,
    TypeError,
    ValueError,
    AttributeError,
    RecursionError,
    OverflowError,
)
_NO_TRANSFERS: Final = {"max_load_tokens": 0, "max_offload_tokens": 0}


class EngineFailed(KvstoreError):
    """An engine has refused a request, or has not answered it."""


@dataclass(frozen=True, slots=True)
class Answer:
    """What an engine says about the token that follows a prompt."""

    logprobs: dict[str, float]  # These are the likeliest tokens.
    seconds: float
    cached: int | None  # This many prompt tokens were hits. It is None if the engine does not say.
    stored: int | None = None  # This many of them came from outside the engine, if it says so.


@dataclass(frozen=True, slots=True)
class Counters:
    """vLLM's sums over all requests."""

    queried: float  # vLLM has asked its connectors about this many tokens.
    hit: float
    lost: float  # This many blocks have failed to load.
    # kvstore's connector or tier has loaded this many bytes. It is None if they show no metrics.
    loaded: float | None


class Engine:
    """A server at a URL. The constructor finds out which engine it is.

    It raises InvalidArgument within seconds if no vLLM or SGLang answers there.
    """

    def __init__(self, url: str, api_key: str = "") -> None:
        self._place = _split(url)
        self.url = self._place.geturl()
        self._headers = {"Content-Type": "application/json"}
        self._headers |= {"Authorization": f"Bearer {api_key}"} if api_key else {}
        try:
            card = json.loads(self._call("/v1/models", timeout_s=_PROBE_S))["data"][0]
            self.kind = {"vllm": "vLLM", "sglang": "SGLang"}[card["owned_by"]]
            self.model, self.max_tokens = str(card["id"]), int(card["max_model_len"])
        except EngineFailed as error:
            raise InvalidArgument(f"--engine {self.url}: {error}") from None
        except _MALFORMED:
            raise InvalidArgument(
                f"--engine {self.url}: its /v1/models is not that of vLLM or SGLang; name an "
                "engine itself, and not a router"
            ) from None

    def ask(self, tokens: Sequence[int], salt: str = "") -> Answer:
        """Computes one token. A prompt shares KV only within its `salt`. Raises EngineFailed."""
        body: dict[str, Any] = {"cache_salt": salt} if salt else {}
        if self.kind == "vLLM":
            route, read = "/v1/completions", _read_vllm
            body |= {"model": self.model, "prompt": list(tokens), "max_tokens": 1, "temperature": 0}
            body |= {"logprobs": TOP_TOKENS, "return_tokens_as_token_ids": True, "ignore_eos": True}
            body |= {"kv_transfer_params": _NO_TRANSFERS} if salt else {}
        else:
            route, read = "/generate", _read_sglang
            body |= {"input_ids": list(tokens), "return_logprob": True, "logprob_start_len": -1}
            how = {"temperature": 0, "max_new_tokens": 1, "ignore_eos": True}
            body |= {"top_logprobs_num": TOP_TOKENS, "sampling_params": how}
        began = time.perf_counter()
        text = self._call(route, body)
        seconds = time.perf_counter() - began
        try:
            top, cached, stored = read(json.loads(text))
            logprobs = {str(token): _finite(value) for token, value in top}
            if logprobs:
                return Answer(logprobs, seconds, _count(cached), _count(stored))
        except _MALFORMED:
            pass
        raise EngineFailed(f"{self.url}{route} gives no log-probabilities: {_excerpt(text)}")

    def counters(self) -> Counters | None:
        """Returns vLLM's counters of external hits, or None for SGLang, whose answers say enough.

        Raises EngineFailed.
        """
        if self.kind != "vLLM":
            return None
        page = self._call("/metrics", timeout_s=_METRICS_S).decode(errors="replace")

        def samples(name: str, label: str = "") -> list[float]:
            pattern = rf"(?m)^vllm:{name}_total\{{.*{label}.*\}} (\d+(?:\.\d+)?(?:e\+?\d+)?)$"
            return [float(number) for number in re.findall(pattern, page)]

        if not (hits := samples("external_prefix_cache_hits")):
            raise EngineFailed("its /metrics count no hits; start it without --disable-log-stats")
        loaded = samples("kvstore_loaded_bytes")
        loaded += samples("kv_offload_tiering_read_bytes", ":KvstoreTier")
        return Counters(
            sum(samples("external_prefix_cache_queries")),
            sum(hits),
            sum(samples("kvstore_blocks_lost")),
            # A tier's counters appear only once they are above 0.
            sum(loaded) if loaded or "vllm:kv_offload_tiering_" in page else None,
        )

    def reset_cache(self) -> None:
        """Empties the engine's own prefix cache, but not the store. Raises EngineFailed."""
        if self.kind == "SGLang":
            self._call("/flush_cache?timeout=10", {})
            return
        for _ in range(_RESET_TRIES):
            try:
                said = self._call("/reset_prefix_cache", {})
            except EngineFailed as error:
                advice = "vLLM resets its cache only if it runs with VLLM_SERVER_DEV_MODE=1"
                raise EngineFailed(f"{error}; {advice}") from None
            if b"false" not in said:
                return
            time.sleep(0.5)
        raise EngineFailed("vLLM cannot reset its cache while other requests run")

    def _call(self, route: str, body: object = None, timeout_s: float = _REQUEST_S) -> bytes:
        """Sends one request. It follows no redirect and no proxy, which would get the API key."""
        place, deadline = self._place, time.monotonic() + timeout_s
        kind = (
            http.client.HTTPSConnection if place.scheme == "https" else http.client.HTTPConnection
        )
        method, data = ("GET", None) if body is None else ("POST", json.dumps(body).encode())
        text = b""
        try:
            connection = kind(place.netloc, timeout=timeout_s)
            try:
                connection.request(method, place.path + route, data, self._headers)
                with connection.getresponse() as answer:
                    while part := answer.read1(1 << 20):
                        text += part
                        if time.monotonic() > deadline or len(text) > _ANSWER_BYTES_MAX:
                            raise TimeoutError("its answer does not end")
            finally:
                connection.close()
        except (OSError, ValueError, http.client.HTTPException) as error:
            why = getattr(error, "strerror", None) or _excerpt(str(error).encode(errors="replace"))
            raise EngineFailed(f"no HTTP answer to {route} ({why or 'it hung up'})") from None
        if answer.status in (401, 403):
            raise EngineFailed(f"{route} wants another API key; name its file by --api-key-file")
        if answer.status != 200:
            raise EngineFailed(f"{route} answers with HTTP {answer.status}: {_excerpt(text)}")
        return text


def _split(url: str) -> SplitResult:
    """Parses an engine's URL. A missing scheme means HTTP, and OpenAI's suffix /v1 is dropped."""
    if "@" in url:
        raise InvalidArgument("--engine takes no password; use --api-key-file")
    with contextlib.suppress(ValueError):  # A malformed host or port gets the message below.
        place = urlsplit(url if "://" in url else f"http://{url}")
        if place.scheme in ("http", "https") and place.hostname and place.port != 0:
            path = place.path.rstrip("/").removesuffix("/v1")
            return place._replace(path=path, query="", fragment="")
    raise InvalidArgument(f"--engine {url!r} is no URL such as http://127.0.0.1:8000")


def _read_vllm(answer: Any) -> tuple[Any, Any, Any]:
    details = answer["usage"].get("prompt_tokens_details") or {}
    top = answer["choices"][0]["logprobs"]["top_logprobs"][0]
    return top.items(), details.get("cached_tokens"), None


def _read_sglang(answer: Any) -> tuple[Any, Any, Any]:
    about = answer["meta_info"]
    details = about.get("cached_tokens_details")
    top = [(token, logprob) for logprob, token, *_ in about["output_top_logprobs"][0]]
    return top, about["cached_tokens"], details.get("storage", 0) if details else None


def _finite(logprob: Any) -> float:
    value = math.nan if logprob is None else float(logprob)
    return max(value, _LOGPROB_MIN) if math.isfinite(value) else _LOGPROB_MIN


def _count(tokens: Any) -> int | None:
    return None if tokens is None else int(tokens)


def _excerpt(text: bytes) -> str:
    """Returns the start of a server's words, without control characters."""
    words = " ".join(text[:300].decode(errors="replace").split())
    return "".join(each if each.isprintable() else "?" for each in words)
