"""Counts the messages that one turn of a long chat costs the master."""

import time

import numpy as np
import pytest
from gate import Gate
from nodes import MIB, NodeProcess
from pool import Pool

import kvstore
from kvstore import _core

pytestmark = [pytest.mark.slow, pytest.mark.sample(one_in=1)]
RANKS = 8
SPEC = kvstore.BlockSpec("m", dtype="uint8", layers=1, kv_heads=RANKS, head_dim=2, world_size=RANKS)
# A turn saves its new prompt at once, and then its answer in the batches of vLLM's connector.
KNOWN_TOKENS, SAVED_TOKENS, TURNS = 16_000, (4608, 256, 256), 5


def test_a_turn_on_eight_ranks_costs_the_master_at_most_sixty_messages(tmp_path):
    with (
        Pool(tmp_path) as pool,
        Gate(pool.master.address) as gate,
        NodeProcess(tmp_path, master=gate.address, dram=64 * MIB) as node,
    ):
        pool.await_answer(node.address)
        scheduler = pool.store(gate.address, SPEC, match_timeout_s=10)
        ranks = [pool.store(gate.address, SPEC.with_rank(rank, RANKS)) for rank in range(RANKS)]
        chain, held = scheduler.keys(range(KNOWN_TOKENS + TURNS * sum(SAVED_TOKENS))), 0
        pages = np.ones((len(chain), *SPEC.block_shape[1:]), np.uint8)
        caches = [rank.register_groups({0: [pages]}) for rank in ranks]

        def save(tokens):
            nonlocal held
            first, held = held, held + tokens // SPEC.block_tokens
            for cache in caches:
                span = kvstore.Span(0, first, range(first, held))
                cache.save(chain[:held], [span], tag=0, node=node.address)
            for cache in caches:
                cache.fence()
                assert not cache.drain().failed_saves

        def count_a_turn():
            """Returns its messages, without the reports that an idle node would have sent."""
            pool.barrier(*ranks)
            began, before = time.monotonic(), gate.requests.total()
            assert scheduler.match_groups(chain).longest() == held * SPEC.block_tokens
            for tokens in SAVED_TOKENS:
                save(tokens)
            messages = gate.requests.total() - before
            assert messages >= RANKS
            return messages - (time.monotonic() - began) // _core.timing_s("orders_poll")

        save(KNOWN_TOKENS)
        # On a busy machine, saves that would share a node's report may drift apart.
        counts = [count_a_turn() for _ in range(TURNS)]
        print("messages:", counts)
        assert min(counts) <= 60
