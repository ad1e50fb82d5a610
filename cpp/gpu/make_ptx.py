"""Compiles gather_scatter.cu to the PTX in gather_scatter_ptx.h, so that users need no nvcc.

    pip install nvidia-cuda-nvrtc-cu12==12.0.140
    python cpp/gpu/make_ptx.py            # writes the header
    python cpp/gpu/make_ptx.py --check    # fails if it is stale, or if ptxas refuses it

NVRTC 12.0 writes PTX 8.0, which every driver from CUDA 12.0 on loads; a newer compiler's would need
a newer driver. --check takes the ptxas on the PATH, or that of the wheel nvidia-cuda-nvcc-cu12.
"""

from __future__ import annotations

import argparse
import ctypes
import importlib.metadata
import os
import shutil
import subprocess
import sys
from pathlib import Path

HERE = Path(__file__).resolve().parent
HEADER = HERE / "gather_scatter_ptx.h"
NVRTC, NVRTC_VERSION = "nvidia-cuda-nvrtc-cu12", "12.0.140"
OPTIONS = [b"--gpu-architecture=compute_70", b"--std=c++17"]
ARCHITECTURES = ["sm_80", "sm_90", "sm_100"]
TEMPLATE = """// Generated from gather_scatter.cu by make_ptx.py; do not edit.
#pragma once

namespace kvstore::kernel {{

inline constexpr const char* kName = "kvstore_gather_scatter";
inline constexpr const char* kPtx = R"ptx(
{ptx})ptx";

}}  // namespace kvstore::kernel
"""


def file_of(package: str, name: str) -> str:
    """Returns the path of a file in an installed wheel."""
    try:
        files = importlib.metadata.files(package) or []
    except importlib.metadata.PackageNotFoundError:
        sys.exit(f"{name} is missing: pip install {package}")
    return next(str(file.locate()) for file in files if file.name == name)


def compile_kernel() -> str:
    """Compiles the kernel with NVRTC, and returns its PTX without comments."""
    path = file_of(NVRTC, "libnvrtc.so.12")
    if importlib.metadata.version(NVRTC) != NVRTC_VERSION:
        sys.exit(f"this needs NVRTC 12.0: pip install {NVRTC}=={NVRTC_VERSION}")
    # NVRTC opens its builtins library by name alone, so that library must be loaded first.
    ctypes.CDLL(file_of(NVRTC, "libnvrtc-builtins.so.12.0"))
    nvrtc, program = ctypes.CDLL(path), ctypes.c_void_p()

    def strings(*texts: bytes) -> ctypes.Array[ctypes.c_char_p]:
        return (ctypes.c_char_p * len(texts))(*texts)

    def result(name: str) -> str:
        size = ctypes.c_size_t()
        getattr(nvrtc, f"nvrtcGet{name}Size")(program, ctypes.byref(size))
        text = ctypes.create_string_buffer(size.value + 1)
        getattr(nvrtc, f"nvrtcGet{name}")(program, text)
        return text.value.decode()

    source, header = ((HERE / f"gather_scatter.{end}").read_bytes() for end in ("cu", "h"))
    included = (1, strings(header), strings(b"gather_scatter.h"))
    if nvrtc.nvrtcCreateProgram(ctypes.byref(program), source, b"gather_scatter.cu", *included):
        sys.exit("NVRTC cannot create a program")
    if nvrtc.nvrtcCompileProgram(program, len(OPTIONS), strings(*OPTIONS)) or result("ProgramLog"):
        sys.exit(result("ProgramLog"))
    lines = (line.strip() for line in result("PTX").splitlines())
    return "".join(f"{line}\n" for line in lines if line and not line.startswith("//"))


def assemble(ptx: str) -> None:
    """Prints the kernel's register use on each architecture, and exits if registers spill."""
    ptxas = shutil.which("ptxas") or file_of("nvidia-cuda-nvcc-cu12", "ptxas")
    strict = ["--warning-as-error", "--warn-on-spills", "--warn-on-local-memory-usage"]
    for architecture in ARCHITECTURES:
        command = [ptxas, f"-arch={architecture}", "-v", *strict, "-o", os.devnull, "-ias", ptx]
        done = subprocess.run(command, capture_output=True, text=True, check=False)
        if done.returncode != 0:
            sys.exit(f"{architecture}: {done.stderr}")
        used = next(line for line in done.stderr.splitlines() if "registers" in line)
        print(f"{architecture}:{used.partition(':')[2]}")


def main() -> None:
    """Regenerates the PTX header, or with --check verifies that it is up to date."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument(
        "--check", action="store_true", help="verify the header instead of writing it"
    )
    check = parser.parse_args().check
    ptx = compile_kernel()
    if not check:
        HEADER.write_text(TEMPLATE.format(ptx=ptx))
    elif HEADER.read_text() != TEMPLATE.format(ptx=ptx):
        sys.exit(f"{HEADER} is stale: run python cpp/gpu/make_ptx.py")
    else:
        assemble(ptx)


if __name__ == "__main__":
    main()
