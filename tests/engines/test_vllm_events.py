"""Compares the blocks listed by real vLLM's KV events with those stored on the engine's host."""

import time

import pytest
from nodes import NodeProcess, until
from vllm_engine import NEEDS_VLLM, Engine, prompts, usage

pytestmark = [*NEEDS_VLLM, pytest.mark.long]


class Subscriber:
    """Tracks the store's blocks from KV events, as a router does."""

    def __init__(self, engine):
        self.engine, self.blocks, self.on_gpu = engine, {}, {}
        time.sleep(1)  # ZeroMQ drops what is sent before a subscriber has connected.

    def listen(self):
        time.sleep(0.5)  # An idle engine polls the nodes ten times a second.
        # The engine publishes pending events with its next request.
        self.engine.generate([[5, 6, 7]], tokens=1)
        self.engine.settle()
        for event in self.engine.events():
            if event["type"] == "AllBlocksCleared":
                self.blocks.clear()
                continue
            names = [(event["medium"], event["group_idx"], each) for each in event["block_hashes"]]
            ours = event["medium"] != "GPU"
            assert not ours or event["locality"] == "LOCAL"
            for at, name in enumerate(names):
                if event["type"] == "BlockStored":
                    assert name not in self.blocks
                    parent = event["block_hashes"][at - 1] if at else event["parent_block_hash"]
                    about = (parent, event["token_ids"][at * 32 : at * 32 + 32])
                    (self.blocks if ours else self.on_gpu)[name] = about
                elif ours:
                    del self.blocks[name]
        return [medium for medium, *_ in self.blocks]


def events_of(tmp_path):
    return {"enable_kv_cache_events": True, "endpoint": f"ipc://{tmp_path}/events"}


@pytest.mark.parametrize(
    ("model", "options"), [("llama", {}), ("gemma3", {"tensor_parallel_size": 2})]
)
def test_the_subscriber_lists_what_the_node_holds(tmp_path, model, options):
    ranks = options.get("tensor_parallel_size", 1)
    options = options | {
        "kv_events_config": events_of(tmp_path),
        "prefix_cache_retention_interval": None,
    }
    with (
        NodeProcess(tmp_path) as node,
        Engine(tmp_path, node.address, model=model, **options) as engine,
    ):
        subscriber = Subscriber(engine)
        engine.generate(prompts(300), tokens=1)
        assert subscriber.listen() == ["CPU"] * (usage(node).commits // ranks)
        assert all(
            subscriber.on_gpu["GPU", name[1], name[2]] == of
            for name, of in subscriber.blocks.items()
        )

        before = dict(subscriber.blocks)
        # After the cache reset, the engine loads the prompt and announces all blocks again.
        engine.generate(prompts(300), tokens=1, reset=True)
        subscriber.listen()
        assert subscriber.blocks == before

        for seed in range(1, 12):
            engine.generate(prompts(640, seed=seed), tokens=1)
        listed, held = len(subscriber.listen()), usage(node)
        assert held.evictions > 0
        assert 0.95 * held.slots / ranks <= listed <= held.slots / ranks

        node.restart()
        assert subscriber.listen() == []


def test_loaded_blocks_are_told_by_their_tier(tmp_path):
    with NodeProcess(tmp_path, ssd=str(tmp_path / "ssd"), ssd_capacity="64MiB") as node:
        with Engine(tmp_path, node.address) as engine:
            engine.generate(prompts(300), tokens=1)
            engine.settle()
        with Engine(tmp_path, node.address, kv_events_config=events_of(tmp_path)) as engine:
            subscriber = Subscriber(engine)
            assert engine.generate(prompts(300), tokens=1)["cached"] == [288]
            assert subscriber.listen() == ["CPU"] * 9
            assert node.stop() == 0
            node.start()
            until(lambda: subscriber.listen() == ["STORAGE"] * 9, 60)
