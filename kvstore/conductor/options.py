"""Defines and validates the options of `kvstore conductor serve`."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

from kvstore.conductor.admission import Objectives
from kvstore.conductor.cost import CostModel
from kvstore.config import parse_bytes, split_addresses
from kvstore.errors import InvalidArgument

ROLES: Final = ("engine", "prefill", "decode")  # The role "engine" runs both prefill and decode.
# For a URL such as dns+http://NAME:8000, each IP address of NAME is a separate engine.
DNS: Final = "dns+"
# A prompt with fewer uncached tokens than this is cheap enough to prefill on a decode engine.
LOCAL_TOKENS: Final = 256
# A request body has a size limit, because a huge body would use up memory and block the event loop.
BODY_MAX: Final = "64MiB"
# The conductor's prefix index holds up to this many blocks, at about 150 bytes each.
REMEMBERED_BLOCKS: Final = 1 << 20


@dataclass(frozen=True, slots=True, kw_only=True)
class ServeOptions:
    """Configures the proxy. The constructor raises InvalidArgument for invalid options.

    - `engines`, `prefill` and `decode` are the URLs of colocated, prefill and decode engines.
    - `engines_file` lists more engines, in the format that `discovery` describes.
    - `master` and `master_ca` are passed to `Holders`. Without a master, cache contents are
      inferred from the prompts that each engine was sent.
    - `world_size` is the tensor-parallel size of engines that do not report one.
    - `block_tokens` is the granularity of prefix matching.
    - `router` defaults to kvcache_centric with a master, and to cache_aware without.
    - `admission`, `objectives` and `local_tokens` are passed to `ConductorOptions`.
    - `cost` is the initial cost model. Without it, nothing is rejected until times are measured.
    - `explain` is called with one line for each decision.
    - `body_max` limits the size of a request's body.
    - `remembered_blocks` limits the size of the routing memory.
    """

    engines: tuple[str, ...] = ()
    prefill: tuple[str, ...] = ()
    decode: tuple[str, ...] = ()
    engines_file: Path | None = None
    master: str | None = None
    master_ca: Path | None = None
    token_file: Path | None = None  # `token_file` holds the auth token for calls to the master.
    world_size: int = 1
    router: str = ""
    admission: str = "none"
    objectives: Objectives | None = None
    cost: CostModel | None = None
    block_tokens: int = 16
    local_tokens: int = LOCAL_TOKENS
    explain: Callable[[str], None] | None = None
    body_max: int | str = BODY_MAX
    remembered_blocks: int = REMEMBERED_BLOCKS

    @property
    def named(self) -> list[tuple[str, str]]:
        """Returns the (role, URL) pair of each engine, not counting those in `engines_file`."""
        given = zip(ROLES, (self.engines, self.prefill, self.decode), strict=True)
        return [(role, url) for role, urls in given for url in urls]

    def __post_init__(self) -> None:
        check_engines(self.named)
        parse_bytes(self.body_max, "body_max")
        if self.remembered_blocks < 1:
            raise InvalidArgument(f"remembered_blocks={self.remembered_blocks}; use 1 or more")
        if self.engines_file is None:
            if not self.named:
                raise InvalidArgument(
                    "no engine; give the URL of one (--engine http://127.0.0.1:8000), --prefill "
                    "and --decode, or --engines-file"
                )
            if self.prefill and not (self.decode or self.engines):
                raise InvalidArgument("--prefill needs engines that decode; add --decode URL")
            if self.local_tokens != LOCAL_TOKENS and not self.prefill:
                raise InvalidArgument("--local-tokens has an effect only with --prefill URL")
            if self.decode and not self.prefill:
                raise InvalidArgument("--decode needs --prefill URL; for both in one use --engine")
        if self.objectives is not None and self.admission == "none":
            raise InvalidArgument(
                "--ttft-s and --tbt-s have an effect only with --admission early, predictive or "
                "baseline"
            )
        for flag, file in (("--master-ca", self.master_ca), ("--token-file", self.token_file)):
            if file is not None and self.master is None:
                raise InvalidArgument(f"{flag} has an effect only with --master HOST:PORT")
        if self.master is not None:
            split_addresses(self.master, "master")
        elif self.router == "kvcache_centric":
            raise InvalidArgument(
                "router='kvcache_centric' is for engines that share blocks by a kvstore master; "
                "name it (--master HOST:PORT), or use cache_aware"
            )
        if not self.router:
            best = "cache_aware" if self.master is None else "kvcache_centric"
            object.__setattr__(self, "router", best)


def check_engines(named: Sequence[tuple[str, str]]) -> None:
    """Raises InvalidArgument if any (role, URL) pair has an invalid or duplicate URL."""
    known = set()
    for _, given in named:
        url = given.removeprefix(DNS)
        if "@" in url:  # The error omits the URL, because it may contain a password.
            raise InvalidArgument(
                "an engine's URL has a name or a password (...@), which the log and the "
                "metrics would show; leave it out, engines get each client's Authorization"
            )
        if not _is_address(url):
            raise InvalidArgument(f"engine {given!r} is no address; use http://HOST:PORT")
        if url.rstrip("/").endswith("/v1"):
            raise InvalidArgument(f"engine {given!r}: leave out /v1, clients add it")
        if _place(url) in known:
            raise InvalidArgument(f"engine {given!r} is given twice")
        known.add(_place(url))


def _is_address(url: str) -> bool:
    """Returns whether `url` is a valid HTTP base URL to which request paths can be appended."""
    try:
        parts = urlsplit(url)
        named = bool((parts.hostname or "").encode("idna")) and parts.port != 0
    except ValueError:  # The host name or the port is malformed.
        return False
    return parts.scheme in ("http", "https") and named and not set("?#") & set(url)


def _place(url: str) -> tuple[str | None, int, str]:
    """Normalises a URL to (host, port, path), so that duplicates can be detected."""
    parts = urlsplit(url)
    port = parts.port or {"http": 80, "https": 443}[parts.scheme]
    return parts.hostname, port, parts.path.rstrip("/")
