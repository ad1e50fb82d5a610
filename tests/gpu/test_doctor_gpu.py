"""Tests `kvstore doctor --gpu` and bench/gpu.py on the fake driver, whose speeds mean nothing."""

import ctypes
import json
import os
import subprocess
import sys
import threading
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import pytest
from nodes import until

from kvstore import _core
from kvstore.cli.doctor_gpu import at_most, beside_plain, examine_gpus
from kvstore.cli.doctor_links import examine_links
from kvstore.qualify import neighbours, processes
from kvstore.qualify.rank import Rank

MIB = 1 << 20
BENCH = Path(__file__).parents[2] / "bench/gpu.py"


@pytest.fixture(autouse=True)
def children_have_the_fake(driver, tmp_path, monkeypatch):
    """Gives subprocesses the fake driver, and a fake torch, as real torch needs a complete
    driver.
    """
    monkeypatch.setenv("LD_LIBRARY_PATH", str(Path(driver._name).parent))
    (tmp_path / "torch.py").write_text("class cuda:\n    is_available = bool\n")
    monkeypatch.chdir(tmp_path)


def run(*words, **variables):
    command, environment = [sys.executable, *words], os.environ | variables
    return subprocess.run(command, env=environment, capture_output=True, text=True, timeout=200)


@pytest.mark.slow
def test_two_sound_gpus_get_a_report_without_secrets_and_the_benchmark_writes_it(tmp_path):
    (page := tmp_path / "page.md").write_text("The manual.\n")
    (tmp_path / "hush").write_text("hush")
    secrets = {"KVSTORE_TOKEN_FILE": str(tmp_path / "hush"), "HF_TOKEN": "hush"}
    done = run(BENCH, "--page", page, "--dram=32MiB", FAKE_CUDA_GPUS="2", **secrets)
    report = (tmp_path / "kvstore-gpu-report.json").read_text()
    assert done.returncode == 0, done.stderr + report
    assert "speeds: all GPUs" in done.stderr
    assert "hush" not in report
    found = {each["about"]: each for each in json.loads(report)["findings"]}
    for about in ("bytes behind queued kernels", "bytes after a node's restart", "bytes by tcp"):
        assert f"| {about} | ok |" in page.read_text()
    for about in (
        *("load attention, all GPUs", "save latents, one GPU, no checksums"),
        *("load latents, pool not pinned", "load attention, CPU's check off"),
    ):
        assert len(found[about]["values"]) == len(found[about]["targets"]) == 2
    assert "has pinned 32 MiB" in found["pinning a node's pool"]["found"]
    assert "not measured" in found["torch beside transfers"]["found"]
    assert all(each["advice"] for each in found.values() if each["state"] != "ok")

    written = page.read_text()
    assert written.startswith("The manual.\n")
    assert run(BENCH, "--page", page, "--dram=16MiB", FAKE_CUDA_PLANT="full").returncode == 1
    assert page.read_text() == written


@pytest.mark.slow
@pytest.mark.parametrize("name", ["notes.md", "notes", "report.json"])
def test_the_benchmark_takes_its_released_flags_and_overwrites_no_page(tmp_path, name):
    """`--report` named a page in release 0.4.0, and the doctor's JSON in 0.5.0."""
    is_page = name != "report.json"
    before = "{% raw %}My notes.\n" if is_page else "{}"
    (file := tmp_path / name).write_text(before)
    flags = ("--mib=64", "--ucx", "--optimize=-O2", "--dram=16MiB", "--report", file)
    done = run(BENCH, *flags, FAKE_CUDA_PLANT="full")
    assert (done.returncode, done.stderr.count("has no effect")) == (1, 3), done.stderr
    assert (f"{file} is as it was" in done.stderr) == is_page
    assert file.read_text() == before if is_page else "findings" in file.read_text()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("flags", "words"),
    [
        (["--gpu", "--dram=4MiB"], "needs a pool of 16 MiB"),
        (["--gpu", "--report=absent/report.json"], "cannot write"),
        (["--report=report.json"], "needs --gpu"),
    ],
)
def test_bad_flags_are_refused_before_the_first_step(flags, words):
    done = run("-m", "kvstore", "doctor", *flags)
    assert done.returncode == 2
    assert words in done.stderr


@pytest.mark.slow
@pytest.mark.parametrize(
    ("fault", "about", "words"),
    [
        ("wrong stride", "self-test: kernel", "kernel has changed the bytes"),
        ("no copies", "self-test: kernel", "kernel has changed the bytes"),
        ("old driver", "self-test: kernel", "too new for this driver"),
        ("short batches", "self-test: batches", "batched DMA copy has changed the bytes"),
        ("full", "GPU memory", "out of memory"),
        ("pins fail", "pinning a page", "cuMemHostRegister"),
        ("slow pins", "time to pin 1.2 GiB", "target: at most 1.0"),
        ("pins wait", "pinning a page", "hangs"),
        ("copies wait", "a plain copy", "hangs"),
        ("engine waits", "a kernel of the driver", "hangs"),
    ],
)
def test_each_planted_fault_is_the_first_thing_named(monkeypatch, fault, about, words):
    def progress(step):
        if (step, words) == (about, "hangs"):
            monkeypatch.setattr(processes, "STEP_S", 0.5)

    monkeypatch.setenv("FAKE_CUDA_PLANT", fault)
    monkeypatch.setattr("kvstore.cli.doctor_gpu._RANK_BYTES_MAX", 8 * MIB)
    roomy = _core.host_memory() | {"available": 8 << 30}
    monkeypatch.setattr(_core, "host_memory", lambda: roomy)
    # A 1216 MiB pool takes 38 page-locking calls of 30 ms each.
    mib = 1216 if fault == "slow pins" else 16
    with closing(examine_gpus(mib * MIB, progress)) as findings:
        first = next(each for each in findings if each.state != "ok")
    assert first.about == about
    assert words in first.found
    assert first.advice
    assert first.values[0] >= 1.14 if fault == "slow pins" else first.state == "broken"


@pytest.mark.long
def test_a_fault_that_the_self_test_has_missed_shows_in_the_bytes(gpu, tmp_path):
    # Wait until the pools of earlier tests have been released in the background.
    until(lambda: _core.pin_totals() == (0, 0, 0))
    rank = Rank(0)
    rank.open(40 * MIB, {})
    gpu.fake_limit_memory(1 << 30, 16)
    try:
        with processes.populated_node(tmp_path, "--dram=64MiB") as address:
            rank.self_test()
            assert 0 < rank.connect(address, "shm")["gpu_bytes"] <= 4 * MIB
            gpu.fake_plant(b"short batches")
            assert rank.wrong_layouts() == ["latents"]
            assert gpu.fake_largest_batch() == 512
    finally:
        rank.disconnect()
        gpu.fake_limit_memory(32 << 30, 512)
        gpu.cuCtxPopCurrent_v2(ctypes.byref(ctypes.c_void_p()))


@pytest.mark.long
def test_each_socket_is_measured(monkeypatch):
    host = _core.host_memory()
    monkeypatch.setattr(_core, "host_memory", lambda: host | {"sockets": host["sockets"][:1] * 2})
    abouts = [each.about for each in examine_gpus(16 * MIB, print)]
    assert abouts.count(f"load attention, socket {host['sockets'][0]}") == 2


def test_a_figure_is_judged_by_its_worst_gpu():
    slow = beside_plain("load", [24.0, 40.0], [25.0, 50.0], "Mend it.")
    assert (slow.state, slow.advice) == ("note", "Mend it.")
    assert slow.found.startswith("40.0 GB/s on GPU 1; target: at least 45.0")
    assert beside_plain("load", [24.0, 46.0], [25.0, 50.0], "Mend it.").state == "ok"
    assert [at_most("time", [1, s], 5, "s", "Mend it.").state for s in (5, 6)] == ["ok", "note"]


def test_a_mock_of_torch_is_timed_alone_and_beside_transfers(monkeypatch):
    torch, transferred = mock.MagicMock(__spec__=mock.Mock()), threading.Event()
    monkeypatch.setitem(sys.modules, "torch", torch)

    def clock():
        while True:
            transferred.clear()
            yield from (0, 9, 0, 4)
            assert transferred.wait(60)
            yield from (0, 5)

    monkeypatch.setattr(neighbours, "time", SimpleNamespace(perf_counter=clock().__next__))
    found = neighbours.slowdowns(1, 2, "meeting", transferred.set)
    assert found == {"a cuBLAS product": 25, "a CUDA graph": 25, "an all-reduce": 25}
    assert torch.distributed.all_reduce.call_count == torch.cuda.CUDAGraph().replay.call_count > 0


@pytest.mark.parametrize(("field", "found"), [(1, "off"), (4, "on; target: off")])
def test_the_protected_pcie_mode_counts_as_confidential(tmp_path, monkeypatch, field, found):
    nvml = SimpleNamespace(nvmlInit_v2=int, nvmlSystemGetConfComputeState=lambda _: 0)
    nvml.nvmlSystemGetConfComputeSettings = lambda settings: settings.__setitem__(field, 1)
    monkeypatch.setattr(ctypes, "CDLL", lambda _: nvml)
    findings = {each.about: each.found for each in examine_links([], str(tmp_path))}
    assert findings["confidential computing"] == found


def test_narrow_links_shared_uplinks_an_iommu_and_encryption_are_named(tmp_path, monkeypatch):
    bus_ids = [f"0000:1{number}:00.0" for number in range(3)]
    (links := tmp_path / "sys/bus/pci/devices").mkdir(parents=True)
    for bus_id, port, width in zip(bus_ids, (1, 2, 2), (16, 8, 16), strict=True):
        device = tmp_path / f"sys/devices/pci0000:00/0000:00:0{port}.0" / bus_id
        (device / "iommu_group").mkdir(parents=True)
        (links / bus_id).symlink_to(device)
        files = {"current_link_width": width, "max_link_width": 16, "iommu_group/type": "DMA-FQ"}
        files |= dict.fromkeys(["current_link_speed", "max_link_speed"], "32.0 GT/s PCIe")
        for name, text in files.items():
            (device / name).write_text(f"{text}\n")
    nvml = SimpleNamespace(nvmlInit_v2=int)
    nvml.nvmlSystemGetConfComputeState = lambda state: state.__setitem__(1, 1)
    monkeypatch.setattr(ctypes, "CDLL", lambda _: nvml)
    *found, cpus = examine_links(bus_ids, str(tmp_path))
    assert cpus.about == "CPUs"
    assert {each.about: each.found for each in found if each.state != "ok"} == {
        "GPU 1's link": "PCIe 5 x8; target: PCIe 5 x16",
        "uplinks": "one root port serves GPUs 1 and 2",
        "IOMMU": "DMA-FQ; target: off or identity",
        "confidential computing": "on; target: off",
    }
