"""Imported before vLLM, it lets vLLM use Triton's interpreter if TRITON_INTERPRET is set."""

import os
from types import SimpleNamespace

if os.environ.get("TRITON_INTERPRET"):
    from triton import backends

    # vLLM's CPU build takes only a Triton that lists such a backend. The interpreter needs none.
    backends.backends["cpu"] = backends.Backend(None, SimpleNamespace(is_active=lambda: False))
