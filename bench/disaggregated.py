"""Disaggregated beside colocated, on two real engines: `python bench/disaggregated.py`.

vLLM on this machine's CPU, 79 M parameters, one engine on each of two cores. KVSTORE_VLLM_PYTHON
names the Python that has vLLM (docs/vllm.md). Each run has a new conductor and new prompts.

  tbt       Chats decode while long prompts arrive. The two layouts take turns.
  overload  Prompts arrive twice as fast as the prefill engine computes them. Wasted are the prompt
            tokens of requests that were taken and missed an objective.
  learning  The conductor starts from the cost model of eight A800, and predicts each TTFT.
"""

from __future__ import annotations

import argparse
import itertools
import os
import statistics
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any
from urllib.error import HTTPError

import numpy as np

TESTS = Path(__file__).parents[1] / "tests"
sys.path[:0] = [str(TESTS / "support"), str(TESTS / "engines")]
from vllm_servers import complete, conducted, deployed  # noqa: E402 - after the path

TTFT_TIMES, TBT_TIMES = 5, 5  # the objectives, as multiples of the times on an idle engine
Plan = list[tuple[float, int, int]]  # when a request comes, and the tokens of prompt and answer


class Bench:
    def __init__(self, folder: Path, all_of: Any, long: int) -> None:
        self.folder, self.long, self.random = folder, long, np.random.default_rng(1)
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
        print(
            f"idle: {long} tokens take {self.prefill_s:.2f} s, a step {1000 * self.step_s:.0f} ms; "
            f"objectives: TTFT {self.ttft_s:.1f} s, TBT {1000 * self.tbt_s:.0f} ms"
        )

    def ask(self, url: str, prompt: int, answer: int) -> dict[str, Any] | None:
        """None if it is refused."""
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
        """A request's TBT is the mean of the slowest tenth of its gaps, as in the papers."""
        slowest = sorted(gaps(answer), reverse=True)
        tbt_s = statistics.mean(slowest[: -(-len(slowest) // 10)])
        return answer["seconds"][0] <= self.ttft_s and tbt_s <= self.tbt_s

    def tbt(self, rounds: int) -> None:
        """Long prompts keep one core busy 60% of the time. About two chats decode at any time."""
        span_s, chat_s = 12 * self.prefill_s / 0.6, 64 * self.step_s
        plan = [
            (float(due_s), self.long, 16) for due_s in np.linspace(0.5, span_s, 12, endpoint=False)
        ]
        plan += [(float(due_s), 32, 64) for due_s in np.arange(0, span_s, chat_s * 0.75)]
        rows: dict[str, list[list[float]]] = {name: [] for name in self.layouts}
        for _, name in itertools.product(range(rounds), self.layouts):
            with conducted(self.folder, *self.layouts[name]) as (url, _):
                answers = self.play(url, plan)
            between = [1000 * gap for each in answers for gap in gaps(each)]
            first = [e["seconds"][0] for e in answers if e["usage"]["prompt_tokens"] == self.long]
            share = statistics.mean(map(self.meets, answers))
            rows[name].append(
                [*np.percentile(between, (50, 99, 100)), *np.percentile(first, (50, 100)), share]
            )
        columns = "TBT p50 ms  p99 ms  max ms  long TTFT p50 s  max s  within both"
        print(f"{len(plan)} requests a round  {columns}")
        medians = {name: np.median(each, axis=0) for name, each in rows.items()}
        for name, row in medians.items():
            print("{:<19}{:>12.0f}{:>8.0f}{:>8.0f}{:>17.2f}{:>7.2f}{:>13.0%}".format(name, *row))
        ratios = [a[1] / b[1] for a, b in zip(*rows.values(), strict=True)]
        print("p99 TBT, colocated / disaggregated, by round:", *(f"{each:.1f}" for each in ratios))

    def overload(self, _: int) -> None:
        plan = [(number * self.prefill_s / 2, self.long, 8) for number in range(24)]
        objectives = (f"--ttft-s={self.ttft_s}", f"--tbt-s={self.tbt_s}")
        print(f"{len(plan)} requests  refused  within both  wasted prefill tokens")
        for admission in ("none", "early", "predictive"):
            flags = [f"--admission={admission}", *(objectives if admission != "none" else ())]
            with conducted(self.folder, *self.layouts["disaggregated"], *flags) as (url, _):
                for tokens in np.linspace(260, self.long, 5, dtype=int):  # it learns from these
                    self.ask(url, tokens, 20)
                taken = [each for each in self.play(url, plan) if each is not None]
            met = sum(map(self.meets, taken))
            refused, wasted = len(plan) - len(taken), (len(taken) - met) * self.long
            print(f"{admission:<11}{refused:>9}{met:>13}{wasted:>23}")

    def learning(self, _: int) -> None:
        """Prompts of 64 to 300 tokens arrive at random, and keep the prefill engine half busy."""
        lengths = self.random.integers(64, 300, 140)
        due_s = np.cumsum(
            self.random.exponential(2 * self.prefill_s * 180 / self.long, len(lengths))
        )
        plan = [(float(due), int(length), 2) for due, length in zip(due_s, lengths, strict=True)]
        flags = (*self.layouts["disaggregated"], "--cost=a800-llama-70b-served", "--local-tokens=0")
        with conducted(self.folder, *flags) as (url, _):
            answers = self.play(url, plan)
        errors = [abs(float(each["expected-ttft"]) / each["seconds"][0] - 1) for each in answers]
        median, most = np.percentile(errors[100:], (50, 90))
        print(
            f"error of the predicted TTFT: {errors[0]:.0%} at first; after 100 requests "
            f"{median:.0%} in the median, {most:.0%} at p90"
        )


def gaps(answer: dict[str, Any]) -> list[float]:
    return np.diff(answer["seconds"]).tolist()


def main() -> None:
    parts = ("tbt", "overload", "learning")
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--only", choices=parts, action="append")
    parser.add_argument("--rounds", type=int, default=3, help="of tbt")
    parser.add_argument("--tokens", type=int, default=520, help="of a long prompt")
    options = parser.parse_args()
    cores = sorted(os.sched_getaffinity(0))[:2]
    sizes = {"max_model_len": 2048, "max_num_seqs": 32, "kv_cache_memory_bytes": 1 << 30}
    with (
        tempfile.TemporaryDirectory() as folder,
        deployed(Path(folder), "llama-large", cores=cores, dram="1GiB", **sizes) as all_of,
    ):
        bench = Bench(Path(folder), all_of, options.tokens)
        for part in options.only or parts:
            getattr(bench, part)(options.rounds)


if __name__ == "__main__":
    main()
