"""vLLM's plugin entry point: it makes `KvstoreConnector` known without a module path.

Every vLLM process calls it, also one that uses no connector, so it imports nothing of the
connector itself, and raises nothing.
"""

from __future__ import annotations

import functools
import logging

from kvstore.integrations.vllm import internals


def register() -> None:
    """Registers the connector by name. vLLM may call this several times in one process."""
    _register_once()


@functools.cache
def _register_once() -> None:
    try:
        internals.register_connector("KvstoreConnector", "kvstore.integrations.vllm")
    except Exception as error:  # of whatever kind: this vLLM may not want the connector at all
        logging.getLogger("vllm.kvstore").warning(
            "KvstoreConnector could not be registered (%r); to use it, add "
            '"kv_connector_module_path": "kvstore.integrations.vllm"',
            error,
        )
