"""Assembles the `kvstore` command from the subcommands in this package.

Results go to stdout. Progress, notes and errors go to stderr. The exit code is 0 on success, 1 if a
check failed (for example, wrong bytes were read), 2 if the command could not run, and 130 after
Ctrl-C.
"""

from __future__ import annotations

from typing import Annotated, Any

import typer
from typer.core import TyperCommand

import kvstore
from kvstore.cli.bench import bench_app
from kvstore.cli.conductor import conductor_app
from kvstore.cli.doctor import doctor_command
from kvstore.cli.drain import drain_command
from kvstore.cli.explain import explain_command
from kvstore.cli.forget import forget_command
from kvstore.cli.hold import hold_command
from kvstore.cli.master import master_command
from kvstore.cli.model_demo import DemoCommand
from kvstore.cli.mooncake import mooncake_command
from kvstore.cli.node import HELP as NODE_HELP
from kvstore.cli.node import node_command
from kvstore.cli.plan import plan_command, record_command
from kvstore.cli.replay import demo_command, replay_command, trace_app
from kvstore.cli.sessions import sessions_command
from kvstore.cli.sim import sim_app
from kvstore.cli.ssd import ssd_app
from kvstore.cli.stat import stat_command
from kvstore.cli.tenants import namespaces_app, tenants_app


class NodeCommand(TyperCommand):
    """A command whose error messages say where a bad option value came from."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        """Parses the arguments. If a bad value comes from an environment variable or the config
        file, the error message says so.
        """
        try:
            return super().parse_args(ctx, args)
        except typer.BadParameter as error:
            name = getattr(error.param, "name", None) or ""
            source = getattr(ctx.get_parameter_source(name), "name", "")
            if source == "ENVIRONMENT":
                error.param_hint = f"KVSTORE_{name.upper()}"
            elif source == "DEFAULT_MAP":
                error.param_hint = f"{name} in {ctx.params['config']}"
            raise


app = typer.Typer(
    no_args_is_help=True,
    add_completion=False,
    rich_markup_mode=None,
    context_settings={"help_option_names": ["-h", "--help"]},
)
trace_app.command(name="record", short_help="Record a running store's matches.")(record_command)
app.add_typer(trace_app, name="trace")
app.add_typer(bench_app, name="bench")
app.add_typer(sim_app, name="sim")
app.add_typer(conductor_app, name="conductor")
app.add_typer(ssd_app, name="ssd")
app.add_typer(tenants_app, name="tenants")
app.add_typer(namespaces_app, name="namespaces")
app.command(
    name="node",
    short_help="Serve a store to other processes.",
    help=NODE_HELP,
    cls=NodeCommand,
    context_settings={"auto_envvar_prefix": "KVSTORE"},
)(node_command)
app.command(name="hold", short_help="Hold a node's DRAM while it restarts.")(hold_command)
app.command(name="master", short_help="Serve a cluster's node map and index.")(master_command)
app.command(name="stat", short_help="Show a cluster's health, savings and nodes.")(stat_command)
app.command(name="explain", short_help="Say why matches miss.")(explain_command)
app.command(name="plan", short_help="Show what more memory would buy.")(plan_command)
app.command(name="drain", short_help="Move a node's blocks to the other nodes.")(drain_command)
app.command(name="forget", short_help="Remove a node that is gone for good.")(forget_command)
app.command(name="sessions", short_help="List who is connected.")(sessions_command)
app.command(name="doctor", short_help="Check this host, and say what to fix.")(doctor_command)
app.command(
    name="mooncake",
    short_help="Run a program that was written for Mooncake.",
    context_settings={"allow_interspersed_args": False},
)(mooncake_command)
app.command(
    name="demo", short_help="Replay a synthetic trace, or ask a real model.", cls=DemoCommand
)(demo_command)
app.command(name="replay", short_help="Replay a trace from a file.")(replay_command)


def _print_version(wanted: bool) -> None:
    if wanted:
        print(f"kvstore {kvstore.__version__}")
        raise typer.Exit


@app.callback()
def top(
    version: Annotated[
        bool,
        typer.Option("--version", callback=_print_version, is_eager=True, help="Show the version."),
    ] = False,
) -> None:
    """A distributed KV-cache store for LLM inference.

    \b
    First steps:
      kvstore demo                              a synthetic trace, checked
      kvstore demo --model                      a real model, with and without
      kvstore trace make my.jsonl.gz            write such a trace to a file
      kvstore replay my.jsonl.gz                replay it
      kvstore replay my.jsonl.gz --capacity-blocks 2000
      kvstore node                              a store for kvstore.connect
      kvstore master, kvstore node --master …   a cluster; kvstore stat shows it
      kvstore explain, kvstore plan             why it misses, and what to buy
      kvstore conductor serve --engine URL …    cache-aware routing to engines
      kvstore sim cache my.jsonl.gz             what other policies would hit
      kvstore bench transfer                    put and get throughput
      kvstore doctor                            what works here, and what to fix

    Use --connect ADDRESS to select a running store. Commands that need a store also read
    KVSTORE_ADDRESS, as the engines do.
    """


def main() -> None:
    """Runs the `kvstore` command."""
    app(prog_name="kvstore")
