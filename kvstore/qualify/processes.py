"""Runs one child process per GPU, and a node for them to use.

A CUDA driver call cannot be cancelled, so a step that hangs is ended by killing its process.
"""

from __future__ import annotations

import json
import select
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, Final

import kvstore
from kvstore.errors import KvstoreError
from kvstore.replay.processes import Child, running
from kvstore.spec import DOCTOR_MODEL

STEP_S: Final = 120.0


@contextmanager
def running_ranks(folder: Path, count: int) -> Iterator[list[Child]]:
    """Starts one rank.py process per GPU, yields the processes, and kills them on exit."""
    with ExitStack() as stack:
        ranks = []
        for number in map(str, range(count)):
            rank = running(f"process of GPU {number}", folder, "kvstore.qualify.rank", number)
            ranks.append(stack.enter_context(rank))
            stack.callback(ranks[-1].process.kill)
        yield ranks


@contextmanager
def populated_node(folder: Path, *flags: str) -> Iterator[str]:
    """Starts a node, waits until it has allocated all its memory, and yields its socket path. The
    path depends only on `folder`, so clients can reconnect to a restarted node.
    """
    own = ("--listen=", f"--socket={folder}/node.sock", "--stop-on-eof")
    with running("node", folder, "kvstore", "node", *own, *flags) as node:
        address = _next_line(node, time.monotonic() + STEP_S).decode()
        spec = kvstore.BlockSpec(DOCTOR_MODEL, block_bytes=None)
        with kvstore.connect(address, spec, timeout_s=STEP_S) as store:
            if not store.settle(STEP_S):
                raise KvstoreError(f"the node has not populated its pool in {STEP_S:g} s")
        yield address


def ask(ranks: Sequence[Child], method: str, *arguments: Any) -> list[Any]:
    """Calls a `Rank` method in all rank processes concurrently, and returns their results. Raises
    KvstoreError for the first rank that fails or times out.
    """
    for rank in ranks:
        rank.write([[method, *arguments]])
    results, deadline = [], time.monotonic() + STEP_S
    for rank in ranks:
        answer = json.loads(_next_line(rank, deadline))
        if "error" in answer:
            raise KvstoreError(f"the {rank.name} says: {answer['error']}")
        results.append(answer["result"])
    return results


def _next_line(child: Child, deadline: float) -> bytes:
    while select.select([child], [], [], max(0.0, deadline - time.monotonic()))[0]:
        if lines := child.lines():
            return lines[0]
    raise KvstoreError(f"the {child.name} hangs: it has not answered in {STEP_S:g} s")
