"""An extension of vLLM's workers that tells how a MultiConnector's store has moved its blocks."""

import dataclasses

from vllm.distributed.kv_transfer import get_kv_transfer_group

from kvstore.integrations.vllm import KvstoreConnector


class Paths:
    def store_paths(self):
        connectors = get_kv_transfer_group()._connectors
        (ours,) = [each for each in connectors if isinstance(each, KvstoreConnector)]
        return [dataclasses.asdict(path) for path in ours._worker._store.paths()]
