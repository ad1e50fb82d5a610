"""Compares disaggregated with colocated serving on two real vLLM engines. Each run uses a new
conductor and new prompts.
"""

from __future__ import annotations

import os
import statistics
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Any
from urllib.error import HTTPError

import numpy as np
from harness import Run
from vllm_servers import complete, conducted, deployed

TTFT_TIMES, TBT_TIMES = 5, 5  # The latency SLOs are these multiples of an idle engine's latency.
# Each request is (arrival time in seconds, prompt tokens, output tokens).
Plan = list[tuple[float, int, int]]


class Bench:
    def __init__(self, run: Run, all_of: Any, long: int) -> None:
        self.run, self.folder, self.long = run, run.folder, long
        self.random = np.random.default_rng(1)
        first, second = (server.url for server in all_of.servers)
        master = f"--master={all_of.master.addresses[1]}"
        self.layouts = {
            "colocated": (f"--engine={first}", f"--engine={second}", master),
            "disaggregated": (f"--prefill={first}", f"--decode={second}", master),
        }
        idle = [self.ask(url, self.long, 20) for url in (first, second) * 2][2:]
        self.prefill_s = statistics.mean(each["seconds"][0] for each in idle)
        self.step_s = statistics.median(gap for each in idle for gap in gaps(each))
        self.ttft_s, self.tbt_s = TTFT_TIMES * self.prefill_s, TBT_TIMES * self.step_s
        run.record("seconds", "idle", {"TTFT": self.prefill_s, "TBT": self.step_s})
        run.record("seconds", "objectives", {"TTFT": self.ttft_s, "TBT": self.tbt_s})

    def ask(self, url: str, prompt: int, answer: int) -> dict[str, Any] | None:
        """Sends a random prompt, and returns the response, or None if it is rejected with 429."""
        try:
            found = complete(url, self.random.integers(10, 2000, prompt).tolist(), answer)
        except HTTPError as error:
            if error.code != 429:
                raise
            return None
        assert len(found["tokens"]) == answer
        return found

    def play(self, url: str, plan: Plan) -> list[Any]:
        began, running = time.monotonic(), []
        with ThreadPoolExecutor(len(plan)) as pool:
            for due_s, *tokens in sorted(plan):
                time.sleep(max(0.0, began + due_s - time.monotonic()))
                running.append(pool.submit(self.ask, url, *tokens))
        return [each.result() for each in running]

    def meets(self, answer: dict[str, Any]) -> bool:
        """Returns whether a response meets both SLOs. As in the Mooncake papers, TBT is the mean of
        the slowest 10% of the intervals between tokens.
        """
        slowest = sorted(gaps(answer), reverse=True)
        tbt_s = statistics.mean(slowest[: -(-len(slowest) // 10)])
        return answer["seconds"][0] <= self.ttft_s and tbt_s <= self.tbt_s

    def tbt(self) -> None:
        """Measures TBT while long prompts load one core to 60% and about two chats decode."""
        span_s, chat_s = 12 * self.prefill_s / 0.6, 64 * self.step_s
        plan = [
            (float(due_s), self.long, 16) for due_s in np.linspace(0.5, span_s, 12, endpoint=False)
        ]
        plan += [(float(due_s), 32, 64) for due_s in np.arange(0, span_s, chat_s * 0.75)]
        for _ in self.run.rounds(warm=0):
            p99 = {}
            for name, flags in self.run.in_turn(self.layouts):
                with conducted(self.folder, *flags) as (url, _):
                    answers = self.play(url, plan)
                between = [1000 * gap for each in answers for gap in gaps(each)]
                long = [each for each in answers if each["usage"]["prompt_tokens"] == self.long]
                first = [each["seconds"][0] for each in long]
                figures = {
                    "TBT, ms at p50 / p99 / most": np.percentile(between, (50, 99, 100)),
                    "TTFT of long prompts, s at p50 / most": np.percentile(first, (50, 100)),
                    "within both objectives, %": 100 * statistics.mean(map(self.meets, answers)),
                    "requests": len(plan),
                }
                self.run.record("layout", name, figures)
                p99[name] = np.percentile(between, 99)
            ratio = p99["colocated"] / p99["disaggregated"]
            self.run.record("TBT", "colocated ÷ disaggregated", {"p99": ratio})

    def overload(self) -> None:
        plan = [(number * self.prefill_s / 2, self.long, 8) for number in range(24)]
        objectives = (f"--ttft-s={self.ttft_s}", f"--tbt-s={self.tbt_s}")
        for admission in ("none", "early", "predictive"):
            flags = [f"--admission={admission}", *(objectives if admission != "none" else ())]
            with conducted(self.folder, *self.layouts["disaggregated"], *flags) as (url, _):
                # These requests calibrate the conductor's cost model.
                for tokens in np.linspace(260, self.long, 5, dtype=int):
                    self.ask(url, tokens, 20)
                taken = [each for each in self.play(url, plan) if each is not None]
            met = sum(map(self.meets, taken))
            figures = {"refused": len(plan) - len(taken), "within both objectives": met}
            figures["wasted prefill tokens"] = (len(taken) - met) * self.long
            self.run.record("admission", f"`{admission}`", figures)

    def learning(self) -> None:
        """Measures TTFT predictions while prompts of 64 to 300 tokens arrive at random, and keep
        the prefill engine half busy.
        """
        lengths = self.random.integers(64, 300, 140)
        due_s = np.cumsum(
            self.random.exponential(2 * self.prefill_s * 180 / self.long, len(lengths))
        )
        plan = [(float(due), int(length), 2) for due, length in zip(due_s, lengths, strict=True)]
        flags = (*self.layouts["disaggregated"], "--cost=a800-llama-70b-served", "--local-tokens=0")
        with conducted(self.folder, *flags) as (url, _):
            answers = self.play(url, plan)
        errors = [abs(float(each["expected-ttft"]) / each["seconds"][0] - 1) for each in answers]
        later = np.percentile(errors[100:], (50, 90))
        figures = {"at first": 100 * errors[0], "after 100 requests, p50 / p90": 100 * later}
        self.run.record("error, %", "the predicted TTFT", figures)


def gaps(answer: dict[str, Any]) -> list[float]:
    return np.diff(answer["seconds"]).tolist()


def disaggregated(
    run: Run, tokens: int = 520, only: tuple[str, ...] = ("tbt", "overload", "learning")
) -> None:
    """Runs two 79M-parameter vLLM engines, on one core each. --tokens is a long prompt's length.

    KVSTORE_VLLM_PYTHON names the Python that has vLLM (docs/vllm.md). The experiments are:

    tbt       Chats decode while long prompts arrive, disaggregated and colocated in turn.
    overload  Prompts arrive twice as fast as the prefill engine computes them. Prompt tokens count
              as wasted if their request was admitted and then missed an SLO.
    learning  The conductor starts from the cost model of eight A800 GPUs, and predicts each TTFT.
    """
    parts = [getattr(Bench, name) for name in only]
    cores = sorted(os.sched_getaffinity(0))[:2]
    sizes = {"max_model_len": 2048, "max_num_seqs": 32, "kv_cache_memory_bytes": 1 << 30}
    with deployed(run.folder, "llama-large", cores=cores, dram="1GiB", **sizes) as all_of:
        bench = Bench(run, all_of, tokens)
        for part in parts:
            part(bench)
