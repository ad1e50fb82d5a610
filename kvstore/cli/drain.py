"""`kvstore drain`: moves a node's blocks to the rest of its cluster."""

from __future__ import annotations

import time
from contextlib import nullcontext
from typing import Annotated, Final

import typer
from rich.console import Console
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TimeElapsedColumn

from kvstore import _core
from kvstore.cli.shared import ClusterToken, Json, counted, exits, note, print_json
from kvstore.config import parse_token, size_text
from kvstore.errors import InvalidArgument, NodeUnavailable

TIMEOUT_NS: Final = 5 * 10**9
POLL_S: Final = 0.2
# If the master goes down during a drain, the command waits `MASTER_AWAY_S` seconds for its return.
MASTER_AWAY_S: Final = 10.0
COUNT_S: Final = 600.0
FAILURES: Final = {
    "no destination": "no other node of wire 2 answers and takes blocks; add one",
    "no master": "it has no master of 0.2 or later that answers and leads; kvstore stat says why",
    "failed": "copies from it have failed; the other nodes' logs say why (copy failed). Or else "
    "those nodes have no room for its pinned blocks, in their DRAM or their --pin-fraction, or "
    "a slow link makes a pinned block look older than a removal; in that case, drain again",
    "none": "the drain was cancelled, or the node has restarted",
}


def drain_command(
    node: Annotated[
        str, typer.Argument(metavar="HOST:PORT", help="The node, as kvstore stat lists it.")
    ],
    token_file: ClusterToken = None,
    cancel: Annotated[
        bool, typer.Option("--cancel", help="End the drain, so that the node gets puts again.")
    ] = False,
    dry_run: Annotated[
        bool, typer.Option("--dry-run", help="Only say what would be lost if the node stopped now.")
    ] = False,
    as_json: Json = False,
) -> None:
    """Move a node's blocks to other nodes, so that it can be stopped. The most recently used blocks
    move first. A draining node receives no puts, and clients prefer other replicas for reads.

    Each block is copied once, unless another node or disk fails meanwhile. If the other nodes are
    full, the oldest blocks may be skipped. When a drained node stops, it deletes the moved blocks
    from its SSD and leaves the cluster. If blocks remain on its SSD and the master has neither
    --state nor --etcd, also run kvstore forget. Ctrl-C stops only the progress bar. The command
    contacts only the node, so KVSTORE_ADDRESS is not read.

    The exit code is 0 if the node is drained or safe to stop, 1 if --dry-run found blocks that
    would be lost without a drain, and 2 if the drain or the dry run failed.

    \b
    Examples:
      kvstore drain 10.0.0.7:7400 --token-file token --dry-run
      kvstore drain 10.0.0.7:7400 --token-file token && systemctl stop kvstore-node
      kvstore drain 10.0.0.7:7400 --token-file token --cancel
    """
    with exits(as_json=as_json):
        token = parse_token(token_file)
        if cancel and dry_run:
            raise InvalidArgument("--cancel and --dry-run exclude each other; give one")
        if dry_run:
            raise typer.Exit(_dry_run(node, token, as_json=as_json))
        if cancel:
            _core.drain_at(node, token, "cancel", TIMEOUT_NS)
            note(f"{node} takes puts again")
            if as_json:
                print_json({"cancelled": True})
            return
        stage, moved, left, only_here = _run_drain(node, token)
        if stage != "done":
            _core.drain_at(node, token, "cancel", TIMEOUT_NS)
            raise NodeUnavailable(f"{node} was not drained: {FAILURES[stage]}")
        if as_json:
            print_json({"moved": moved, "left": left, "only_here": only_here})
            return
        copied = counted(moved, "block was", "blocks were")
        print(f"{node} is drained: {copied} copied, {left:,} given up")
        if only_here:
            print(f"{_are(only_here)} only there: too old for the other nodes")
        if left > only_here:
            print(f"{_are(left - only_here)} on other nodes, with fewer replicas than wanted")


def _are(blocks: int) -> str:
    return counted(blocks, "block is", "blocks are")


def _dry_run(node: str, token: bytes, *, as_json: bool) -> int:
    """Prints how many blocks would be lost if the node stopped now, and returns the exit code."""
    stage, found = _core.dry_run_at(node, token, "begin", TIMEOUT_NS)
    console = Console(stderr=True)
    with console.status("counting") if console.is_terminal else nullcontext():
        gives_up = time.monotonic() + COUNT_S
        while stage == "running":
            if time.monotonic() > gives_up:
                raise NodeUnavailable(f"{node} was not counted: its master still waits for reports")
            time.sleep(POLL_S)
            stage, found = _core.dry_run_at(node, token, "look", TIMEOUT_NS)
    if stage != "done":
        why = "it has no master of 0.4 or later that answers and leads; kvstore stat says why"
        raise NodeUnavailable(
            f"{node} was not counted: {why if stage == 'no master' else 'it has restarted'}"
        )
    safe = not found["young"]
    if as_json:
        print_json({"safe": safe, **found})
    else:
        print(f"{node} is {'safe to stop' if safe else 'not safe to stop; drain it first'}")
        lost = f"{found['only_here']:,} ({size_text(found['only_here_bytes'])})"
        print(
            f"It holds {counted(found['blocks'], 'block', 'blocks')}, of which {lost} would be lost"
        )
        if old := found["only_here"] - found["young"]:
            print(f"{_are(old)} older than what the other nodes evict, so no drain saves them")
        if found["short"]:
            print(f"{_are(found['short'])} on other nodes, with fewer replicas than wanted")
    return 0 if safe else 1


def _run_drain(node: str, token: bytes) -> _core.DrainProgress:
    """Starts the drain, shows a progress bar until it ends, and returns the final counts."""
    console = Console(stderr=True)
    columns = ("draining", BarColumn(), MofNCompleteColumn(), "blocks", TimeElapsedColumn())
    progress = _core.drain_at(node, token, "begin", TIMEOUT_NS)
    # A drain needs a master. Do not wait for one if it is already missing at the start.
    gives_up = time.monotonic()
    with Progress(*columns, console=console, disable=not console.is_terminal) as bar:
        task = bar.add_task("", total=None)
        while progress[0] == "running" or (
            progress[0] == "no master" and time.monotonic() < gives_up
        ):
            if progress[0] == "running":
                gives_up = time.monotonic() + MASTER_AWAY_S
            time.sleep(POLL_S)
            _, moved, left, _ = progress = _core.drain_at(node, token, "look", TIMEOUT_NS)
            bar.update(task, completed=moved, total=moved + left or None)
    return progress
