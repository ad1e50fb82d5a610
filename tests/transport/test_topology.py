"""Tests which NICs count as near a GPU or a CPU socket, using a fake sysfs."""

import pytest

from kvstore import _core
from kvstore.cli.doctor_paths import nearest_nics


def gpu(number):
    return f"0000:{0x1B + 0x10 * number:02x}:00.0"


def link(path, target):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.symlink_to(target)


@pytest.fixture
def root(tmp_path):
    """Builds a sysfs of 2 sockets x 2 PCIe switches x 2 sub-switches, each with a GPU and a NIC."""
    for number in range(8):
        bus = f"sys/devices/pci0000:{number // 2:02x}/0000:{number // 2:02x}:01.0"
        switch = tmp_path / bus / "0000:a0:00.0" / f"0000:a1:0{number % 2}.0" / "0000:a2:00.0"
        card, nic = switch / "0000:a3:00.0" / gpu(number), switch / "0000:a3:01.0/0000:a4:00.0"
        for device in (card, nic):
            device.mkdir(parents=True)
            (device / "numa_node").write_text(f"{number // 4}\n")
        link(tmp_path / "sys/bus/pci/devices" / gpu(number), card)
        link(tmp_path / f"sys/class/net/eth{number}/device", nic)
    (tmp_path / "sys/class/net/lo").mkdir()
    nodes = tmp_path / "sys/devices/system/node"
    for socket in range(2):
        (nodes / f"node{socket}").mkdir(parents=True)
        (nodes / f"node{socket}/cpulist").write_text(f"{8 * socket}-{8 * socket + 7}\n")
    for name in ("online", "has_cpu", "has_memory"):
        (nodes / name).write_text("0-1\n")
    bind(tmp_path, "0-15")
    return tmp_path


def bind(root, cpus):
    (root / "proc/self").mkdir(parents=True, exist_ok=True)
    (root / "proc/self/status").write_text(f"Cpus_allowed_list:\t{cpus}\nMems_allowed_list:\t0-1\n")


def nics(*numbers):
    return [f"eth{number}" for number in numbers]


def test_each_of_eight_ranks_prefers_the_nic_on_its_own_switch(root):
    for number in range(8):
        own, beside, socket, far = _core.nics_near(gpu(number), str(root))
        assert (own, beside) == (("switch", nics(number)), ("switch", nics(number ^ 1)))
        assert socket == ("socket", nics(*sorted((number ^ 2, number ^ 3))))
        assert (far[0], len(far[1])) == ("", 4)


def test_without_a_gpu_the_socket_counts_if_the_process_is_bound_to_one(root):
    assert _core.nics_near("", str(root)) == [("", nics(*range(8)))]
    bind(root, "9-11")
    assert _core.nics_near("", str(root)) == [("socket", nics(4, 5, 6, 7)), ("", nics(0, 1, 2, 3))]


def test_doctor_has_a_row_for_each_gpu(root):
    rows = list(nearest_nics([gpu(number) for number in range(8)], str(root)))
    assert rows[5].about == "NICs of GPU 5"
    assert rows[5].found.startswith("eth5 on its PCIe switch; then eth4 ")
    (unknown,) = nearest_nics([gpu(0)], str(root / "proc"))
    assert "no physical NIC" in unknown.found


def cloud_host(root, bus_of):
    """Builds a sysfs with four GPUs and four NICs on one socket, and no visible PCIe switches."""
    for number in range(4):
        card = root / "sys/devices" / bus_of(number, "gpu") / gpu(number)
        nic = root / "sys/devices" / bus_of(number, "nic") / f"010{number}:00:00.0"
        for device in (card, nic):
            device.mkdir(parents=True)
            (device / "numa_node").write_text("0\n")
        link(root / "sys/bus/pci/devices" / gpu(number), card)
        link(root / f"sys/class/net/eth{number}/device", nic)
    return str(root)


def test_a_common_root_bus_is_nearer_than_the_socket(tmp_path):
    root = cloud_host(tmp_path, lambda number, _: f"pci0000:{number // 2}0")
    assert _core.nics_near(gpu(2), root) == [("bus", nics(2, 3)), ("socket", nics(0, 1))]


def test_the_topology_file_of_nccl_tells_the_switches(tmp_path, monkeypatch):
    root = cloud_host(tmp_path, lambda number, kind: f"{kind}{number}/pci000{number}:00")
    assert _core.nics_near(gpu(1), root) == [("socket", nics(0, 1, 2, 3))]
    switches = [
        f"""<pci busid="ffff:ff:0{number}.0" class="0x060400"> <!-- a <made-up> switch -->
              <pci busid="{gpu(number)}"><gpu dev="{number}"/></pci>
              <pci busid="010{number}:00:00.0"/>
            </pci>"""
        for number in range(4)
    ]
    sockets = [f'<cpu numaid="{n}">{switches[2 * n]}{switches[2 * n + 1]}</cpu>' for n in (0, 1)]
    (file := tmp_path / "topo.xml").write_text(
        f'<?xml version="1.0"?>\n<system version="1">{"".join(sockets)}</system>'
    )
    monkeypatch.setenv("NCCL_TOPO_FILE", str(file))
    expected = [("switch", nics(1)), ("socket", nics(0)), ("", nics(2, 3))]
    assert _core.nics_near(gpu(1), root) == expected
    file.write_text("</a><pci <")
    assert _core.nics_near(gpu(1), root) == [("socket", nics(0, 1, 2, 3))]
