import pytest
from nodes import NodeProcess


@pytest.fixture
def node(tmp_path):
    running = NodeProcess(tmp_path, dram=256 << 20)
    yield running
    running.kill()
