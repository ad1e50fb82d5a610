"""Tests CPU and memory limits, huge pages and NUMA, using fake /proc and /sys files.

tests/hosts checks the actual page placement on a real kernel.
"""

import functools
import os
import resource
import subprocess
import sys
from pathlib import Path

import pytest
from nodes import NodeProcess, open_files, until

import kvstore
from kvstore import _core
from kvstore.cli.doctor_memory import examine_memory

MIB, GIB = 1 << 20, 1 << 30
SPEC = kvstore.BlockSpec("m", block_bytes=MIB)
NODES = "sys/devices/system/node"
HUGE = "hugepages/hugepages-2048kB"
SUPPORT = Path(__file__).parents[1] / "support"


class MadeUpHost:
    def __init__(self, root):
        self.root = root
        self.write({"proc/meminfo": f"MemTotal: {8 << 20} kB\nMemAvailable: {6 << 20} kB"})

    def write(self, files):
        for name, text in files.items():
            (self.root / name).parent.mkdir(parents=True, exist_ok=True)
            (self.root / "new").write_text(f"{text}\n")
            # Replace the file atomically, because a pool may be reading it.
            (self.root / "new").replace(self.root / name)

    def limit(self, version, limit, used, cache=0, group="/pod/engine", at="/pod"):
        """Fakes a memory limit on the cgroup `at`, for a process in the cgroup `group`."""
        names = ("max", "current") if version == 2 else ("limit_in_bytes", "usage_in_bytes")
        folder, total = (
            (f"sys/fs/cgroup{at}", "") if version == 2 else (f"sys/fs/cgroup/memory{at}", "total_")
        )
        lists = {"shmem": used, "inactive_file": cache // 2, "active_file": cache // 2}
        stat = "\n".join(f"{total}{name} {size}" for name, size in lists.items())
        self.write(
            {
                "proc/self/cgroup": f"0::{group}" if version == 2 else f"5:cpu:/\n4:memory:{group}",
                f"{folder}/memory.stat": stat,
                f"{folder}/memory.{names[0]}": limit,
                f"{folder}/memory.{names[1]}": used,
            }
        )

    def reserve_huge_pages(self, free, promised=0):
        folder = f"sys/kernel/mm/{HUGE}"
        self.write({f"{folder}/free_hugepages": free, f"{folder}/resv_hugepages": promised})

    def facts(self):
        return _core.host_memory(str(self.root))

    def findings(self, dram_bytes=None, ranks=1):
        return {each.about: each for each in examine_memory(dram_bytes, ranks, str(self.root))}


@pytest.fixture
def host(tmp_path, monkeypatch):
    monkeypatch.setattr(_core, "Node", functools.partial(_core.Node, host_root=str(tmp_path)))
    return MadeUpHost(tmp_path)


def fill(store, count):
    return all(store.put([str(n)], [bytes(MIB)], timeout=10).ok for n in range(count))


@pytest.mark.parametrize("version", [1, 2])
@pytest.mark.parametrize("at", ["/pod/engine", "/pod", ""])
def test_the_page_cache_of_a_full_container_is_free(host, version, at):
    host.limit(version, 600 * MIB, used=600 * MIB, cache=500 * MIB, at=at)
    with kvstore.open(SPEC, dram="16MiB") as store:
        assert fill(store, 1)
    owner = f"the cgroup {at}" if at else "the container"
    with pytest.raises(kvstore.NotEnoughMemory) as refused:
        kvstore.open(SPEC, dram="512MiB")
    assert f"512 MiB and 65 MiB beside it: 500 MiB available of the 600 MiB of {owner};" in str(
        refused.value
    )


def test_a_throttle_is_a_limit(host):
    host.limit(2, "max", used=100 * MIB)
    assert host.facts()["available"] == 6 * GIB
    host.write({"sys/fs/cgroup/pod/memory.high": 300 * MIB})
    assert host.facts()["available"] == 200 * MIB


def test_a_growing_pool_starts_without_room_warns_once_and_grows_later(host, caplog):
    host.limit(2, 600 * MIB, used=590 * MIB)
    with kvstore.open(SPEC, dram="16MiB", grow=True) as store:
        assert fill(store, 6)  # The pool evicts instead of waiting for memory.
        assert store.usage().capacity_bytes == 2 * MIB
        host.limit(2, 600 * MIB, used=100 * MIB)
        until(lambda: store.usage().capacity_bytes == 16 * MIB)
    (warning,) = [line for line in caplog.messages if "stops growing" in line]
    assert "at 2 MiB of 16 MiB while memory is short: 10 MiB available" in warning


def test_a_small_growing_pool_needs_little_room_under_a_large_limit(host):
    host.limit(2, 64 * GIB, used=63 * GIB)
    with kvstore.open(SPEC, dram="16MiB", grow=True) as store:
        assert store.settle()
        assert store.usage().capacity_bytes == 16 * MIB


def test_a_growing_pool_is_no_larger_than_its_host(host, caplog):
    host.write({"proc/meminfo": f"MemTotal: {256 << 10} kB\nMemAvailable: {200 << 10} kB"})
    with kvstore.open(SPEC, dram="900TiB", grow=True) as store:
        assert fill(store, 1)
        assert store.usage().pool_bytes == 256 * MIB
    assert any("cannot grow beyond the host's 256 MiB" in line for line in caplog.messages)


NODE_THAT_LOSES_ITS_MEMORY = """
import functools, os, pathlib, sys
from kvstore import _core
from kvstore.cli.main import app

def answer():  # The check at the start finds room, and the next one finds none.
    for mib in (4000, 1):
        with meminfo.open("w") as pipe:
            meminfo.unlink()
            os.mkfifo(meminfo)
            pipe.write(f"MemTotal: 8000000 kB\\nMemAvailable: {mib << 10} kB\\n")

meminfo = pathlib.Path(sys.argv[1], "proc/meminfo")
meminfo.unlink()
os.mkfifo(meminfo)
if os.fork() == 0:
    answer()
    os._exit(0)
_core.Node = functools.partial(_core.Node, host_root=sys.argv[1])
app(["node", "--dram=64MiB", "--listen=127.0.0.1:0", "--no-socket"])
"""


def test_a_node_that_cannot_populate_its_pool_ends_with_an_error(host):
    command = [sys.executable, "-c", NODE_THAT_LOSES_ITS_MEMORY, host.root]
    node = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert node.returncode == 2, node.stderr
    assert ' pages="4 KiB" numa=local ' in node.stderr.splitlines()[0]
    assert "the pool has only 2 MiB of its 64 MiB: memory has run short" in node.stderr


@pytest.mark.parametrize(
    ("group", "limit"),
    [
        ("0::/pod", "pod/hugetlb.2MB.max"),
        ("0::/pod", "pod/hugetlb.2MB.rsvd.max"),
        ("3:hugetlb:/pod", "hugetlb/pod/hugetlb.2MB.limit_in_bytes"),
    ],
)
def test_a_pod_without_huge_pages_takes_ordinary_ones(host, group, limit):
    host.reserve_huge_pages(free=100, promised=20)
    assert host.facts()["huge_bytes"] == 160 * MIB
    host.write({"proc/self/cgroup": group, f"sys/fs/cgroup/{limit}": 0})
    with kvstore.open(SPEC, dram="8MiB") as store:
        assert store.usage().pages == "4 KiB"
    with pytest.raises(kvstore.NotEnoughMemory, match="can have 0 MiB in huge pages"):
        kvstore.open(SPEC, dram="8MiB", huge_pages="on")


def test_huge_pages_that_the_kernel_does_not_give_cost_no_start(host):
    host.reserve_huge_pages(free=4)
    with kvstore.open(SPEC, dram="8MiB") as store:
        assert fill(store, 8)


def test_only_the_sockets_of_the_cpuset_count(host):
    host.reserve_huge_pages(free=30)
    host.write({f"{NODES}/node{n}/{HUGE}/free_hugepages": 10 for n in (0, 1, 3)})
    host.write({f"{NODES}/has_memory": "0-1,3-4", f"{NODES}/has_cpu": "0-3"})
    # NUMA node 4 has no CPUs, so it may be a GPU's memory.
    assert host.facts()["sockets"] == [0, 1, 3]
    assert "over the nodes 0,1,3" in host.findings()["NUMA"].found
    host.write({"proc/self/status": "Mems_allowed:\t0c\nMems_allowed_list:\t2-3"})
    assert (host.facts()["sockets"], host.facts()["huge_bytes"]) == ([3], 20 * MIB)
    with pytest.raises(kvstore.InvalidArgument, match="may use the NUMA nodes 3"):
        kvstore.open(SPEC, dram="8MiB", numa="0,3")


@pytest.mark.parametrize(("numa", "placed"), [("auto", "interleave:0,1"), ("local", "local")])
def test_a_pool_is_interleaved_over_two_sockets(host, numa, placed):
    host.write({f"{NODES}/has_memory": "0-1", f"{NODES}/has_cpu": "0-1"})
    with kvstore.open(SPEC, dram="8MiB", numa=numa) as store:
        assert store._native.node().numa().split()[0] == placed
        assert fill(store, 8)


@pytest.mark.parametrize(
    "options",
    [{"huge_pages": True}, {"numa": 0}, {"numa": ""}, {"numa": "1-0"}, {"numa": "9" * 30}],
)
def test_wrong_options_are_named(options):
    with pytest.raises(kvstore.InvalidArgument, match=f"{next(iter(options))}="):
        kvstore.open(SPEC, dram="8MiB", **options)


@pytest.mark.parametrize(
    ("capabilities", "users", "limited"),
    [
        ("4000", "0 0 4294967295", False),
        ("a80425fb", "0 0 4294967295", True),
        ("4000", "0 1000 1", True),
    ],
)
def test_locked_memory_is_judged_by_the_capability(host, capabilities, users, limited):
    host.write({"proc/self/status": f"CapEff:\t{capabilities}", "proc/self/uid_map": users})
    before = resource.getrlimit(resource.RLIMIT_MEMLOCK)
    resource.setrlimit(resource.RLIMIT_MEMLOCK, (4096, before[1]))
    try:
        finding = host.findings()["locked memory"]
    finally:
        resource.setrlimit(resource.RLIMIT_MEMLOCK, before)
    assert finding.found == ("4 KiB at most" if limited else "no limit")


def test_doctor_counts_page_tables_and_the_drivers_share(host):
    sizing = host.findings(512 * GIB, ranks=8)["sizing"]
    assert "costs 41 GiB of kernel memory: 1 GiB of page tables" in sizing.found
    assert (sizing.state, "needs 554 GiB, and 6 GiB are" in sizing.advice) == ("broken", True)
    assert "1.3 GiB of bookkeeping, and 432 MiB for each TiB of SSD" in sizing.found
    host.reserve_huge_pages(free=4 * 512)
    # The estimate is for a 100 GiB pool.
    assert "200 MiB of page tables" in host.findings()["sizing"].found
    assert host.findings(6 * GIB - 32 * MIB, ranks=0)["sizing"].state == "broken"
    assert "8 KiB of page tables" in host.findings(2 * GIB)["sizing"].found


V1_CPU = "sys/fs/cgroup/cpu,cpuacct/pod/cpu.cfs_"


@pytest.mark.parametrize(
    ("files", "cpus"),
    [
        ({}, 48),
        ({"sys/devices/system/cpu/online": "0-15"}, 16),
        ({"sys/fs/cgroup/pod/cpu.max": "max 100000"}, 48),
        ({"sys/fs/cgroup/pod/cpu.max": "650000 100000"}, 7),
        ({"sys/fs/cgroup/pod/node/cpu.max": "10000 100000"}, 1),
        ({"sys/fs/cgroup/cpu.max": "9900000 100000"}, 48),
        ({"sys/fs/cgroup/cpu.max": "100000 0"}, 48),
        ({f"{V1_CPU}quota_us": -1, f"{V1_CPU}period_us": 50000}, 48),
        ({f"{V1_CPU}quota_us": 600000, f"{V1_CPU}period_us": 50000}, 12),
    ],
)
def test_the_usable_cpus_follow_affinity_and_quota(host, files, cpus):
    groups = "3:cpu,cpuacct:/pod/node\n0::/pod/node"
    host.write({"proc/self/status": "Cpus_allowed_list:\t0-31,64-79", "proc/self/cgroup": groups})
    host.write(files)
    assert _core.usable_cpus(str(host.root)) == cpus


@pytest.mark.parametrize(
    ("cpus", "disks", "threads"),
    [(1, 0, (1, 16)), (6, 8, (4, 16)), (32, 0, (16, 16)), (32, 16, (16, 64)), (224, 4, (64, 32))],
)
def test_a_servers_threads_follow_its_cpus_and_disks(cpus, disks, threads):
    assert _core.default_threads(cpus, disks) == threads


def test_a_node_has_fewer_threads_on_fewer_cpus(tmp_path):
    def loops(some):
        with NodeProcess(tmp_path, host=["taskset", "-c", ",".join(map(str, some))]) as node:
            links = list(open_files(node.pid).values())
        return links.count("anon_inode:[eventpoll]")

    cpus = sorted(os.sched_getaffinity(0))
    for some in (cpus[:1], cpus[:2]):
        assert loops(some) == min(len(some), _core.usable_cpus(""))


@pytest.mark.long
@pytest.mark.parametrize(("cpus", "threads"), [("0-1", 1), ("0-63", 3)])
def test_a_large_pool_is_populated_by_several_threads(host, cpus, threads):
    host.write({"proc/self/status": f"Cpus_allowed_list:\t{cpus}"})
    with kvstore.open(SPEC, dram=3 * GIB + 2 * MIB) as store:
        during = set(os.listdir("/proc/self/task"))
        assert store.settle(120)
        assert store.usage().capacity_bytes == 3 * GIB + 2 * MIB
        until(lambda: len(during - set(os.listdir("/proc/self/task"))) == threads)


UNDER_SECCOMP = """
import functools, sys, kvstore
sys.path.append(sys.argv[1])
from forbid import forbid
forbid(*sys.argv[3:])
kvstore._core.Node = functools.partial(kvstore._core.Node, host_root=sys.argv[2])
spec, ssd = kvstore.BlockSpec("m", block_bytes=1 << 20), sys.argv[2] + "/ssd"
with kvstore.open(spec, dram="4MiB", ssd=ssd, ssd_capacity="64MiB", timeout_s=20) as store:
    assert all(store.put([str(n)], [bytes([n]) * (1 << 20)]).ok for n in range(1, 12))
    assert store.get(["1"], [back := bytearray(1 << 20)]).ok and set(back) == {1}
    print(store._native.node().ssd_way(), store._native.node().numa())
"""


def under_seccomp(host, *calls):
    command = [sys.executable, "-c", UNDER_SECCOMP, SUPPORT, host.root, *calls]
    return subprocess.check_output(command, stderr=subprocess.STDOUT, text=True, timeout=60)


@pytest.mark.parametrize("call", ["io_uring_setup", "io_uring_enter"])
def test_a_ring_that_cannot_read_gives_way_to_threads(host, call):
    assert under_seccomp(host, call).startswith("threads")


def test_without_mbind_the_pool_is_touched_from_each_socket_that_allows_it(host):
    host.write({f"{NODES}/has_memory": "0-1", f"{NODES}/has_cpu": "0-1"})
    host.write({f"{NODES}/node0/cpulist": "0-1023", f"{NODES}/node1/cpulist": "60000"})
    said = under_seccomp(host, "mbind", "get_mempolicy")
    assert "interleave:0,1 by first touch" in said
    assert said.count("not evenly interleaved over the NUMA nodes 0,1") == 1


@pytest.mark.parametrize(
    ("quota", "gpus", "threads"), [("max", 8, 8), (96, 8, 8), (32, 8, 3), (8, 8, 1), (4, 1, 3)]
)
def test_the_ranks_checking_threads_share_the_cpu_quota(host, quota, gpus, threads):
    host.write({"proc/self/status": "Cpus_allowed_list: 0-111", "proc/self/cgroup": "0::/"})
    host.write({"sys/fs/cgroup/cpu.max": f"{quota} 1"})
    assert _core.checking_threads(gpus, str(host.root)) == threads
