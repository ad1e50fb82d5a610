#!/usr/bin/env bash
# Builds a manylinux_2_28 wheel, with io_uring, that installs without a compiler:
#   bash deploy/build_wheel.sh [PYTHON_VERSION [FOLDER]]     by default python3's version, and dist/
# It needs micromamba, which fetches the compiler, glibc 2.28 and Python from conda-forge into a
# temporary folder. The system's own compiler and libraries are not used.
set -euo pipefail

fail() {
  echo "build_wheel.sh: $1" >&2
  exit 2
}

version=${1:-$(python3 -c 'import sys; print("%d.%d" % sys.version_info[:2])')}
[[ $# -le 2 && $version =~ ^3\.[1-9][0-9]$ ]] ||
  fail "usage: bash deploy/build_wheel.sh [PYTHON_VERSION [FOLDER]], with a version such as 3.15"
machine=$(uname -m)
case $(uname -s)-$machine in
  Linux-x86_64) platform=linux-64 ;;
  Linux-aarch64) platform=linux-aarch64 ;;
  *) fail "it builds on Linux for x86-64 and aarch64 only; use pip wheel here" ;;
esac
command -v micromamba >/dev/null || fail "micromamba is not on PATH; install it, or use pip wheel"

root=$(realpath "$(dirname "${BASH_SOURCE[0]}")/..")
out=$(realpath -m "${2:-$root/dist}")
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
tools=$work/tools

micromamba create --quiet --yes --prefix "$tools" --override-channels --channel conda-forge \
  "python=$version" pip "gxx_impl_$platform=13" "sysroot_$platform=2.28" liburing patchelf
export PATH=$tools/bin:$PATH
unset PYTHONPATH KVSTORE_DEBUG KVSTORE_SANITIZE CPPFLAGS CXXFLAGS PIP_QUIET  # The build's log is read below.
python -m pip install --quiet --root-user-action=ignore 'auditwheel>=6'

# A copy, so that nothing from an earlier build in the clone gets into the wheel.
mkdir "$work/source"
tar -C "$root" -c --exclude='*.so' --exclude=__pycache__ \
  pyproject.toml setup.py CMakeLists.txt README.md THIRD_PARTY_NOTICES LICENSE cpp kvstore proto | tar -C "$work/source" -x

cat >"$work/prelude.h" <<'C'
// glibc 2.28 and its kernel headers lack these two names.
#include <sys/syscall.h>
#include <unistd.h>
static inline pid_t gettid() { return static_cast<pid_t>(syscall(SYS_gettid)); }
#define SYS_pidfd_open 434
// Extensions with the same value share pybind11's state, and pass exceptions to each other.
#define PYBIND11_STDLIB "_libstdcpp_of_kvstore"
C
# C++20 needs a newer libstdc++ than manylinux_2_28 promises, so the extension has its own. It
# exports none of it, and so never mixes with the libstdc++ that torch has loaded.
echo '{ global: PyInit__core; local: *; };' >"$work/exports"
export CXX=$machine-conda-linux-gnu-g++
export CFLAGS="-fstack-protector-strong -isystem $tools/include -include $work/prelude.h"
export LDFLAGS="-L$tools/lib -static-libstdc++ -Wl,--version-script=$work/exports,-z,relro,-z,now -s -ldl"
export KVSTORE_SHARED_LIBURING=1  # conda-forge has no static one.
python -m pip wheel --verbose --no-deps --wheel-dir "$work/built" "$work/source" 2>&1 | tee "$work/log"
grep -q 'SSD tier: io_uring' "$work/log" || fail "the build did not find liburing"

# It checks the symbols' versions, copies liburing into the wheel, and removes the search path that
# the compiler has written into the extension.
auditwheel repair --plat "manylinux_2_28_$machine" --only-plat --wheel-dir "$out" "$work"/built/*.whl
