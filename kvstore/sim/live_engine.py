"""Emulates an engine that sleeps for each prefill's predicted time, and stores real blocks.

`live` starts one such process per node, and exchanges JSON lines with it over stdin and stdout:

1. The parent sends {"engine", "nodes", "cost", "speed", "salt"}, and the engine replies {"ready"}.
2. The parent sends requests, and each gets the reply {"done", "cached_blocks", "copied_blocks"}.
3. The parent sends null. The engine replies {"late_s"}, its total lag behind the cost model in
   trace seconds.

The engine may send {"error"} at any time, and exits at once when stdin closes.
"""

from __future__ import annotations

import json
import os
import queue
import sys
import threading
import time
from collections.abc import Sequence
from contextlib import ExitStack
from typing import Any, Final

import numpy as np

import kvstore
from kvstore.conductor.cost import CostModel
from kvstore.errors import KvstoreError
from kvstore.keys import keys_from_ids
from kvstore.replay.checkers import check_payload, make_payload
from kvstore.replay.workload import BLOCK_TOKENS
from kvstore.spec import BlockSpec

# The emulated engine stores small blocks, and sleeps to imitate the latency of real 160 MiB blocks.
BLOCK_BYTES: Final = 64 << 10
# WAIT_S is the timeout for store calls, including waits for blocks from another engine.
WAIT_S: Final = 30.0


class LiveEngine:
    """Emulates an engine that prefills one prompt at a time.

    `stores` has a client for every store node, and `stores[number]` is this engine's local node.
    """

    def __init__(
        self, stores: Sequence[kvstore.Store], number: int, cost: CostModel, speed: float
    ) -> None:
        self._stores, self._own = stores, stores[number]
        self._cost, self._speed = cost, speed
        # `meant_s` is the planned time of the emulated work, plus the waits for other engines.
        # Any time that the engine takes beyond `meant_s` is blamed on a slow host.
        self.meant_s = 0.0

    def prefill(self, tokens: int, hash_ids: Sequence[int], source: int | None, want: int) -> Any:
        """Emulates a prefill, yields its cache hit counts, and then stores the new blocks.

        If `source` names a node, the engine first fetches the prompt's prefix from there. `want` is
        the length of that prefix in blocks.
        """
        ids = np.array(hash_ids, dtype=np.uint64)
        held = self._own.match_prefix(keys_from_ids(self._own.spec, ids)).blocks
        copied = 0
        if source is not None and held < want:
            copied = self._copy(self._stores[source], ids[:want], held)
        cached = held + copied
        begun_s = time.perf_counter()
        self._read(self._own, ids[:cached], 0)
        blocks = make_payload(ids[cached:], BLOCK_BYTES)
        took_s = self._cost.prefill(tokens, min(tokens, cached * BLOCK_TOKENS))
        self._sleep(begun_s, took_s)
        yield {"cached_blocks": cached, "copied_blocks": copied}
        self._put(ids, blocks, cached)

    def _copy(self, source: kvstore.Store, ids: Any, held: int) -> int:
        """Copies a prefix from `source` to the local node, and returns the number of blocks copied.

        `held` is the number of leading blocks that the local node already has.
        """
        asked_s = time.perf_counter()
        if not source.wait(keys_from_ids(source.spec, ids), WAIT_S):
            raise KvstoreError(f"blocks to copy did not come in {WAIT_S:g} s; use a lower --speed")
        begun_s = time.perf_counter()
        self.meant_s += begun_s - asked_s
        self._put(ids, self._read(source, ids, held), held)
        took_s = self._cost.transfer((len(ids) - held) * BLOCK_TOKENS)
        self._sleep(begun_s, took_s)
        return len(ids) - held

    def _read(self, store: kvstore.Store, ids: Any, skip: int) -> Any:
        """Reads the blocks `ids[skip:]`, and verifies every byte."""
        out = np.empty((len(ids) - skip, BLOCK_BYTES), dtype=np.uint8)
        if len(out):
            result = store.get(keys_from_ids(store.spec, ids)[skip:], out)
            if not result.ok or len(check_payload(out, ids[skip:])):
                raise KvstoreError(f"blocks came back missing or wrong: {result}")
        return out

    def _put(self, ids: Any, blocks: Any, skip: int) -> None:
        result = self._own.put(keys_from_ids(self._own.spec, ids), blocks, skip_blocks=skip)
        if not result.ok:
            raise KvstoreError(f"a node did not take blocks: {result}")

    def _sleep(self, begun_s: float, took_s: float) -> None:
        """Sleeps for the rest of an emulated operation, such as a prefill.

        `begun_s` is its start on the real clock. `took_s` is its duration in simulated seconds.
        """
        self.meant_s += took_s / self._speed
        time.sleep(max(0.0, begun_s + took_s / self._speed - time.perf_counter()))


def main() -> None:
    """Serves requests from stdin until the parent sends a JSON null."""
    lines: queue.SimpleQueue[Any] = queue.SimpleQueue()

    def listen() -> None:
        for line in sys.stdin.buffer:
            lines.put(json.loads(line))
        os._exit(0)

    threading.Thread(target=listen, daemon=True).start()
    setup = lines.get()
    spec = BlockSpec(
        model="live simulation",
        salt=bytes.fromhex(setup["salt"]),
        block_tokens=BLOCK_TOKENS,
        block_bytes=BLOCK_BYTES,
    )
    try:
        with ExitStack() as stack:
            stores = [
                stack.enter_context(
                    kvstore.connect(address, spec, token=bytes.fromhex(token), timeout_s=WAIT_S)
                )
                for address, token in setup["nodes"]
            ]
            number = setup["engine"]
            engine = LiveEngine(stores, number, CostModel(**setup["cost"]), setup["speed"])
            _answer({"ready": number})
            busy_s = 0.0
            while (request := lines.get()) is not None:
                begun_s = time.perf_counter()
                index, *prompt = request
                for done in engine.prefill(*prompt):
                    _answer({"done": index, **done})
                busy_s += time.perf_counter() - begun_s
            stores[number].clear()
            _answer({"late_s": (busy_s - engine.meant_s) * setup["speed"]})
    except KvstoreError as error:
        _answer({"error": str(error)})


def _answer(value: dict[str, Any]) -> None:
    print(json.dumps(value), flush=True)


if __name__ == "__main__":
    main()
