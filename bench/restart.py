"""What a node's restart costs a client's matches: `python bench/restart.py`.

The client has mapped the node's 2 GiB; the node is killed and started again, five times.
"""

import statistics
import sys
import tempfile
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1] / "tests" / "support"))
from nodes import NodeProcess, until

import kvstore


def main() -> None:
    spec = kvstore.BlockSpec("bench", block_bytes=None)
    took_ms = []
    with (
        tempfile.TemporaryDirectory() as folder,
        NodeProcess(Path(folder), dram="2GiB") as node,
        kvstore.connect(node.address, spec, transport="shm", timeout_s=30) as store,
    ):
        for _ in range(5):
            until(lambda: bool(store.match_prefix(["a"]).by_node))  # it pauses after a refusal
            assert store.settle(60)
            time.sleep(1)  # the client enters the pages in the background
            node.restart()
            began = time.perf_counter()
            answered = bool(store.match_prefix(["a"]).by_node)
            took_ms.append((time.perf_counter() - began) * 1e3)
            print(f"first match {took_ms[-1]:.2f} ms, answered by the new node: {answered}")
    print(f"median {statistics.median(took_ms):.2f} ms")


if __name__ == "__main__":
    main()
