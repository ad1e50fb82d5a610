"""vLLM's plugin entry point: it makes `KvstoreConnector` known without a module path.

Every vLLM process calls it, also one that uses no connector, so it imports nothing of the
connector itself.
"""


def register() -> None:
    """Registers the connector by name. vLLM may call this several times in one process."""
    from vllm.distributed.kv_transfer.kv_connector.factory import KVConnectorFactory

    if "KvstoreConnector" not in KVConnectorFactory._registry:
        KVConnectorFactory.register_connector(
            "KvstoreConnector", "kvstore.integrations.vllm", "KvstoreConnector"
        )
