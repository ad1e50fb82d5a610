"""`kvstore conductor`: serves the cache-aware proxy for engines, and fits its cost model."""

from __future__ import annotations

import sys
from dataclasses import asdict
from pathlib import Path
from typing import Annotated, Final

import typer

from kvstore.cli.shared import Metrics, exits, note, print_json
from kvstore.conductor.admission import ADMISSIONS, Objectives
from kvstore.conductor.cost import A800_LLAMA_70B, PRESETS, preset
from kvstore.conductor.fit import DECODE_COLUMNS, PREFILL_COLUMNS, fit, read_samples
from kvstore.conductor.options import BODY_MAX, LOCAL_TOKENS, REMEMBERED_BLOCKS, ServeOptions
from kvstore.conductor.router import ROUTERS
from kvstore.errors import InvalidArgument

PORT: Final = 8080
# By default, running requests get `DRAIN_S` seconds to finish at shutdown. That is enough for most.
DRAIN_S: Final = 60.0
OBJECTIVES: Final = Objectives()

conductor_app = typer.Typer(
    help="Route requests to engines by their KV cache.", no_args_is_help=True, rich_markup_mode=None
)


@conductor_app.command(name="fit", short_help="Fit a cost model to your hardware.")
def fit_command(
    prefill: Annotated[Path, typer.Argument(metavar="PREFILL.csv", help="Times of prefills.")],
    decode: Annotated[
        Path | None,
        typer.Option(metavar="DECODE.csv", help="Times of decode steps, to fit these too."),
    ] = None,
    base: Annotated[
        str,
        typer.Option(
            metavar="NAME", help="The cost model that fills in what the samples do not cover."
        ),
    ] = A800_LLAMA_70B.name,
    name: Annotated[str, typer.Option(help="The name of the new cost model.")] = "mine",
) -> None:
    """Fit the cost model to timings from your own machines, and print it as JSON. The fitting error
    goes to stderr, and a fit that is off by more than 25% in the median is rejected. Each file
    needs 10 samples or more, with prompts of 3 lengths or more.

    \b
    PREFILL.csv: tokens,cached_tokens,seconds     one prompt on an idle instance
    DECODE.csv:  requests,context_tokens,seconds  one step; tokens of all requests

    Spreadsheet exports are accepted: semicolons or tabs, decimal commas, and title rows.

    \b
    Example:
      kvstore conductor fit prefill.csv --decode decode.csv > mine.json
    """
    with exits():
        steps = None if decode is None else read_samples(decode, DECODE_COLUMNS)
        found = fit(preset(base), name, read_samples(prefill, PREFILL_COLUMNS), steps)
        for what, errors in (("prefill", found.prefill_errors), ("decode", found.decode_errors)):
            if errors is None:
                note(f"{what}: as {base}")
            else:
                note(f"{what}: off by {errors[0]:.1%} in the median, {errors[1]:.1%} at worst")
        note(f"a prompt of 1,000 tokens takes {found.model.prefill(1000, 0):,.3f} s")
        print_json(asdict(found.model))


Master = Annotated[
    str | None,
    typer.Option(
        metavar="HOST:PORT",
        help="The gRPC address of the engines' master, which knows what each host stores. "
        "Separate several masters by commas. KVSTORE_ADDRESS, which names another port, is not "
        "read.",
    ),
]
MasterCa = Annotated[
    Path | None, typer.Option(metavar="PEM", help="The CA that signed the master's certificate.")
]
TokenFile = Annotated[
    Path | None,
    typer.Option(metavar="PATH", help="The token file for a --master on another host."),
]
Ttft = Annotated[
    float | None,
    typer.Option(
        help="With --admission: the TTFT objective, in seconds.",
        show_default=str(OBJECTIVES.ttft_s),
    ),
]
Tbt = Annotated[
    float | None,
    typer.Option(
        help="With --admission: the TBT objective, in seconds.",
        show_default=str(OBJECTIVES.tbt_s),
    ),
]


@conductor_app.command(
    name="serve", short_help="Serve a cache-aware proxy in front of several engines."
)
def serve_command(
    engine: Annotated[
        list[str] | None,
        typer.Option(
            metavar="URL", help="An engine's URL, without /v1; give it once for each engine."
        ),
    ] = None,
    prefill: Annotated[
        list[str] | None,
        typer.Option(metavar="URL", help="An engine that computes prompts for the others."),
    ] = None,
    decode: Annotated[
        list[str] | None,
        typer.Option(metavar="URL", help="An engine that decodes what prefill engines computed."),
    ] = None,
    engines_file: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE",
            help="Engines that may change while it runs. A line is URL, prefill URL or decode URL.",
        ),
    ] = None,
    listen: Annotated[
        str, typer.Option(metavar="HOST:PORT", help="Where clients connect.")
    ] = f"127.0.0.1:{PORT}",
    master: Master = None,
    master_ca: MasterCa = None,
    token_file: TokenFile = None,
    tensor_parallel: Annotated[
        int, typer.Option(min=1, help="The tensor-parallel size of engines that do not say theirs.")
    ] = 1,
    router: Annotated[
        str,
        typer.Option(
            metavar="NAME",
            help=f"The routing policy: {', '.join(ROUTERS)}.",
            show_default="kvcache_centric with --master, else cache_aware",
        ),
    ] = "",
    admission: Annotated[
        str,
        typer.Option(
            metavar="NAME",
            help=f"Admission control (early rejection): {', '.join(ADMISSIONS)}.",
        ),
    ] = "none",
    ttft_s: Ttft = None,
    tbt_s: Tbt = None,
    cost: Annotated[
        str | None,
        typer.Option(
            metavar="NAME|FILE",
            help="The cost model that learning starts from: a file of conductor fit, or "
            f"{' or '.join(PRESETS)}.",
            show_default="learned from the first requests",
        ),
    ] = None,
    local_tokens: Annotated[
        int,
        typer.Option(min=0, help="A prompt with fewer uncached tokens skips the prefill engines."),
    ] = LOCAL_TOKENS,
    block_tokens: Annotated[
        int, typer.Option(min=1, help="Prompts are compared in blocks of this many tokens.")
    ] = 16,
    remembered_blocks: Annotated[
        int,
        typer.Option(
            min=1, help="The size of the routing memory, in blocks of --block-tokens tokens."
        ),
    ] = REMEMBERED_BLOCKS,
    body_max: Annotated[
        str, typer.Option(metavar="SIZE", help="A request with a larger body gets 413.")
    ] = BODY_MAX,
    drain_s: Annotated[
        float, typer.Option(help="Seconds that running responses get to finish at shutdown.")
    ] = DRAIN_S,
    explain: Annotated[
        bool,
        typer.Option(
            "--explain", help="Print each decision, and name the engines in answers' headers."
        ),
    ] = False,
    metrics: Metrics = None,
) -> None:
    """Serve the OpenAI API in front of several engines, routing each request by its cached prefix
    and the engines' queues. If an engine fails before the first token, the request fails over once.
    With --prefill and --decode, serving is disaggregated; both engines need the kvstore connector
    and the same store. With dns+http://NAME:PORT, each address of NAME is an engine. Ctrl-C or
    SIGTERM stops the proxy once running responses have finished; a second signal aborts them.

    \b
    Examples:
      kvstore conductor serve --engine http://10.0.0.1:8000 --engine http://10.0.0.2:8000 --explain
      kvstore conductor serve --engine ... --engine ... --master 127.0.0.1:7501
      kvstore conductor serve --prefill http://10.0.0.1:8000 --decode http://10.0.0.2:8000
      kvstore conductor serve --engine dns+http://vllm.default.svc:8000
    """
    with exits():
        try:
            from kvstore.conductor.process import run_conductor
        except ModuleNotFoundError as error:
            if error.name != "aiohttp":
                raise
            raise InvalidArgument("aiohttp is missing: pip install aiohttp") from None
        options = ServeOptions(
            engines=tuple(engine or ()),
            prefill=tuple(prefill or ()),
            decode=tuple(decode or ()),
            engines_file=engines_file,
            master=master,
            master_ca=master_ca,
            token_file=token_file,
            world_size=tensor_parallel,
            router=router,
            admission=admission,
            objectives=_objectives(ttft_s, tbt_s),
            cost=None if cost is None else preset(cost),
            local_tokens=local_tokens,
            block_tokens=block_tokens,
            explain=note if explain else None,
            body_max=body_max,
            remembered_blocks=remembered_blocks,
        )
        run_conductor(options, listen=listen, metrics=metrics, drain_s=drain_s, err=sys.stderr)


def _objectives(ttft_s: float | None, tbt_s: float | None) -> Objectives | None:
    """Returns the latency objectives, or None if neither --ttft-s nor --tbt-s is given."""
    given = {"ttft_s": ttft_s, "tbt_s": tbt_s}
    known = {name: value for name, value in given.items() if value is not None}
    return Objectives(**known) if known else None
