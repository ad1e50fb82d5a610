"""The vLLM plugin entry point, which lets users select `KvstoreConnector` without a module path.

Every vLLM process runs the plugin, even without a connector, so it must not import the connector or
raise an exception.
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
    # Only log the error, so that the plugin cannot break a vLLM that does not use kvstore.
    except Exception as error:
        logging.getLogger("vllm.kvstore").warning(
            "KvstoreConnector could not be registered (%r); to use it, add "
            '"kv_connector_module_path": "kvstore.integrations.vllm"',
            error,
        )
