"""Tests how the build adapts to a host: its limits, a broken ccache, and an old C++ library."""

import os
import runpy
import shutil
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import pytest

import kvstore

ROOT = Path(__file__).resolve().parents[2]
GIB = 1 << 30


class Command:
    """Stands in for setuptools' commands."""

    def run(self):
        self.has_run = True


@pytest.fixture
def setup_py():
    """Returns what setup.py defines. Its tools are stubs, since pip installs them apart."""
    commands = ("bdist_wheel", "build_ext", "build_py")
    stubs = {f"setuptools.command.{name}": mock.Mock(**{name: Command}) for name in commands}
    stubs |= {name: mock.Mock() for name in ("pybind11", "setuptools", "setuptools.errors")}
    stubs |= {"cmake": mock.Mock(CMAKE_BIN_DIR=""), "ninja": mock.Mock(BIN_DIR="")}
    with mock.patch.dict(sys.modules, stubs):
        return SimpleNamespace(**runpy.run_path(str(ROOT / "setup.py")))


@pytest.mark.parametrize(
    ("max_jobs", "level", "jobs"), [("", "", None), ("3", "", 3), ("", "5", 5), ("4", "2", 2)]
)
def test_the_lowest_number_of_jobs_in_the_environment_holds(
    setup_py, monkeypatch, max_jobs, level, jobs
):
    monkeypatch.setenv("MAX_JOBS", max_jobs)
    monkeypatch.setenv("CMAKE_BUILD_PARALLEL_LEVEL", level)
    assert setup_py.jobs_wanted() == jobs


@pytest.mark.parametrize("value", ["0", "-1", "many"])
def test_a_bad_number_of_jobs_is_refused_by_name(setup_py, monkeypatch, value):
    monkeypatch.setenv("MAX_JOBS", value)
    with pytest.raises(SystemExit, match="MAX_JOBS must be"):
        setup_py.jobs_wanted()


@pytest.mark.parametrize(
    ("available_gib", "files", "jobs"),
    [
        (99, {}, 16),
        (7, {}, 3),
        (1, {}, 1),
        (99, {"pod/job/cpu.max": "max 100000", "pod/job/memory.max": "max"}, 16),
        (99, {"pod/job/cpu.max": "800000 100000", "pod/cpu.max": "250000 100000"}, 3),
        (99, {"memory.max": 9 * GIB, "memory.stat": f"anon {4 * GIB}\nfile {5 * GIB}"}, 2),
        (99, {"pod/memory.max": "max", "pod/memory.high": 5 * GIB}, 2),
        (99, {"cpu,cpuacct/cpu.cfs_quota_us": -1, "cpu,cpuacct/cpu.cfs_period_us": 100}, 16),
        (99, {"cpu,cpuacct/cpu.cfs_quota_us": 200, "cpu,cpuacct/cpu.cfs_period_us": 100}, 2),
        (99, {"memory/memory.limit_in_bytes": 8 * GIB, "memory/memory.stat": "total_rss 1"}, 3),
    ],
)
def test_the_jobs_fit_the_cpu_quota_and_the_free_memory(
    setup_py, monkeypatch, tmp_path, available_gib, files, jobs
):
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: range(16))
    files = {f"sys/fs/cgroup/{name}": content for name, content in files.items()}
    files["proc/meminfo"] = f"MemFree: 1 kB\nMemAvailable: {available_gib << 20} kB"
    files["proc/self/cgroup"] = "2:memory:/job\n1:cpuacct,cpu:/job\n0::/pod/job"
    for name, content in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"{content}\n")
    assert setup_py.jobs_that_fit(tmp_path) == jobs


def test_a_wheel_begins_with_empty_staging_folders(setup_py, tmp_path):
    for name in ("lib", "bdist", "objects"):
        (tmp_path / name).mkdir()
        (tmp_path / name / "earlier").touch()
    wheel = setup_py.BuildWheel()
    wheel.skip_build, wheel.bdist_dir = False, tmp_path / "bdist"
    wheel.get_finalized_command = {"build": SimpleNamespace(build_lib=tmp_path / "lib")}.get
    wheel.run()
    assert wheel.has_run
    assert list(tmp_path.glob("*/earlier")) == [tmp_path / "objects/earlier"]


@pytest.mark.slow
@pytest.mark.parametrize("works", [True, False])
def test_ccache_is_used_only_if_it_works(tmp_path, works):
    ccache = tmp_path / "ccache"
    ccache.write_text('#!/bin/sh\nexec "$@"\n' if works else "#!/bin/sh\necho denied >&2; exit 1\n")
    ccache.chmod(0o755)
    path = os.pathsep.join([str(tmp_path), str(Path(sys.executable).parent), os.environ["PATH"]])
    command = ["cmake", "-S", ROOT, "-B", tmp_path / "build", "-G", "Ninja"]
    done = subprocess.run(command, env=os.environ | {"PATH": path}, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    rules = "".join(each.read_text() for each in (tmp_path / "build").rglob("*.ninja"))
    assert (f"= {ccache}" in rules) == works
    assert ("denied" in done.stderr) != works


@pytest.mark.parametrize(("works_without_ccache", "attempts"), [(True, 2), (False, 2), (None, 1)])
def test_a_broken_ccache_that_poses_as_the_compiler_is_turned_off(
    setup_py, monkeypatch, tmp_path, works_without_ccache, attempts
):
    """With None, this host has no ccache to blame."""

    def cmake(*_, **__):
        works = works_without_ccache and "CCACHE_DISABLE" in os.environ
        return SimpleNamespace(returncode=int(not works))

    monkeypatch.setattr(os, "environ", {})
    monkeypatch.setattr(shutil, "which", lambda _: works_without_ccache is not None)
    monkeypatch.setattr(subprocess, "run", run := mock.Mock(side_effect=cmake))
    assert setup_py.run_cmake(["cmake"], tmp_path) == bool(works_without_ccache)
    assert run.call_count == attempts


def test_an_old_cpp_library_gives_an_error_with_the_remedy(tmp_path):
    (package := tmp_path / "kvstore").mkdir()
    shutil.copy(kvstore.__file__, package)
    problem = "libstdc++.so.6: version `GLIBCXX_3.4.30' not found"
    (package / "_core.py").write_text(f"raise ImportError({problem!r})")
    command = [sys.executable, "-c", "import kvstore"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)
    assert problem in (error := done.stderr.splitlines()[-1])
    assert "conda install" in error
