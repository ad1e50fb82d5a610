"""Measures how much KV transfers slow down typical engine workloads in torch."""

from __future__ import annotations

import importlib
import importlib.util
import statistics
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Final

_Work = Callable[[], object]
_ROUNDS: Final = 3
# Each workload is repeated a fixed number of times, so that the ranks' all-reduce calls match up.
_REPEATS: Final = 200
_HIDDEN_SIZE: Final = (
    8192  # The test matrix is square, and its side equals Llama-70B's `hidden_size`.
)
_DECODED_TOKENS: Final = 64
_GRAPH_KERNELS: Final = 32


def slowdowns(number: int, ranks: int, meeting_file: str, transfer: _Work) -> dict[str, float]:
    """Returns each torch workload's slowdown in percent while `transfer` runs in a loop. The result
    is empty if torch with CUDA is not available.
    """
    if importlib.util.find_spec("torch") is None:
        return {}
    torch = importlib.import_module("torch")
    if not torch.cuda.is_available():
        return {}
    torch.cuda.set_device(number)
    matrix = torch.randn(_HIDDEN_SIZE, _HIDDEN_SIZE, dtype=torch.float16, device="cuda")
    works: dict[str, _Work] = {"a cuBLAS product": lambda: matrix @ matrix}
    works["a CUDA graph"] = _graph(torch, lambda: matrix[:_DECODED_TOKENS] @ matrix)
    if ranks > 1:
        meeting, summed = f"file://{meeting_file}", torch.zeros_like(matrix)
        torch.distributed.init_process_group("nccl", meeting, rank=number, world_size=ranks)
        works["an all-reduce"] = lambda: torch.distributed.all_reduce(summed)
    finish = torch.cuda.current_stream().synchronize
    return {name: _slowdown(work, finish, transfer) for name, work in works.items()}


def _graph(torch: Any, kernel: _Work) -> _Work:
    kernel()  # Run once beforehand, because cuBLAS cannot initialize during graph capture.
    graph = torch.cuda.CUDAGraph()
    with torch.cuda.graph(graph, capture_error_mode="thread_local"):
        for _ in range(_GRAPH_KERNELS):
            kernel()
    replay: _Work = graph.replay
    return replay


def _slowdown(work: _Work, finish: _Work, transfer: _Work) -> float:
    def seconds() -> float:
        began = time.perf_counter()
        for _ in range(_REPEATS):
            work()
        finish()
        return time.perf_counter() - began

    def transfer_until(done: threading.Event) -> None:
        while not done.is_set():
            transfer()

    ratios = []
    with ThreadPoolExecutor(1) as thread:
        for _ in range(_ROUNDS):
            seconds()  # This run only warms up the GPU and synchronises the ranks.
            alone, done = seconds(), threading.Event()
            transfers = thread.submit(transfer_until, done)
            try:
                ratios.append(seconds() / alone)
            finally:
                done.set()
            transfers.result()
    return 100 * (statistics.median(ratios) - 1)
