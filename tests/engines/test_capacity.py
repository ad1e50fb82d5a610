"""Tests a private node's default size on fake hosts, and the warning about an undersized store."""

import pytest

from kvstore.integrations.capacity import Capacities, private_bytes, read_rooms
from kvstore.integrations.options import AdapterOptions

GIB = 1 << 30
H100_CACHE = 50 * GIB


@pytest.fixture(autouse=True)
def outside_a_container(monkeypatch):
    for name in ("KUBERNETES_SERVICE_HOST", "container"):
        monkeypatch.delenv(name, raising=False)


def made_up(root, free_gib, gpus, pod_gpus=None, limit_gib=None, mark=None):
    files = {"proc/meminfo": f"MemTotal: {free_gib << 21} kB\nMemAvailable: {free_gib << 20} kB"}
    files |= {f"sys/bus/pci/drivers/nvidia/0000:1{n}:00.0": "" for n in range(gpus)}
    files |= {f"dev/nvidia{n}": "" for n in [*range(pod_gpus or gpus), "ctl"]}
    files["sys/kernel/mm/hugepages/hugepages-2048kB/free_hugepages"] = 16 * 512
    if pod_gpus:
        files["proc/self/cgroup"] = "0::/"
        files["sys/fs/cgroup/memory.max"] = limit_gib * GIB if limit_gib else "max"
        files["sys/fs/cgroup/memory.current"] = 20 * GIB
    for name, text in (files | ({mark: ""} if mark else {})).items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(f"{text}\n")
    return str(root)


@pytest.mark.parametrize(
    ("engine_gpus", "free_gib", "host_gpus", "pod", "gib"),
    [
        # With ample memory, the node gets twice the engine's KV cache.
        *((gpus, 1920, 8, {}, 100 * gpus) for gpus in range(1, 9)),
        # With less memory, the node gets its GPUs' share of half the host.
        *((gpus, 960, 8, {}, 60 * gpus) for gpus in range(1, 9)),
        (1, 180, 1, {}, 90),
        (1, 360, 2, {}, 90),
        (1, 6, 1, {}, 4),
        (1, 160, 0, {}, 10),
        (8, 1920, 8, {"pod_gpus": 8, "limit_gib": 1020}, 500),
        (4, 1920, 8, {"pod_gpus": 8, "limit_gib": 1020}, 250),
        (2, 1920, 8, {"pod_gpus": 2, "limit_gib": 220}, 100),
        (1, 1920, 8, {"pod_gpus": 1, "limit_gib": 64}, 22),
        (1, 1920, 8, {"pod_gpus": 1, "limit_gib": 24}, 4),
        (1, 960, 8, {"pod_gpus": 1, "limit_gib": 900}, 60),  # Limits may overcommit a host.
        (8, 1920, 8, {"pod_gpus": 8}, 4),
        (8, 1920, 8, {"mark": ".dockerenv"}, 4),
    ],
)
def test_the_default_size_with_h100s(tmp_path, engine_gpus, free_gib, host_gpus, pod, gib):
    rooms = read_rooms(made_up(tmp_path, free_gib, host_gpus, **pod))
    assert private_bytes(engine_gpus * H100_CACHE, engine_gpus, rooms) == gib * GIB


def test_engines_that_share_a_gpu_share_its_part_of_the_host(tmp_path):
    rooms = read_rooms(made_up(tmp_path, 64, 1))
    assert [private_bytes(H100_CACHE, 1, rooms, share) // GIB for share in (0.9, 0.45)] == [32, 16]


def test_a_pod_is_known_by_its_environment_too(tmp_path, monkeypatch):
    monkeypatch.setenv("KUBERNETES_SERVICE_HOST", "any")
    assert private_bytes(H100_CACHE, 1, read_rooms(made_up(tmp_path, 1920, 8))) == 4 * GIB


def test_a_pool_that_must_have_huge_pages_is_sized_by_them(tmp_path):
    rooms = read_rooms(made_up(tmp_path, 1920, 8), huge_pages=True)
    assert private_bytes(8 * H100_CACHE, 8, rooms) == 8 * GIB


def test_only_a_store_that_is_known_to_be_smaller_gets_a_warning():
    small, equal, absent = (Capacities(gib * GIB, 400 * GIB, 320 << 10) for gib in (4, 400, 0))
    assert "for 13,107 tokens, and the engine's own cache for 1,310,720" in small.warning()
    assert "--dram 800GiB" in small.warning()
    assert '"dram": "800GiB"' in small.warning(private=True)
    assert equal.warning() == absent.warning() == ""


def test_a_store_tells_its_size_unless_it_is_away(node, cluster):
    def size_at(address):
        return AdapterOptions({"address": address}, "a test").connection().store_bytes()

    assert size_at(node.address) == size_at(cluster.master.address) == 256 << 20
    node.kill()
    assert size_at(node.address) == 0
