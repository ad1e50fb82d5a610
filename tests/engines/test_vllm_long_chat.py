"""Tests a long chat on real vLLM while the cluster evicts blocks and then loses a node."""

import numpy as np
import pytest
from nodes import until
from pool import Pool, put
from vllm_engine import NEEDS_VLLM, Engine, prompts

pytestmark = [*NEEDS_VLLM, pytest.mark.long]
BLOCK = 32  # A block of 32 tokens takes 128 KiB.


def test_a_long_chat_keeps_its_prefix_and_saves_it_again_after_a_nodes_loss(tmp_path):
    """The engine never loads the prefix, so only its saves protect the prefix from eviction."""
    (chat,) = prompts(270 * BLOCK)
    with Pool(tmp_path) as pool:
        nodes = [pool.node("", 96, policy="lru") for _ in range(2)]
        floods = [pool.store(node.address) for node in nodes]
        extra = {"timeout_s": 30}
        with Engine(tmp_path, pool.master.address, extra=extra, max_model_len=12288) as engine:

            def turn(number):
                chat.extend(prompts(2 * BLOCK, seed=number)[0])
                chat.extend(engine.generate([chat], tokens=BLOCK)["tokens"][0])
                engine.settle()

            def loaded():
                """Resets the engine's cache, and returns how many tokens it then loads from
                the store.
                """
                return engine.generate([chat], tokens=1, reset=True)["cached"][0]

            for number in range(1, 13):
                turn(number)
                for flood in floods:
                    put(flood, number, 256)
            assert all(flood.usage().evictions > 0 for flood in floods)
            assert loaded() == len(chat) - BLOCK
            of_chat = [flood.usage().slots - flood.usage().blocks for flood in floods]
            (lost := nodes[int(np.argmax(of_chat))]).kill()
            until(lambda: pool.states()[lost.address]["suspect"])
            turn(13)
            assert loaded() == len(chat) - BLOCK
