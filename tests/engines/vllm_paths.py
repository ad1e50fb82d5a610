"""An extension of vLLM's workers that tells how a MultiConnector's store has moved its blocks."""

import dataclasses
import os

from vllm.distributed.kv_transfer import get_kv_transfer_group

from kvstore import _core
from kvstore.integrations.vllm import KvstoreConnector
from kvstore.local import look_for_ucx

# In any order of the connectors NIXL loads its UCX first, but this module is imported earlier.
if os.environ["FIRST_UCX"] == "kvstore":
    look_for_ucx()
    assert _core.ucx_version()[0]


class Paths:
    def store_paths(self):
        connectors = get_kv_transfer_group()._connectors
        (ours,) = [each for each in connectors if isinstance(each, KvstoreConnector)]
        return [dataclasses.asdict(path) for path in ours._worker._store.paths()]
