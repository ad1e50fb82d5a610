"""Tests that a request that waits in vLLM's queue has its blocks promoted from the SSD
meanwhile.
"""

import pytest
from nodes import NodeProcess, until
from vllm_engine import NEEDS_VLLM, Engine, prompts, usage

pytestmark = NEEDS_VLLM


@pytest.mark.parametrize(
    ("model", "ranks"),
    [
        ("llama", 1),
        pytest.param("llama", 2, marks=pytest.mark.long),
        pytest.param("gemma3", 1, marks=pytest.mark.long),
        pytest.param("qwen3-next", 1, marks=pytest.mark.long),
    ],
)
def test_a_waiting_request_has_the_blocks_of_its_hit_promoted(tmp_path, model, ranks):
    running, waiting = prompts(3, 600)
    options = {"model": model, "max_num_seqs": 1, "tensor_parallel_size": ranks}
    with NodeProcess(
        tmp_path, dram=128 << 20, ssd=str(tmp_path / "ssd"), ssd_capacity="256MiB"
    ) as node:

        def empty_dram():
            assert node.stop() == 0
            node.start()

        with Engine(tmp_path, node.address, **options) as engine:
            engine.generate([waiting], tokens=1)
            engine.settle()
        empty_dram()
        with Engine(tmp_path, node.address, role="kv_consumer", **options) as engine:
            assert engine.generate([waiting], tokens=1)["cached"][0] > 0
        loaded_bytes = usage(node).ssd_read_bytes
        empty_dram()
        with Engine(tmp_path, node.address, role="kv_consumer", **options) as engine:
            engine.queue_up(prompts=[running, waiting], steps=40)
            until(lambda: usage(node).ssd_read_bytes == loaded_bytes > 0)
