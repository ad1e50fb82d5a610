"""Which UCX a client loads, if its process has none yet.

NIXL's wheel loads its own copy with its first agent, whatever is there. So a client takes that copy
once NIXL is imported, which vLLM does before it makes any connector. A NIXL that is only installed
is left alone, since its libraries can crash a process at its exit.
"""

from __future__ import annotations

import sys
from pathlib import Path

from kvstore import _core
from kvstore.local import look_for_ucx


def look_for_clients_ucx() -> None:
    """Tells the core of NIXL's UCX, or else of the one that a node would take."""
    look_for_ucx()
    for name, module in sys.modules.copy().items():
        if name.startswith("nixl") and name.endswith("._bindings") and module.__file__:
            package = Path(module.__file__).parent
            for library in package.with_suffix(".libs").glob("libucp-*"):
                _core.look_for_ucx_at(str(library))
