"""Lets vLLM use Triton's interpreter if TRITON_INTERPRET is set. Import this module before vLLM."""

import os
from types import SimpleNamespace

if os.environ.get("TRITON_INTERPRET"):
    from triton import backends

    # vLLM's CPU build requires Triton to list a CPU backend, though the interpreter needs none.
    backends.backends["cpu"] = backends.Backend(None, SimpleNamespace(is_active=lambda: False))
