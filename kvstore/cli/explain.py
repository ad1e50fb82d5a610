"""`kvstore explain`: shows why prefix matches miss, for a whole store or for one prompt."""

from __future__ import annotations

import json
import sys
from dataclasses import asdict, replace
from pathlib import Path
from typing import Annotated, Any, Final

import typer
from rich.console import Console
from rich.table import Table
from rich.text import Text

import kvstore
from kvstore import _core
from kvstore.cli.address import AsArgument, Connect, store_address
from kvstore.cli.shared import ClusterToken, Json, exits, note, print_json
from kvstore.cli.tenants import ASK_S
from kvstore.config import parse_token, show
from kvstore.demand import (
    ID_SHOWN,
    SOURCES,
    Demand,
    Explanation,
    NamespaceDemand,
    demand_of,
    difference_text,
    differences,
    saved_tokens,
    traffic_s,
)
from kvstore.demand_text import (
    NO_MATCHES,
    SENTENCES,
    gain_text,
    misses_of,
    period_text,
    unsplit_text,
    why_no_forecast,
)
from kvstore.errors import InvalidArgument, NodeRefused, NodeUnavailable
from kvstore.facts import facts_text
from kvstore.paged.group_match import WRITER_SIZES
from kvstore.paged.groups import shard_keys
from kvstore.spec import OWN_MODELS
from kvstore.text import NAMES_SHOWN, duration_text, encoding_of

TOKENS_BYTES_MAX: Final = 64 << 20
NAMESPACES_MAX: Final = 16
NAMESPACES_SHOWN: Final = 10


def demand_at(servers: str, token: bytes) -> Demand:
    """Asks every server for its hit statistics, and returns those of the server that has seen the
    most traffic. Raises NodeUnavailable or NodeRefused if every request fails.
    """
    answers, reasons = [], []
    for server in [servers] if "/" in servers else servers.split(","):
        try:
            answers.append(
                demand_of(_core.DemandLink(server.strip(), token, ASK_S * 10**9).demand())
            )
        except (NodeUnavailable, NodeRefused) as error:  # noqa: PERF203 - each is a round trip
            reasons.append(error)
    if not answers:
        raise type(reasons[0])("; ".join(map(str, reasons)))
    return max(answers, key=lambda demand: demand.curve.blocks)


def explain_command(
    server: AsArgument = None,
    connect: Connect = None,
    tokens: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE",
            help="A prompt's token ids, as a JSON list or as vLLM's /tokenize answers; - is stdin.",
        ),
    ] = None,
    namespace: Annotated[
        str,
        typer.Option(
            metavar="ID|MODEL",
            help="The start of a namespace's id, or a model's name.",
            show_default="all",
        ),
    ] = "",
    world_size: Annotated[
        int | None,
        typer.Option(
            min=1,
            max=1024,
            metavar="N",
            help="The tensor-parallel size of the engines that stored the prompt.",
            show_default="the best of 1, 2, 4, 8 and 16",
        ),
    ] = None,
    token_file: ClusterToken = None,
    as_json: Json = False,
) -> None:
    """Explain cache misses. For each tenant and model, show the missed tokens by cause, and warn if
    engines of one model use different namespaces. With --tokens, show where one prompt's cached
    prefix ends, and why.

    \b
    Examples:
      kvstore explain
      kvstore explain --connect 10.0.0.1:7500 --tokens prompt.json
      curl -s localhost:8000/tokenize --json '{"prompt": "..."}' \\
        | kvstore explain --tokens -
    """
    with exits(as_json=as_json):
        server = store_address(connect, server)
        ids = None if tokens is None else _read_tokens(tokens)
        token = parse_token(token_file)
        everything = demand_at(server, token)
        spaces = tuple(
            space
            for space in everything.namespaces
            if space.id.startswith(namespace) or space.model == namespace
        )
        if namespace and not spaces:
            raise InvalidArgument(
                f"{show(namespace)} is no namespace or model here; kvstore explain lists them"
            )
        if ids is None:
            chosen = replace(everything, namespaces=spaces, ended=None)
            _print_hit_stats(chosen if namespace else everything, as_json)
            return
        if not 0 < len(spaces) <= NAMESPACES_MAX:
            raise InvalidArgument(
                f"there are {len(spaces)} namespaces; connect an engine, or choose by --namespace"
            )
        if not everything.tokens:
            note(f"warning: {NO_MATCHES}")
        sizes = WRITER_SIZES if world_size is None else (world_size,)
        found = {space.id: _explain(server, token, space, ids, sizes) for space in spaces}
    if as_json:
        print_json({name: why and asdict(why) for name, why in found.items()})
        return
    for space in spaces:
        why = found[space.id] or "Its keys cannot be made here; the engine can call store.explain."
        print(f"{_title(space)}, in blocks of {space.block_tokens} tokens:\n  {why}")


def _read_tokens(path: Path) -> list[int]:
    try:
        with sys.stdin.buffer if str(path) == "-" else path.open("rb") as file:
            text = file.read(TOKENS_BYTES_MAX)
        read = json.loads(text.decode(encoding_of(text[:4])))
    except OSError as error:
        raise InvalidArgument(f"--tokens {path}: {error.strerror}") from None
    except (ValueError, RecursionError) as error:
        raise InvalidArgument(f"--tokens {path} is no JSON: {error}") from None
    ids = read.get("tokens") if isinstance(read, dict) else read
    if not isinstance(ids, list) or any(type(each) is not int for each in ids):
        raise InvalidArgument(f'--tokens {path} has neither [1, 2, ...] nor {{"tokens": [...]}}')
    return ids


def _explain(
    server: str, token: bytes, space: NamespaceDemand, ids: list[int], sizes: tuple[int, ...]
) -> Explanation | None:
    """Explains where the prompt's cached prefix ends.

    Block keys depend on the TP size, so this function tries each TP size in `sizes` and keeps the
    longest match. It returns None if it cannot compute the keys, for example because they use a
    secret salt.
    """
    if not space.spec or "salt" in space.spec:
        return None
    if len(ids) < space.block_tokens:
        raise InvalidArgument(
            f"the prompt has {len(ids)} tokens, and only whole blocks of {space.block_tokens} are "
            "stored"
        )
    found = []
    for size in sizes:
        heads = int(space.spec.get("kv_heads", size))
        if len(sizes) > 1 and heads % size and size % heads:
            continue
        spec = kvstore.BlockSpec.described(space.spec, size)
        with kvstore.connect(
            server, spec, token=token or None, transport="tcp", timeout_s=ASK_S
        ) as store:
            step = max(1, space.block_tokens // spec.block_tokens)
            (keys,) = shard_keys(store.keys(ids).array[step - 1 :: step], None, [0], size)
            found.append(store.explain(keys, ranks=size))
    return max(found, key=lambda why: (why.blocks, why.departed))


def _title(space: NamespaceDemand) -> str:
    tenant = f" of the tenant {show(space.tenant)}" if space.tenant else ""
    return f"{show(space.model)}{tenant} ({space.id[:ID_SHOWN]})"


def split_warnings(demand: Demand) -> list[str]:
    """Returns warnings about models whose engines use different namespaces and so share no blocks.
    Each warning compares one namespace with the busiest namespace of the same model.
    """
    warnings = []
    for first, other in demand.split_models():
        fields = difference_text(differences(first.spec, other.spec))
        causes = facts_text(first.facts, other.facts)
        warnings.append(
            f"{_title(first)} shares nothing with the namespace {other.id[:ID_SHOWN]}, which has "
            + (f"{fields}. Their engines differ in {causes}" if causes else fields)
        )
    return warnings


def headline_lines(demand: Demand) -> list[str]:
    """Formats the store's hit ratio, and a breakdown of recent prompt tokens by source.

    The sources are the engines' caches, the store, and prefill.

    REQUIRES: at least one token was looked up.
    """
    recent, lines = demand.recent, []
    if recent.shares:
        tokens = sum(recent.prompt_tokens.values())
        lines.append(f"of {tokens:,} prompt tokens {period_text(recent.period_s)}:")
        lines += (f"{share:8.1%} {SOURCES[name]}" for name, share in recent.shares.items())
    if unsplit := unsplit_text(recent):
        lines.append(unsplit)
    ratio = (
        f"hit ratio: {demand.hit_ratio:.1%} {period_text(demand.period_s)}, "
        f"{saved_tokens(demand.counted):,} of {demand.tokens:,} tokens, "
        "including any that the engines had too"
    )
    return [*lines, ratio]


def headline_fields(demand: Demand) -> dict[str, Any]:
    """Returns the hit ratio and the recent token counts as a dict for --json output."""
    return {
        "hit_ratio": demand.hit_ratio,
        "hit_ratio_period_s": demand.period_s or None,
        "recent": asdict(demand.recent) | {"shares": demand.recent.shares or None},
    }


def summary_lines(demand: Demand) -> list[str]:
    """Returns text lines with the hit ratio, the causes of misses, and the expected gain from
    doubling the memory.
    """
    if not demand.tokens:
        return []
    lines = headline_lines(demand)
    if shares := [f"{cause} {count / demand.tokens:.1%}" for cause, count in misses_of(demand)]:
        lines.append(f"missed: {', '.join(shares)}; see kvstore explain")
    if why_no_forecast(traffic_s(demand)):
        return lines
    if demand.curve.doubt:
        lines.append(f"twice the memory: no forecast. {demand.curve.doubt}")
    elif gain := gain_text(demand):
        window = duration_text(demand.curve.window_s)
        lines.append(f"twice the memory: {gain}, by the traffic of {window}; see kvstore plan")
    return lines


def demand_fields(demand: Demand) -> dict[str, Any]:
    """Returns all hit statistics as a dict for --json output."""
    return {
        "hit_tokens": demand.hit_tokens,
        "missed_tokens": demand.missed_tokens,
        "unread_tokens": demand.unread_tokens,
        "prompt_tokens": demand.prompt_tokens,
        **asdict(demand),
    }


def _print_hit_stats(demand: Demand, as_json: bool) -> None:
    if as_json:
        more = {"warnings": split_warnings(demand)}
        print_json(headline_fields(demand) | demand_fields(demand) | more)
        return
    print("\n".join(headline_lines(demand)) if demand.tokens else f"{NO_MATCHES.capitalize()}.")
    used = (of for of in demand.namespaces if of.tokens and of.model not in OWN_MODELS)
    spaces = sorted(used, key=lambda of: -of.tokens)
    for space in spaces[:NAMESPACES_SHOWN]:
        table = Table(box=None, show_header=False)
        for justify in ("right", "right", "left", "left"):
            table.add_column(justify=justify)
        saved, found = saved_tokens([space]), space.hit_tokens
        # Read failures are not counted per tier, so assume the same failure rate for DRAM and SSD.
        on_ssd = saved * found["ssd"] // max(1, sum(found.values()))
        rows = [(saved - on_ssd, "hit", "was in DRAM"), (on_ssd, "hit", "was on an SSD")]
        rows += [(count, cause, SENTENCES[cause]) for cause, count in misses_of(space)]
        for count, cause, words in rows:
            if count:
                table.add_row(f"{count:,}", f"{count / space.tokens:.1%}", cause, f"it {words}")
        Console().print(Text(f"{_title(space)}: {space.tokens:,} tokens"), table)
    if rest := spaces[NAMESPACES_SHOWN:]:
        print(f"And {len(rest):,} more; --namespace chooses one, and --json has all.")
    warnings = split_warnings(demand)
    for warning in warnings[:NAMES_SHOWN]:
        print(f"{warning}.")
    if len(warnings) > NAMES_SHOWN:
        print(f"And {len(warnings) - NAMES_SHOWN:,} more share nothing; --json has all.")
