import pytest
from nodes import NodeProcess
from pool import Pool
from vllm_engine import RELEASE

# These tests need the KV cache kinds and the internals of vLLM 0.36 or later.
NEED_0_36 = ("test_vllm_kinds.py", "test_vllm_fake_gpu.py", "test_vllm_seeded.py")


def pytest_collection_modifyitems(config, items):
    # `collect_ignore` would not apply to files that are named on the command line.
    if RELEASE < 36:
        config.hook.pytest_deselected(items=[item for item in items if item.path.name in NEED_0_36])
        items[:] = [item for item in items if item.path.name not in NEED_0_36]


def pytest_runtest_setup(item):
    if item.get_closest_marker("old_vllm") and RELEASE > 33:
        pytest.skip("this vLLM is too new for it")


@pytest.fixture
def node(tmp_path):
    running = NodeProcess(tmp_path, dram=256 << 20)
    yield running
    running.kill()


@pytest.fixture
def cluster(tmp_path):
    """Yields a cluster of one master and two nodes, which are listed in `nodes`."""
    with Pool(tmp_path) as pool:
        pool.nodes = [pool.node("", mib=128) for _ in range(2)]
        yield pool
