"""Checks that run as root inside a QEMU guest.

They change kernel settings, so they must never run on a real host.
"""

import ctypes
import logging
import mmap
import multiprocessing
import os
import re
import resource
import signal
import subprocess
import sys
import tempfile
import time
from collections import Counter
from contextlib import closing, suppress
from pathlib import Path

from forbid import NUMBERS, forbid

import kvstore
from kvstore.cli.doctor_memory import examine_memory
from kvstore.integrations import capacity, private_node

MIB = 1 << 20
SPEC = kvstore.BlockSpec("m", block_bytes=MIB)
BLOCK = os.urandom(MIB)
PATIENCE_S = 120.0
GROUPS = Path("/sys/fs/cgroup")
V2 = (GROUPS / "cgroup.subtree_control").exists()
FORK = multiprocessing.get_context("fork")
if "kvstore_cgroups=" not in Path("/proc/cmdline").read_text():
    sys.exit("this is no guest of the tests")


def reset_host():
    """Kills the processes and resets the kernel settings that an earlier check left behind."""
    with suppress(ProcessLookupError):
        os.kill(-1, signal.SIGKILL)  # Pid -1 means every process except init and the caller.
    reserve_huge_pages(0)
    Path("/sys/kernel/mm/transparent_hugepage/shmem_enabled").write_text("never")


def reserve_huge_pages(mib):
    Path("/proc/sys/vm/nr_hugepages").write_text(str(mib // 2))
    assert int(Path("/proc/sys/vm/nr_hugepages").read_text()) == mib // 2


def enter_cgroup(settings):
    """Moves this process into a new cgroup. `settings` uses the cgroup v2 names."""
    controller = next(iter(settings)).partition(".")[0]
    folder = Path(tempfile.mkdtemp(dir=GROUPS if V2 else GROUPS / controller))
    for name, value in settings.items():
        (folder / (name if V2 else name.replace(".max", ".limit_in_bytes"))).write_text(str(value))
    (folder / "cgroup.procs").write_text("0")
    return folder


def used_bytes(group):
    return int((group / ("memory.current" if V2 else "memory.usage_in_bytes")).read_text())


def until(condition):
    deadline = time.monotonic() + PATIENCE_S
    while not condition():
        assert time.monotonic() < deadline, "waited in vain"
        time.sleep(0.05)


def round_trip(store, name="a"):
    back = bytearray(MIB)
    return store.put([name], [BLOCK]).ok and store.get([name], [back]).ok and back == BLOCK


def opened(dram_mib, **options):
    """Opens a store, checks that it works, and waits until its pool is populated."""
    store = kvstore.open(SPEC, dram=dram_mib * MIB, timeout_s=PATIENCE_S, **options)
    assert round_trip(store)
    assert store.settle(PATIENCE_S)
    assert options.get("grow") or store.usage().capacity_bytes == dram_mib * MIB
    return store


def refusal(dram_mib, **options):
    try:
        kvstore.open(SPEC, dram=dram_mib * MIB, **options)
    except kvstore.KvstoreError as error:
        print(error)
        return str(error)
    raise AssertionError("the store has opened")


def start_node(*flags, before=()):
    """Starts a node, and returns its process and address. The log goes to the stderr pipe."""
    command = [*before, sys.executable, "-m", "kvstore", "node", "--listen=127.0.0.1:0", *flags]
    node = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
    address = node.stdout.readline().strip()
    assert address, node.stderr.read()
    return node, address


def connect(address, **options):
    return kvstore.connect(
        address, SPEC, timeout_s=PATIENCE_S, match_timeout_s=PATIENCE_S, **options
    )


def finding(about):
    return next(each for each in examine_memory(None, 1) if each.about == about)


# ---- memory limits -------------------------------------------------------------------------------


def page_cache_is_free_memory():
    group = enter_cgroup({"memory.max": 300 * MIB})
    # A block device's page cache lasts only while the device is open.
    with Path("/dev/vda").open("rb", 0) as weights:
        for _ in range(350):
            weights.read(MIB)
        assert used_bytes(group) > 250 * MIB
        opened(128)


def a_limit_that_is_too_small_is_refused_with_figures():
    enter_cgroup({"memory.max": 200 * MIB})
    said = refusal(256)
    assert re.search(r"pool of 256 MiB.* 1\d\d MiB available of the 200 MiB of the cgroup", said)


def a_growing_pool_stops_below_the_limit_and_goes_on_when_it_is_raised():
    group = enter_cgroup({"memory.max": 200 * MIB})
    warnings = []
    logging.getLogger("kvstore").addFilter(lambda record: warnings.append(record.getMessage()))
    store = opened(1024, grow=True)
    for number in range(250):
        assert round_trip(store, str(number))
    assert 64 * MIB <= store.usage().capacity_bytes <= 150 * MIB
    assert [line for line in warnings if "stops growing" in line]
    (group / ("memory.max" if V2 else "memory.limit_in_bytes")).write_text(str(400 * MIB))
    until(lambda: store.usage().capacity_bytes > 200 * MIB)


def _mock_engine(root, together, growth_bytes):
    """Acts as an engine with the KV cache of four H100s, and fills its private node."""
    size = capacity.private_bytes(200 << 30, 4, capacity.read_rooms(root))
    # In this worst case, both engines size their nodes while all memory is still free.
    together.wait()
    with closing(private_node.PrivateNode(kvstore.StoreOptions(dram=size))) as node:
        store = connect(node.address)
        for number in range(size // MIB + 20):
            assert store.put([str(number)], [BLOCK]).ok
        print(f"a private node has {store.usage().capacity_bytes // MIB} of {size // MIB} MiB")
        assert store.usage().evictions > 0
        together.wait()
        grown = b"x" * growth_bytes
        together.wait()
        del grown
        assert not node.ended
        assert round_trip(store)
        assert store.usage().capacity_bytes == size > 250 * MIB


def two_engines_fill_their_private_nodes_and_then_grow():
    enter_cgroup({"memory.max": 1200 * MIB})
    # The guest is scaled down to 1 MiB for each GiB of a real host.
    capacity.PRIVATE_BYTES_MIN = 4 * MIB
    private_node._START_S = 3 * PATIENCE_S  # Starting two interpreters under emulation is slow.
    root = Path(tempfile.mkdtemp())
    take_oom_victims()
    for name in ("proc", "sys"):
        (root / name).symlink_to(f"/{name}")
    for number in range(8):
        (root / f"dev/nvidia{number}").mkdir(parents=True)
    given = [str(root), FORK.Barrier(2, timeout=3 * PATIENCE_S), 180 * MIB]
    engines = [FORK.Process(target=_mock_engine, args=given) for _ in range(2)]
    for engine in engines:
        engine.start()
    for engine in engines:
        engine.join()
    assert ([engine.exitcode for engine in engines], take_oom_victims()) == ([0, 0], [])


# ---- huge pages ----------------------------------------------------------------------------------


def huge_pages_are_used_though_little_else_is_free():
    reserve_huge_pages(1300)
    node, address = start_node("--dram=1GiB")
    assert " pages=hugetlb " in node.stderr.readline()
    store = connect(address)
    assert store.transport == "shm"
    assert round_trip(store)
    until(lambda: store.usage().capacity_bytes == 1024 * MIB)


def a_pod_without_huge_pages_takes_ordinary_ones():
    reserve_huge_pages(128)
    assert opened(32).usage().pages == "hugetlb"
    assert opened(32, huge_pages="off").usage().pages == "4 KiB"
    enter_cgroup({"hugetlb.2MB.max": 0, "hugetlb.2MB.rsvd.max": 0})
    assert opened(32).usage().pages == "4 KiB"
    assert "can have 0 MiB in huge pages" in refusal(32, huge_pages="on")


def hide_cgroups():
    """Hides the cgroup files, as in a container that cannot see its pod's limits."""
    assert ctypes.CDLL(None).unshare(0x20000) == 0  # The flag is CLONE_NEWNS.
    subprocess.run(["mount", "-t", "tmpfs", "none", GROUPS], check=True)


def a_hidden_limit_of_no_huge_pages_is_found_by_trying():
    reserve_huge_pages(128)
    # Under this limit, mapping huge pages succeeds but populating them fails.
    enter_cgroup({"hugetlb.2MB.max": 0})
    hide_cgroups()
    assert opened(32).usage().pages == "4 KiB"


def a_node_that_cannot_populate_its_pool_ends_with_an_error():
    reserve_huge_pages(128)
    enter_cgroup({"hugetlb.2MB.max": 16 * MIB})
    hide_cgroups()
    node, _ = start_node("--dram=64MiB")
    assert node.wait(PATIENCE_S) == 2
    assert re.search("only 16 MiB of its 64 MiB.*huge_pages=off", node.stderr.read())


# ---- two CPU sockets -----------------------------------------------------------------------------


def share_on_socket_1(**options):
    with opened(64, **options):
        (pool,) = re.findall("kvstore-data.*", Path("/proc/self/numa_maps").read_text())
    pages = Counter({int(node): int(count) for node, count in re.findall(r" N(\d)=(\d+)", pool)})
    print(options, pages)
    return pages[1] / pages.total()


def a_pool_is_interleaved_whatever_the_affinity():
    os.sched_setaffinity(0, {0})
    assert share_on_socket_1() == 0.5
    assert share_on_socket_1(numa="local") == 0
    assert share_on_socket_1(numa="1") == 1
    assert "NUMA nodes 0,1" in refusal(64, numa="2")
    assert "interleaved over the nodes 0,1" in finding("NUMA").found
    Path("/sys/kernel/mm/transparent_hugepage/shmem_enabled").write_text("advise")
    assert 0.4 < share_on_socket_1() < 0.6
    reserve_huge_pages(256)
    assert share_on_socket_1(huge_pages="on") == 0.5


def a_cpuset_confines_the_pool():
    enter_cgroup({"cpuset.cpus": "0-1", "cpuset.mems": "1"})
    assert share_on_socket_1() == 1
    assert "one socket" in finding("NUMA").found


def a_memory_policy_of_the_process_holds():
    os.sched_setaffinity(0, {0})
    bind, word = 2, ctypes.c_ulong
    on_1 = ctypes.byref(word(0b10))
    assert ctypes.CDLL(None).syscall(NUMBERS["set_mempolicy"], bind, on_1, word(64)) == 0
    assert share_on_socket_1() == 1


def a_pool_is_interleaved_under_vllms_binding():
    os.sched_setaffinity(0, {0})
    bind, preferred_many, word = 2, 5, ctypes.c_ulong
    on_both = ctypes.byref(word(0b11))
    for mode in (bind, preferred_many):
        assert ctypes.CDLL(None).syscall(NUMBERS["set_mempolicy"], mode, on_both, word(64)) == 0
        assert share_on_socket_1() == 0.5
        assert share_on_socket_1(numa="local") == 0


def a_seccomp_filter_costs_neither_the_interleaving_nor_the_ssd():
    os.sched_setaffinity(0, {0})
    forbid("mbind", "get_mempolicy", "set_mempolicy", "io_uring_setup")
    assert share_on_socket_1() == 0.5
    assert os.sched_getaffinity(0) == {0}
    with opened(8, ssd=tempfile.mkdtemp(), ssd_capacity="64MiB") as store:
        assert store._native.node().ssd_way().startswith("threads")
        for number in range(20):
            assert round_trip(store, str(number))
        back = bytearray(MIB)
        assert store.get(["0"], [back]).ok
        assert back == BLOCK
        assert store.usage().ssd_read_bytes > 0


# ---- users ---------------------------------------------------------------------------------------


def an_engine_that_is_not_root_shares_memory_by_its_group():
    folder = Path(tempfile.mkdtemp())
    folder.chmod(0o755)
    (token := folder / "token").write_text("secret")
    token.chmod(0o600)
    os.setgid(7400)
    _, address = start_node("--dram=16MiB", f"--socket={folder}/node.sock", f"--token-file={token}")
    # Run once as root, to import modules that an ordinary user cannot read in the guest.
    assert round_trip(connect(address, token="secret"))

    def transport_of(groups):
        os.setgroups(groups)
        os.setgid(1000)
        os.setuid(1000)
        store = connect(address, token="secret")
        assert round_trip(store, str(groups))
        assert store.transport == ("shm" if groups else "tcp"), store.transport_reason

    for groups in ([7400], []):
        (engine := FORK.Process(target=transport_of, args=[groups])).start()
        engine.join()
        assert engine.exitcode == 0


def root_without_the_capability_has_a_limit_on_locked_memory():
    resource.setrlimit(resource.RLIMIT_MEMLOCK, (8 * MIB, 8 * MIB))
    assert finding("locked memory").found == "no limit"
    opened(16, lock_memory=True).close()
    libc, sets = ctypes.CDLL(None), (ctypes.c_uint32 * 6)()
    header = (ctypes.c_uint32 * 2)(0x20080522, 0)
    assert libc.capget(header, sets) == 0
    sets[0] &= ~(1 << 14)  # Bit 14 is CAP_IPC_LOCK.
    assert libc.capset(header, sets) == 0
    assert finding("locked memory").found == "8 MiB at most"
    assert "locked memory is 8 MiB" in refusal(16, lock_memory=True)


# ---- memory pressure -----------------------------------------------------------------------------


def page_tables_kib():
    return int(re.search(r"VmPTE:\s+(\d+)", Path("/proc/self/status").read_text())[1])


def take_oom_victims():
    """Returns the pids that the OOM killer has killed since the last call, in order."""
    log = subprocess.check_output(["dmesg", "--read-clear"], text=True)
    return [int(pid) for pid in re.findall(r"Killed process (\d+)", log)]


def maps_pool():
    return "kvstore-data" in Path("/proc/self/maps").read_text()


def _client(address, copies, pipe):
    before = page_tables_kib()
    store = connect(address)
    assert store.transport == "shm"
    if copies:
        assert round_trip(store, str(os.getpid()))
        until(lambda: page_tables_kib() - before >= 1024)
    for _ in range(20):
        store.exists(["a"])
        time.sleep(0.1)
    pipe.send(page_tables_kib() - before)
    pipe.recv()
    until(lambda: not maps_pool())
    assert not store.get([str(os.getpid())], [bytearray(MIB)]).ok


def _take(num_bytes):
    Path("/proc/self/oom_score_adj").write_text("-1000")
    memory = mmap.mmap(-1, num_bytes, flags=mmap.MAP_PRIVATE)
    for at in range(0, num_bytes - MIB, MIB):
        memory[at : at + MIB] = BLOCK


def start_node_with_clients():
    """Returns a node with a 512 MiB pool, four client processes, and a pipe to each client."""
    node, address = start_node("--dram=512MiB")
    with connect(address, transport="tcp") as watcher:
        until(lambda: watcher.usage().capacity_bytes == 512 * MIB)
    clients, pipes = [], []
    for copies in (True, True, True, False):
        ours, theirs = FORK.Pipe()
        clients.append(FORK.Process(target=_client, args=[address, copies, theirs], daemon=True))
        clients[-1].start()
        theirs.close()
        pipes.append(ours)
    *of_ranks, of_matcher = [pipe.recv() for pipe in pipes]
    print(f"page tables in KiB: {of_ranks} with copies, {of_matcher} without; one mapping has 1024")
    assert max(of_ranks) < 1024 + 256
    assert of_matcher < 256
    return node, clients, pipes


def the_kernel_kills_the_node_before_its_clients():
    limit = 700 * MIB
    group = enter_cgroup({"memory.max": limit})
    node, _, _pipes = start_node_with_clients()
    Path("/proc/self/oom_score_adj").write_text("-1000")
    take_oom_victims()
    (hog := FORK.Process(target=_take, args=[limit - used_bytes(group) + 256 * MIB])).start()
    hog.join(PATIENCE_S)
    assert (hog.exitcode, node.wait(PATIENCE_S)) == (0, -signal.SIGKILL)
    # Only the first victim is certain. At a cgroup's limit, Linux 6.1 may kill again before that
    # victim's memory is freed, even if all of that memory is private.
    assert take_oom_victims()[0] == node.pid


def clients_free_the_pool_of_a_killed_node_and_go_on():
    group = enter_cgroup({"memory.max": 700 * MIB})
    node, clients, pipes = start_node_with_clients()
    # A stopped client keeps its mapping, so it is not enough for the others to unmap the pool.
    os.kill(clients[0].pid, signal.SIGSTOP)
    os.waitpid(clients[0].pid, os.WUNTRACED)
    before = used_bytes(group)
    node.kill()
    until(lambda: used_bytes(group) < before - 512 * MIB)
    os.kill(clients[0].pid, signal.SIGCONT)
    for client, pipe in zip(clients, pipes, strict=True):
        pipe.send("go on")
        client.join(PATIENCE_S)
        assert client.exitcode == 0


# ---- restarts ------------------------------------------------------------------------------------


def shared_mib():
    return int(re.search(r"Shmem:\s+(\d+)", Path("/proc/meminfo").read_text())[1]) >> 10


def systemd_keeps_the_pool_at_a_restart_and_frees_it_at_a_stop():
    shipped = Path(__file__).parents[2] / "deploy/systemd/kvstore-node.service"
    kept = "Type|Slice|Restart|RestartKillSignal|KillSignal|NotifyAccess|FileDescriptorStoreMax"
    settings = re.findall(rf"^(?:{kept})=.*", shipped.read_text(), re.MULTILINE)
    node = f"{sys.executable} -m kvstore node --dram=256MiB --no-socket --keep-pool=systemd"
    (log := Path("/run/node.log")).touch()
    lines = ["[Service]", f"ExecStart={node}", f"StandardError=append:{log}", *settings]
    for folder in ("/run/systemd/system", "/run/systemd/user"):
        Path(folder).mkdir(parents=True, exist_ok=True)
    Path("/run/systemd/user/node.service").write_text("\n".join(lines))
    os.environ.update(XDG_RUNTIME_DIR="/run", SYSTEMD_IGNORE_CHROOT="1")
    subprocess.Popen(["/lib/systemd/systemd", "--user", "--log-level=err"])
    until(Path("/run/systemd/private").exists)

    def control(verb, starts):
        subprocess.run(["systemctl", "--user", verb, "node"], check=True)
        # systemctl returns only after the node is listening.
        assert log.read_text().count("listening") == starts

    before = shared_mib()
    control("start", 1)
    store = connect("127.0.0.1:7400", wait=False)
    until(lambda: round_trip(store) and store.usage().capacity_bytes == 256 * MIB)
    control("restart", 2)
    until(lambda: store.get(["a"], [bytearray(MIB)]).ok)
    assert store.usage().kept_blocks == 1, log.read_text()
    assert shared_mib() < before + 300
    [charged] = GROUPS.glob("**/system-kvstore.slice/memory.stat")
    assert int(re.search(r"^shmem (\d+)", charged.read_text(), re.MULTILINE)[1]) >= 256 * MIB
    control("stop", 2)
    assert "reason=SIGINT" in log.read_text()
    until(lambda: shared_mib() < before + 30)


def a_kept_pool_needs_no_room_in_the_next_cgroup_nor_further_huge_pages():
    command = [sys.executable, "-m", "kvstore", "hold", "/run/hold.sock"]
    assert subprocess.Popen(command, stdout=subprocess.PIPE).stdout.readline()
    for pages, huge_mib in (("4", 0), ("hugetlb", 256)):
        reserve_huge_pages(huge_mib)
        for limit_mib in (600, 200):
            enter_cgroup({"memory.max": limit_mib * MIB})
            node, address = start_node("--dram=256MiB", "--keep-pool=/run/hold.sock")
            with connect(address) as store:
                assert store.settle(PATIENCE_S)
                assert store.usage().pages.startswith(pages)
                assert list(store.exists(["a"])) == [limit_mib == 200]
                assert round_trip(store)
            node.send_signal(signal.SIGTERM if limit_mib == 600 else signal.SIGINT)
            assert node.wait(PATIENCE_S) == 0
