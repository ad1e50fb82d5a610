"""Tests that the wheel from deploy/build_wheel.sh needs only glibc 2.28 and no compiler.

Unless KVSTORE_WHEEL names a wheel, the tests build one, which takes minutes and needs micromamba.
"""

import os
import re
import subprocess
import sys
import zipfile
from importlib.util import find_spec
from pathlib import Path

import pytest

pytestmark = pytest.mark.long

SCRIPT = Path(__file__).parents[2] / "deploy" / "build_wheel.sh"
VERSION = f"{sys.version_info.major}.{sys.version_info.minor}"

# This script triggers C++ exceptions in both torch and kvstore, and runs a store with an SSD tier.
BESIDE_TORCH = """
import sys
sys.path.append(sys.argv[1])
import {first}, {second}
assert kvstore.__file__.startswith(sys.prefix)
spec, ssd = kvstore.BlockSpec("m", block_bytes=None), sys.argv[2]
with kvstore.open(spec, dram="64MiB", ssd=ssd, ssd_capacity="16MiB") as store:
    block = torch.rand(1 << 20)
    back = torch.zeros_like(block)
    assert store.put(["a"], [block]).ok and store.get(["a"], [back]).ok and back.equal(block)
    try:
        kvstore.open(spec, dram="64MiB", ssd=ssd, ssd_capacity="16MiB")
    except kvstore.DiskUnavailable:
        print("kvstore raises")
try:
    block @ torch.rand(3)
except RuntimeError:
    print("torch raises")
"""


def output(*command: str | Path, **variables: str) -> str:
    """Runs a command with extra environment `variables` and no PYTHONPATH. Returns its stdout."""
    inherited = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}
    done = subprocess.run(command, env=inherited | variables, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.fixture(scope="module")
def wheel(tmp_path_factory: pytest.TempPathFactory) -> Path:
    if "KVSTORE_WHEEL" in os.environ:
        return Path(os.environ["KVSTORE_WHEEL"])
    folder = tmp_path_factory.mktemp("dist")
    output("bash", SCRIPT, VERSION, folder)
    [built] = folder.iterdir()
    return built


@pytest.fixture(scope="module")
def programs(wheel: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Installs the wheel in a new venv. Returns its bin folder, a PATH that has no compiler."""
    folder = tmp_path_factory.mktemp("venv")
    output(sys.executable, "-m", "venv", folder)
    output("pip", "install", "--only-binary=:all:", wheel, PATH=str(folder / "bin"))
    return folder / "bin"


def test_the_extension_needs_only_an_old_libc_and_exports_only_its_entry(
    wheel: Path, tmp_path: Path
) -> None:
    assert wheel.name.endswith(f"-manylinux_2_28_{os.uname().machine}.whl")
    with zipfile.ZipFile(wheel) as archive:
        [name] = [name for name in archive.namelist() if name.endswith(".so")]
        extension = archive.extract(name, tmp_path)
    dynamic = output("readelf", "-d", extension)
    assert "libstdc++" not in dynamic
    assert re.findall(r"path: \[(.*)\]", dynamic) == ["$ORIGIN/../llm_kvstore.libs"]
    needed = output("nm", "-D", "--undefined-only", extension)
    assert max(map(int, re.findall(r"@GLIBC_2\.(\d+)", needed))) <= 28
    # A symbol without a version could be one that only a newer libc has.
    assert re.findall(r" U (?!_?Py)(\w+)$", needed, re.MULTILINE) == []
    assert output("nm", "-D", "--defined-only", "-j", extension).split() == ["PyInit__core"]


def test_the_demo_runs_without_a_compiler_and_the_ssd_tier_has_io_uring(programs: Path) -> None:
    assert re.search(r"bytes wrong\W+0\b", output("kvstore", "demo", PATH=str(programs)))
    assert re.search(r"SSD tier\s+io_uring", output("kvstore", "doctor", PATH=str(programs)))


@pytest.mark.parametrize(("first", "second"), [("torch", "kvstore"), ("kvstore", "torch")])
def test_it_works_beside_torch(programs: Path, first: str, second: str, tmp_path: Path) -> None:
    torch = find_spec("torch")
    assert torch is not None, "pip install torch"
    packages = Path(str(torch.origin)).parents[1]
    script = BESIDE_TORCH.format(first=first, second=second)
    said = output(programs / "python", "-c", script, packages, tmp_path / "ssd")
    assert said.splitlines() == ["kvstore raises", "torch raises"]


@pytest.mark.parametrize("words", [["three"], ["3.12", "dist", "more"]])
def test_bad_arguments_are_refused_before_anything_is_fetched(words: list[str]) -> None:
    done = subprocess.run(["bash", SCRIPT, *words], capture_output=True, text=True)
    assert (done.returncode, "usage:" in done.stderr) == (2, True)
