"""Builds the extension `kvstore._core` by CMakeLists.txt; all else is declared in pyproject.toml.

KVSTORE_SANITIZE=address|undefined|thread (a comma joins them) and KVSTORE_DEBUG=1 change how;
CXX, CFLAGS and LDFLAGS mean what they always do. CONTRIBUTING.md shows each in use.
MAX_JOBS or CMAKE_BUILD_PARALLEL_LEVEL sets the number of compilers that run at once.
"""

import math
import os
import re
import shutil
import subprocess
import sys
import sysconfig
from collections.abc import Iterator
from pathlib import Path

import cmake
import ninja
import pybind11
from setuptools import Extension, setup
from setuptools.command.bdist_wheel import bdist_wheel
from setuptools.command.build_ext import build_ext
from setuptools.command.build_py import build_py
from setuptools.errors import CompileError, PlatformError

CMAKE, NINJA = Path(cmake.CMAKE_BIN_DIR, "cmake"), Path(ninja.BIN_DIR, "ninja")
SANITIZERS = {"address", "undefined", "thread"}
JOB_BYTES = 2 << 30  # With GCC 12 the largest unit needs 2.5 GB, and all three need 4 GB.
NO_COMPILER = """

kvstore is built from C++ and found no usable compiler. It needs
  - GCC 11, Clang 16 or newer (C++20), and
  - Python's headers (Python.h) for this interpreter, {python}.
Debian, Ubuntu:  apt-get install g++ python3-dev
Fedora, RHEL:    dnf install gcc-c++ python3-devel
conda:           conda install cxx-compiler
Another compiler than the default is chosen by CXX=... in the environment.
CMake's own words are above.
"""


def generate_messages():
    """proto/kvstore.proto -> kvstore/master/kvstore_pb2.py and its companions."""
    from grpc_tools import protoc

    # By this name the generated modules import one another as what they are: kvstore.master's.
    name = "kvstore/master/kvstore.proto"
    outputs = ["--python_out=.", "--grpc_python_out=."]
    if protoc.main(["protoc", "-Ikvstore/master=proto", *outputs, name]) != 0:
        raise CompileError("proto/kvstore.proto does not compile")


class BuildPython(build_py):
    """The modules, those of the messages included."""

    def run(self):
        generate_messages()
        super().run()


class BuildWheel(bdist_wheel):
    """Empties the staging folders first, because setuptools packs whatever it finds in them."""

    def run(self) -> None:
        if not self.skip_build:
            for folder in (self.get_finalized_command("build").build_lib, self.bdist_dir):
                if Path(folder).exists():
                    shutil.rmtree(folder)
        super().run()


class BuildCore(build_ext):
    """Runs CMake and Ninja in a folder that stays, so that the next install compiles only changes.

    An editable install compiles small units, which are quick after an edit. Any other compiles a
    few large ones, which are quicker from scratch.
    """

    def build_extension(self, ext):
        if sys.platform != "linux":
            raise PlatformError("kvstore runs on Linux only: its memory is made of memfds")
        kind = "editable" if self.editable_mode or self.in_place else "release"
        folder = Path("build", f"{kind}-{sysconfig.get_config_var('SOABI')}")
        self.configure(folder, whole=kind == "release")
        jobs = self.parallel or jobs_wanted() or jobs_that_fit(Path("/"))
        if subprocess.run([NINJA, "-C", folder, f"-j{jobs}", "_core"], check=False).returncode:
            raise CompileError("the extension does not compile; the compiler's words are above")
        target = Path(self.get_ext_fullpath(ext.name))
        target.parent.mkdir(parents=True, exist_ok=True)
        target.unlink(missing_ok=True)  # A running process may have mapped it.
        self.copy_file(str(folder / "_core.so"), str(target))
        if kind == "editable":  # clangd looks for it in build/.
            commands = Path("build", "compile_commands.json")
            commands.unlink(missing_ok=True)
            commands.symlink_to(Path(folder.name, commands.name))

    def run(self):
        self.in_place = self.inplace  # setuptools clears `inplace` while it builds.
        super().run()

    def configure(self, folder, *, whole):
        includes = dict.fromkeys(map(sysconfig.get_path, ("include", "platinclude")))
        flags = (os.environ.get(name, "") for name in ("CPPFLAGS", "CFLAGS", "CXXFLAGS"))
        options = {
            "CMAKE_MAKE_PROGRAM": NINJA,
            "CMAKE_BUILD_TYPE": "",
            "CMAKE_CXX_FLAGS": " ".join([*hardening(), *flags]).strip(),
            "KVSTORE_WHOLE": whole,
            "KVSTORE_SANITIZE": sanitizers(),
            "KVSTORE_DEBUG": bool(os.environ.get("KVSTORE_DEBUG")),
            "KVSTORE_SHARED_LIBURING": bool(os.environ.get("KVSTORE_SHARED_LIBURING")),
            "KVSTORE_PYTHON_INCLUDE": ";".join(includes),
            "KVSTORE_PYBIND11_INCLUDE": pybind11.get_include(),
            "KVSTORE_VERSION": self.distribution.get_version(),
        }
        command = [CMAKE, "-S", ".", "-B", folder, "-G", "Ninja"]
        command += [f"-D{name}={value}" for name, value in options.items()]
        if not run_cmake(command, folder):
            raise CompileError(NO_COMPILER.format(python=sys.version.split()[0]))


def run_cmake(command: list[str | Path], folder: Path) -> bool:
    """Configures `folder`, if need be with ccache turned off. Returns whether that has worked."""
    # Without its cache, CMake looks again at CXX, LDFLAGS and the installed libraries.
    (folder / "CMakeCache.txt").unlink(missing_ok=True)
    if subprocess.run(command, check=False).returncode == 0:
        return True
    if "CCACHE_DISABLE" in os.environ or not shutil.which("ccache"):
        return False
    # The compiler itself may be a link to ccache, and then CMake fails before it can probe ccache.
    print("CMake has failed; trying again with CCACHE_DISABLE=1", file=sys.stderr, flush=True)
    os.environ["CCACHE_DISABLE"] = "1"  # Ninja inherits it too.
    return run_cmake(command, folder)


def jobs_wanted() -> int | None:
    """Returns the lowest number of jobs that the environment asks for, if it asks for any."""
    counts = []
    for name in ("MAX_JOBS", "CMAKE_BUILD_PARALLEL_LEVEL"):
        if value := os.environ.get(name, "").strip():
            if not value.isdecimal() or int(value) == 0:
                raise SystemExit(f"{name} must be a number of jobs, 1 or more, not {value!r}")
            counts.append(int(value))
    return min(counts, default=None)


def jobs_that_fit(root: Path) -> int:
    """Returns how many compilers the CPUs, the CPU quota and the free memory allow, at least one.

    `root` is the folder that holds proc/ and sys/.
    """
    limits = [len(os.sched_getaffinity(0))]
    limits += [(kib << 10) // JOB_BYTES for kib in numbers(root / "proc/meminfo", "MemAvailable:")]
    for group in cgroups(root):
        # In each pair of alternatives, the first is cgroup v2's and the second is cgroup v1's.
        quota = numbers(group / "cpu.max") or [
            *numbers(group / "cpu.cfs_quota_us"),
            *numbers(group / "cpu.cfs_period_us"),
        ]
        if len(quota) == 2:
            limits.append(math.ceil(quota[0] / quota[1]))
        ceilings = numbers(group / "memory.max") + numbers(group / "memory.high")
        for most in ceilings or numbers(group / "memory.limit_in_bytes"):
            # The page cache does not count as used, because the kernel gives it up.
            stat = group / "memory.stat"
            used = numbers(stat, "anon") + numbers(stat, "shmem")
            if in_v1 := numbers(stat, "total_rss") + numbers(stat, "total_shmem"):
                used = in_v1
            limits.append((most - sum(used)) // JOB_BYTES)
    return max(1, min(limits))


def cgroups(root: Path) -> Iterator[Path]:
    """Yields the folders of this process's cgroups and of their ancestors, whose limits apply."""
    for controllers, path in re.findall(r"(?m)^\d+:(.*?):/(.*)$", text(root / "proc/self/cgroup")):
        mount = ",".join(sorted(controllers.split(",")))  # Some kernels print "cpuacct,cpu".
        for level in (Path(path), *Path(path).parents):
            yield root / "sys/fs/cgroup" / mount / level


def numbers(file: Path, label: str = "") -> list[int]:
    """Returns the whole numbers in a kernel's file, or in its line that begins with `label`.

    The words "max" and "-1", which mean that there is no limit, are left out.
    """
    lines = [line.split() for line in text(file).splitlines()]
    chosen = [words for words in lines if not label or words[:1] == [label]]
    return [int(word) for words in chosen for word in words if word.isdecimal()]


def text(file: Path) -> str:
    """Returns a kernel's file, or "" if this host lacks it or hides it."""
    return file.read_text() if os.access(file, os.R_OK) else ""


def hardening():
    """The flags with which this Python's distributor protects every extension."""
    kinds = ("-fstack-", "-fcf-protection", "-mbranch-protection")
    if not os.environ.get("KVSTORE_DEBUG"):  # It needs optimisation.
        kinds += ("-D_FORTIFY_SOURCE", "-Wp,-D_FORTIFY_SOURCE", "-Wp,-U_FORTIFY_SOURCE")
    return [
        flag
        for flag in (sysconfig.get_config_var("CFLAGS") or "").split()
        if flag.startswith(kinds)
    ]


def sanitizers():
    names = [name for name in os.environ.get("KVSTORE_SANITIZE", "").split(",") if name]
    if unknown := set(names) - SANITIZERS:
        known = ", ".join(sorted(SANITIZERS))
        raise SystemExit(f"KVSTORE_SANITIZE: {', '.join(sorted(unknown))} is none of {known}")
    return ",".join(names)


setup(
    ext_modules=[Extension("kvstore._core", sources=[])],
    cmdclass={"build_py": BuildPython, "build_ext": BuildCore, "bdist_wheel": BuildWheel},
)
