"""`kvstore plan` estimates how much memory pays off, and `kvstore trace record` records traffic to
base that estimate on.
"""

from __future__ import annotations

import re
import signal
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import asdict
from pathlib import Path
from typing import Annotated, Any, Final

import typer
from rich.console import Console
from rich.table import Table

from kvstore.cli.address import Connect, store_address
from kvstore.cli.explain import demand_at, headline_fields, headline_lines
from kvstore.cli.shared import (
    ClusterToken,
    Json,
    counted,
    exits,
    find_trace,
    note,
    print_json,
    progress_bar,
)
from kvstore.cli.tenants import each_master
from kvstore.cli.traces import (
    BlockTokens,
    Chats,
    Fields,
    Rate,
    TimeUnit,
    Where,
    note_found,
    open_trace,
)
from kvstore.config import NODE_POLICY, POLICIES, parse_bytes, parse_seconds, parse_token, size_text
from kvstore.daemon import charts
from kvstore.errors import InvalidArgument
from kvstore.replay.model_files import ModelFiles
from kvstore.replay.record import Recording
from kvstore.replay.trace.reader import Trace
from kvstore.replay.workload import Request, write_trace
from kvstore.sim.model import ModelBytes, model_bytes
from kvstore.sim.plan import (
    Plan,
    Prices,
    Size,
    plan_of_store,
    plan_of_trace,
    sizes_for,
    token_bytes_in,
)
from kvstore.text import duration_text

BAR_WIDTH: Final = 12
SHORT_PROMPT_BLOCKS: Final = 8
ENGINE_BLOCK_TOKENS: Final = 16


def _option(metavar: str, words: str) -> Any:
    return typer.Option(metavar=metavar, help=words)


def plan_command(
    trace: Annotated[
        str | None, typer.Argument(metavar="[TRACE]", help="A trace, in place of a running store.")
    ] = None,
    connect: Connect = None,
    token_file: ClusterToken = None,
    model: Annotated[
        str | None,
        _option("NAME", "For a trace: the model's name on the hub, its folder or its config.json."),
    ] = None,
    dtype: Annotated[
        str | None,
        typer.Option(
            metavar="NAME",
            help="The dtype of that model's KV, as vLLM names it: bfloat16, fp8, nvfp4 and others.",
            show_default="auto",
        ),
    ] = None,
    token_bytes: Annotated[
        str | None,
        _option("SIZE", "In place of the model's own: one token's KV, of all ranks and replicas."),
    ] = None,
    block_tokens: BlockTokens = None,
    time_unit: TimeUnit = None,
    rate: Rate = None,
    fields: Fields = None,
    where: Where = None,
    chats: Chats = None,
    dram: Annotated[str | None, _option("SIZE", "For a trace: the DRAM that you have.")] = None,
    ssd: Annotated[str | None, _option("SIZE", "For a trace: the SSD that you have.")] = None,
    policy: Annotated[
        str | None,
        typer.Option(
            metavar="|".join(POLICIES),
            help=f"For a trace: the policy of the costs. The hits of {NODE_POLICY}, the nodes' "
            "default, are shown beside those of lru, and lru's beside any other's.",
            show_default="lru",
        ),
    ] = None,
    dram_price: Annotated[float | None, _option("PRICE", "DRAM's price per GiB-month.")] = None,
    ssd_price: Annotated[
        float | None,
        _option("PRICE", "SSD's price per GiB-month. Sizes beyond today's DRAM are then SSD."),
    ] = None,
    gpu_price: Annotated[float | None, _option("PRICE", "The price per GPU-hour.")] = None,
    prefill_speed: Annotated[
        float | None, _option("TOKENS", "The prompt tokens that one GPU computes in a second.")
    ] = None,
    plot: Annotated[Path | None, _option("FILE.svg", "Draw the curve into this file, too.")] = None,
    as_json: Json = False,
    engine_cache: Annotated[
        str | None,
        typer.Option(
            metavar="SIZE",
            help="For a trace: the engines' own KV caches together. The plan then shows what the "
            "store adds to them.",
            show_default="their hits are included",
        ),
    ] = None,
) -> None:
    """Estimate how much prefill the store would save, for a range of sizes. Hits in the engines'
    own caches are subtracted if they are known. The traffic comes from a running cluster or a
    trace. Give prices and a prefill speed to find the cheapest size. With a trace, KVSTORE_ADDRESS
    is not read.

    \b
    Examples:
      kvstore plan
      kvstore plan --dram-price 0.4 --gpu-price 2.5 --prefill-speed 8000
      kvstore plan my.jsonl.gz --model Qwen/Qwen3-8B --dram 512GiB --engine-cache 320GiB
      kvstore plan sharegpt.json --model Qwen/Qwen3-8B --dtype fp8 --rate 2
      kvstore plan my.jsonl.gz --token-bytes 128KiB --plot curve.svg
    """
    with exits(as_json=as_json):
        if plot is not None and plot.suffix != ".svg":
            raise InvalidArgument(f"--plot {plot}: only SVG is drawn; use a name that ends in .svg")
        prices = _prices(dram_price, gpu_price, prefill_speed, ssd_price)
        demand = None
        if trace is None:
            given = (model, dtype, token_bytes, dram, ssd, policy, block_tokens, time_unit, rate)
            if any(each is not None for each in (*given, fields, where, chats, engine_cache)):
                raise InvalidArgument(
                    "--model, --dtype, --token-bytes, --dram, --ssd, --policy, --block-tokens, "
                    "--time-unit, --rate, --field, --where, --chats and --engine-cache are for a "
                    "trace; a running store knows its own"
                )
            demand = demand_at(store_address(connect or None), parse_token(token_file))
            plan = plan_of_store(demand, on_ssd=ssd_price is not None)
        elif re.fullmatch(r"[^/]+:\d+", trace) and not Path(trace).exists():
            raise InvalidArgument(f"{trace} is no trace; name a running store by --connect {trace}")
        elif connect is not None:
            raise InvalidArgument("give a trace or --connect, not both")
        else:
            size, on_ssd = _model_bytes(model, dtype, token_bytes), ssd_price is not None
            if policy not in (None, *POLICIES):
                raise InvalidArgument(f"--policy {policy}; use one of {', '.join(POLICIES)}")
            today = _current_capacities(dram, ssd, on_ssd=on_ssd)
            own = None if engine_cache is None else parse_bytes(engine_cache, "--engine-cache")
            path = find_trace(trace, None)
            read = open_trace(path, block_tokens, time_unit, rate, model, fields, where, chats)
            note_found(path, read)
            plan = _replay(path.name, read, policy or "lru", size, today, own, on_ssd=on_ssd)
        hourly = plan.hourly_tokens
        if prices is not None and hourly is None:
            note(f"warning: the costs are left out: {plan.no_forecast}")
        costs = [
            prices.net_monthly_cost(of, hourly)
            for of in plan.sizes
            if prices and hourly is not None
        ]
        cheapest = plan.sizes[costs.index(min(costs))] if costs else None
        if plot is not None:
            _draw(plot, plan, cheapest, is_forecast=demand is None or hourly is not None)
    if plan.doubt:
        note(f"warning: {plan.doubt}")
    if as_json:
        more = headline_fields(demand) if demand else {"trace_doubts": read.doubts}
        print_json(_fields(plan, prices, cheapest) | more)
        return
    if demand:
        print(*headline_lines(demand), sep="\n")
    # A running store may have seen too little traffic for a forecast. If so, print no forecast.
    if demand is None or plan.hourly_tokens is not None:
        _print(plan, costs, cheapest)
        if plan.includes_engine_hits:
            why = "not all report them" if demand else "--engine-cache SIZE takes them out"
            print(f"These figures include the engines' own hits; {why}.")
    if why := plan.no_forecast:
        print(f"Nothing is forecast: {why}.")


def _prices(
    dram: float | None, gpu: float | None, speed: float | None, ssd: float | None
) -> Prices | None:
    if dram is not None and gpu is not None and speed is not None:
        return Prices(dram, gpu, speed, ssd)
    if (dram, gpu, speed, ssd) != (None,) * 4:
        raise InvalidArgument("a cost needs all of --dram-price, --gpu-price and --prefill-speed")
    return None


def _model_bytes(model: str | None, dtype: str | None, given: str | None) -> ModelBytes:
    if model is not None and given is None:
        return model_bytes(ModelFiles(model), dtype or "auto")
    if given is None or dtype is not None:
        raise InvalidArgument(
            "a trace does not say how large a token's KV is; give either --model NAME, with "
            "--dtype if need be, or --token-bytes SIZE"
        )
    return ModelBytes(parse_bytes(given, "--token-bytes"))


def _current_capacities(dram: str | None, ssd: str | None, *, on_ssd: bool) -> tuple[int, int]:
    if dram is None and (ssd is not None or on_ssd):
        raise InvalidArgument("an SSD tier needs a DRAM pool; give --dram too")
    return parse_bytes(dram, "--dram") if dram else 0, parse_bytes(ssd, "--ssd") if ssd else 0


def _replay(
    title: str,
    trace: Trace,
    policy: str,
    model: ModelBytes,
    today: tuple[int, int],
    engine_bytes: int | None,
    *,
    on_ssd: bool,
) -> Plan:
    rows = trace.requests
    token_bytes, block_tokens = token_bytes_in(rows, model), rows[0].block_tokens
    for words in model.warnings:
        note(f"warning: {words}")
    if model.state_bytes:
        note(
            "warning: the model has recurrent layers. Its attention keeps "
            f"{size_text(model.token_bytes)} a token, and this plan adds one snapshot of "
            f"{size_text(model.state_bytes)} for each prompt of over {model.state_tokens} tokens. "
            "It lets a hit end at any block, but a real one ends at a snapshot, so prompts that "
            "fork hit less"
        )
    mean_tokens = sum(row.input_length for row in rows) / len(rows)
    if block_tokens > ENGINE_BLOCK_TOKENS and mean_tokens < SHORT_PROMPT_BLOCKS * block_tokens:
        note(
            f"warning: a trace shares prefixes only in whole blocks of {block_tokens} tokens, and "
            "these prompts are short; a store with smaller blocks hits more than this plan says"
        )
    with progress_bar(title, len(sizes_for(rows, token_bytes, sum(today)))) as advance:
        return plan_of_trace(
            rows,
            policy,
            token_bytes,
            today,
            on_ssd=on_ssd,
            engine_bytes=engine_bytes,
            busy_s=trace.busy_s,
            advance=advance,
        )


def _fields(plan: Plan, prices: Prices | None, cheapest: Size | None) -> dict[str, Any]:
    hourly = plan.hourly_tokens
    sizes = [
        asdict(size)
        | {"saved_hourly_tokens": hourly and size.hit_ratio * hourly}
        | {"added_hourly_tokens": hourly and size.added_share * hourly}
        | {"computed_share": size.computed_share}
        | {"cheapest": size is cheapest, "monthly_cost": None, "net_monthly_cost": None}
        for size in plan.sizes
    ]
    if prices is not None and hourly is not None:
        for row, size in zip(sizes, plan.sizes, strict=True):
            row["monthly_cost"] = prices.monthly_cost(size, hourly)
            row["net_monthly_cost"] = prices.net_monthly_cost(size, hourly)
    return {**asdict(plan), "sizes": sizes}


def _marks(size: Size, cheapest: Size | None) -> str:
    return ", ".join(["today"] * size.today + ["cheapest"] * (size is cheapest))


def _count_text(count: float) -> str:
    for unit, name in ((1e9, " G"), (1e6, " M"), (1e3, " k")):
        if count >= unit:
            return f"{count / unit:,.1f}{name}"
    return f"{count:.0f}"


def _print(plan: Plan, costs: list[float], cheapest: Size | None) -> None:
    has_ssd = any(size.ssd_bytes for size in plan.sizes)
    is_split, hourly = plan.sizes[0].store_share is not None, plan.hourly_tokens
    heads = ["DRAM", *["SSD"] * has_ssd]
    heads += ["engines", "store", "computed"] if is_split else ["hits", ""]
    heads += ["saved/h"] * bool(hourly) + ["cost"] * bool(costs)
    heads += [plan.other_policy, ""] if plan.other_policy else [""]
    table = Table(box=None, padding=(0, 1, 0, 0))
    for head in heads:
        table.add_column(head, justify="right" if head else "left", no_wrap=True)
    for row, size in enumerate(plan.sizes):
        added = f"{size.added_share:.1%}{' ' if size.filled else '+'}"
        shares, other = [added, "#" * round(size.added_share * BAR_WIDTH)], size.other_hit_ratio
        if is_split:
            shares = [f"{size.engine_share:.1%}", added, f"{size.computed_share:.1%}"]
            other = size.other_store_share
        table.add_row(
            size_text(size.dram_bytes),
            *[size_text(size.ssd_bytes) if size.ssd_bytes else ""] * has_ssd,
            *shares,
            *([_count_text(size.added_share * hourly)] if hourly else []),
            *([f"{costs[row]:,.0f}"] if costs else []),
            *([f"{other:.1%}"] if plan.other_policy else []),
            _marks(size, cheapest),
        )
    Console().print(table)
    print(f"The policy is {plan.policy}, and a token takes {size_text(round(plan.token_bytes))}.")
    if hourly:
        print(
            f"saved/h are the prompt tokens an hour that {'come from' if is_split else 'are in'} "
            f"the store, simulated with the traffic of {duration_text(plan.period_s)}."
        )
    if plan.trace_sample > 1:
        print(f"The trace is large, so one block in {plan.trace_sample} was replayed.")
    if plan.other_policy:
        print(
            f"The column {plan.other_policy} has the store's share with that policy. "
            f"Nodes take {NODE_POLICY} by default."
        )
    if not all(size.filled for size in plan.sizes):
        print("+: the traffic has not filled that size yet, so its hits may still rise.")
    if not hourly:
        return
    if cheapest is None:
        flags = f"--dram-price{', --ssd-price' * has_ssd}, --gpu-price and --prefill-speed"
        print(f"With {flags} it names the cheapest size.")
        return
    print("cost is that of a month: the memory, and the GPU time of the prefill that is left.")
    if cheapest in (plan.sizes[0], plan.sizes[-1]):
        print("The cheapest size is at an end of the curve, so one beyond it may be cheaper still.")


def _draw(file: Path, plan: Plan, cheapest: Size | None, *, is_forecast: bool) -> None:
    totals = [size.total_bytes for size in plan.sizes]
    doublings = (totals[-1] // totals[0]).bit_length()
    ticks = [totals[-1] >> shift for shift in range(0, doublings, 1 if doublings <= 6 else 2)]
    if ticks[-1] > totals[0]:
        ticks[-1 if len(ticks) > 1 else 1 :] = [totals[0]]
    marks = [(size.total_bytes, _marks(size, cheapest)) for size in plan.sizes]
    if unfilled := [size.total_bytes for size in plan.sizes if not size.filled]:
        marks.append((unfilled[0], "may still rise"))
    first_ssd = next((size for size in plan.sizes if size.ssd_bytes), None)
    if first_ssd is not None and first_ssd.dram_bytes >= totals[0]:
        marks.append((first_ssd.dram_bytes, "SSD from here"))
    shown = "Hit ratio" if plan.sizes[0].store_share is None else "Share of tokens loaded"
    picture = charts.chart(
        charts.Axis(ticks[::-1], lambda size: size_text(int(size)), logarithmic=True),
        charts.RATIO,
        [(size.total_bytes, size.added_share) for size in plan.sizes],
        marks=sorted(mark for mark in marks if mark[1]),
        title=f"{shown} by the store's size, with {plan.policy}"
        if is_forecast
        else f"{shown} so far: too little traffic for a forecast",
    )
    try:
        file.write_text(picture)
    except OSError as error:
        raise InvalidArgument(f"{file}: {error.strerror}") from None


# ---- recording -----------------------------------------------------------------------------------


def record_command(
    out: Annotated[Path, typer.Argument(help="The file to write; .gz compresses it.")],
    connect: Connect = None,
    seconds: Annotated[float, _option("S", "How long to record; Ctrl-C ends it sooner.")] = 3600,
    token_file: ClusterToken = None,
    force: Annotated[bool, typer.Option("--force", help="Replace a file that exists.")] = False,
) -> None:
    """Record a running store's prefix lookups as a trace. The trace shows when each prompt arrived,
    how long it was, and which prefixes were shared. The trace contains no tokens, keys or names,
    and its output lengths are 0.

    \b
    Example:
      kvstore trace record day.jsonl.gz --seconds 86400
      kvstore plan day.jsonl.gz --token-bytes 128KiB
    """
    with exits():
        if out.is_file() and not force:
            raise InvalidArgument(f"{out} exists; --force replaces it")
        until = time.monotonic() + parse_seconds(seconds, "--seconds")
        token = parse_token(token_file)
        address = store_address(connect)
        servers = [address] if "/" in address else each_master(address)
        with _signals() as caught:
            recording = Recording(
                servers,
                token,
                lambda: bool(caught) or time.monotonic() > until,
                lambda words: note(f"warning: {words}"),
            )
            note(f"recording for {seconds:g} s; Ctrl-C ends it and keeps the trace")
            rows = write_trace(out, _at_least_one(recording))
        if recording.lost:
            note(f"warning: {counted(recording.lost, 'match was', 'matches were')} lost")
        print(f"{out}: {counted(rows, 'request')}")


def _at_least_one(recording: Recording) -> Iterator[Request]:
    """Yields the recorded requests. Raises InvalidArgument if there are none, so that an empty
    recording never overwrites an existing trace.
    """
    request = None
    for request in recording:
        yield request
    if request is None:
        raise InvalidArgument("no prefix was matched, so there is no trace")


@contextmanager
def _signals() -> Iterator[list[int]]:
    caught: list[int] = []
    numbers = (signal.SIGINT, signal.SIGTERM)
    before = [signal.signal(each, lambda number, _: caught.append(number)) for each in numbers]
    try:
        yield caught
    finally:
        for number, handler in zip(numbers, before, strict=True):
            signal.signal(number, handler)
