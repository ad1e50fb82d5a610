"""Tests real vLLM at TP 2 with one KV head, whose hits come from another network namespace."""

import sys
import threading
from pathlib import Path

import pytest
from links import FAR, TOKEN, Links, in_own_network
from nodes import MIB, MasterProcess, until
from pool import on_host
from vllm_engine import NEEDS_VLLM, Engine, assert_same, prompts

from kvstore import _core

pytestmark = [*NEEDS_VLLM, pytest.mark.long]
TOKENS = 3072
KV_BYTES = TOKENS * 4 * 2 * 64 * 4  # Four layers have K and V of one head, in float32.


def test_a_hit_gives_a_cold_runs_answer_also_if_either_node_dies_during_the_load(tmp_path):
    print(in_own_network(__file__, tmp_path, timeout_s=800))


def received_bytes():
    return int(Path("/sys/class/net/near0/statistics/rx_bytes").read_text())


def hit_and_kill(links):
    folder, token_file = links.folder, str(links.folder / "token")
    master = MasterProcess(folder, "--token-file", token_file, listen="10.9.0.1:7500")
    links.callback(master.kill)
    options = {"master": master.address, "dram": 64 * MIB}
    far = links.node(host=[*FAR, *on_host(folder, "far")], **options)
    Path(far.path).unlink()  # The far host shares this folder.
    near = links.node(listen=["10.9.0.1:7401"], host=(), **options)

    def await_nodes():
        def are_up():
            nodes, _ = _core.nodes_at(master.address, TOKEN.encode(), 10**10)
            reporting = [node for node in nodes if node["eviction_age_s"] is not None]
            return sum(not node["suspect"] for node in reporting) == 2

        until(are_up, 60)

    await_nodes()
    extra = {"token_file": token_file, "node": far.address, "timeout_s": 20}
    sizes = {"tensor_parallel_size": 2, "max_model_len": 4096}
    with Engine(folder, master.address, model="llama-one-head", extra=extra, **sizes) as engine:
        asked = prompts(TOKENS + 5)
        cold = engine.generate(asked, logits=True)
        engine.settle()

        def again():
            before, warm = received_bytes(), engine.generate(asked, reset=True, logits=True)
            assert_same(warm, cold, atol=1e-3)
            return warm["cached"][0], (received_bytes() - before) / KV_BYTES

        def is_fetched_once():
            """A late match is a miss, and ranks find a restarted node only after a while."""
            cached, times = again()
            print(f"a hit of {cached} tokens has moved {times:.2f} times the prompt's KV")
            return cached == TOKENS and 1 <= times <= 1.2

        def kill_during_the_load(node, first_bytes):
            until(lambda: received_bytes() - first_bytes > KV_BYTES // 4, 120)
            node.kill()
            shares.append((received_bytes() - first_bytes) / KV_BYTES)

        until(is_fetched_once, 120)
        links.limit(0, 16)  # A load now takes three seconds.
        for name, node in (("near", near), ("far", far)):
            shares = []
            killer = threading.Thread(target=kill_during_the_load, args=(node, received_bytes()))
            killer.start()
            for _ in range(9):
                cached, times = again()
                if shares:
                    break
            killer.join()
            print(f"the {name} node died at {shares[0]:.0%}: {cached} cached, {times:.2f} times")
            assert shares[0] < 1
            if node is near:
                assert cached == TOKENS
                near.start()
                await_nodes()
                until(is_fetched_once, 120)


if __name__ == "__main__":
    with Links(Path(sys.argv[1]), 1) as made:
        hit_and_kill(made)
