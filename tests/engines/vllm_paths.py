"""A vLLM worker extension that reports which transport kvstore used inside a MultiConnector."""

import dataclasses
import os

from vllm.distributed.kv_transfer import get_kv_transfer_group

from kvstore import _core
from kvstore.integrations.vllm import KvstoreConnector
from kvstore.local import look_for_ucx

# Load kvstore's UCX at import time, since NIXL would load its own first in any connector order.
if os.environ["FIRST_UCX"] == "kvstore":
    look_for_ucx()
    assert _core.ucx_version()[0]


class Paths:
    def store_paths(self):
        connectors = get_kv_transfer_group()._connectors
        (ours,) = [each for each in connectors if isinstance(each, KvstoreConnector)]
        return [dataclasses.asdict(path) for path in ours._worker._store.paths()]
