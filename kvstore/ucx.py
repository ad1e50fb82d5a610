"""Chooses the UCX library that a client loads, if its process has not loaded one yet.

NIXL's wheel always loads its own copy of UCX when its first agent is created. A client therefore
uses that copy if NIXL has been imported, which vLLM does before it creates any connector. A NIXL
that is installed but not imported is ignored, since its libraries can crash a process at exit.
"""

from __future__ import annotations

import sys
from pathlib import Path

from kvstore import _core
from kvstore.local import look_for_ucx


def look_for_clients_ucx() -> None:
    """Chooses which UCX library to load. If NIXL has been imported, its own copy is preferred."""
    look_for_ucx()
    for name, module in sys.modules.copy().items():
        if name.startswith("nixl") and name.endswith("._bindings") and module.__file__:
            package = Path(module.__file__).parent
            for library in package.with_suffix(".libs").glob("libucp-*"):
                _core.look_for_ucx_at(str(library))
