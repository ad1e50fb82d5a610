"""Replays requests the way an engine serves them: a match, a get, and then puts in steps."""

import hashlib
import random
import time

import numpy as np

import kvstore
from kvstore.keys import keys_from_ids
from kvstore.replay.workload import BLOCK_TOKENS, Request

BLOCK_BYTES = 4096
SPEC = kvstore.BlockSpec("prompts", block_bytes=BLOCK_BYTES)
SHARD_BYTES = 8192  # The smallest pool holds 256 shards of this size.
STEP_BLOCKS = 4  # One prefill step covers 2,048 tokens.


def key_of(number):
    return hashlib.sha256(b"%d" % number).digest()[:28] + bytes(4)


def keys_of(ids):
    return np.frombuffer(b"".join(map(key_of, ids)), np.uint8).reshape(-1, 32)


def blocks_of(keys):
    return np.tile(keys, BLOCK_BYTES // 32)


def serve(store, keys, step=STEP_BLOCKS):
    """Serves one request, verifies the blocks that hit, and returns their count."""
    hits = store.match_prefix(keys).blocks
    if hits:
        back = np.empty((hits, BLOCK_BYTES), np.uint8)
        hits = store.get(keys[:hits], back).blocks
        assert (back[:hits] == blocks_of(keys[:hits])).all()
    for first in range(hits, len(keys), step):
        chain = keys[: first + step]
        if not store.put(chain, blocks_of(chain[first:]), skip_blocks=first).ok:
            break
    return hits


def hit_ratio(store, trace, speedup, step=STEP_BLOCKS):
    """Replays a trace at `speedup` times its recorded pace, and returns the block hit ratio."""
    known = {number: key_of(number) for request in trace for number in request.hash_ids}
    hits, began = 0, time.monotonic()
    for request in trace:
        keys = np.frombuffer(b"".join(map(known.__getitem__, request.hash_ids)), np.uint8)
        time.sleep(max(0, began + request.timestamp_ms / 1e3 / speedup - time.monotonic()))
        hits += serve(store, keys.reshape(-1, 32), step)
    return hits / sum(len(request.hash_ids) for request in trace)


def agents(count, blocks, turns, pause_ms=1000, first_id=0, start_ms=0):
    """Returns a trace of agents that take turns, each adding a block to its long prompt. An LRU
    cache that is too small for all the prompts gets no hits.
    """
    rng, requests = random.Random(count), []
    for agent in range(count):
        first = first_id + agent * (blocks + turns)
        for turn in range(turns):
            at = start_ms + (turn + (agent + rng.random()) / count) * pause_ms
            ids = tuple(range(first, first + blocks + turn))
            requests.append(Request(int(at), len(ids) * BLOCK_TOKENS, 1, ids))
    return sorted(requests, key=lambda request: request.timestamp_ms)


class Ranks:
    """Simulates two ranks that each store a shard of every block. Rank 0 matches for both."""

    SPEC = kvstore.BlockSpec("ranks", block_bytes=SHARD_BYTES)
    SPECS = (SPEC.with_rank(0, 2), SPEC.with_rank(1, 2))

    def __init__(self, stores):
        self.stores = stores

    def keys(self, ids):
        return [np.asarray(keys_from_ids(spec, ids)) for spec in self.SPECS]

    def shards_of(self, keys):
        return np.tile(keys, SHARD_BYTES // 32)

    def match(self, ids, skip=0):
        return self.stores[0].match_prefix(self.keys(ids)[0], skip_blocks=skip, ranks=2).blocks

    def serve(self, ids, step=STEP_BLOCKS):
        """Serves one request on both ranks, and returns the number of blocks that hit."""
        hits, ranks = self.match(ids), list(zip(self.stores, self.keys(ids), strict=True))
        for store, keys in ranks:
            back = np.empty((hits, SHARD_BYTES), np.uint8)
            hits = store.get(keys[:hits], back).blocks if hits else 0
            assert (back[:hits] == self.shards_of(keys[:hits])).all()
        for first in range(hits, len(ids), step):
            for store, keys in ranks:
                chain = keys[: first + step]
                if not store.put(chain, self.shards_of(chain[first:]), skip_blocks=first).ok:
                    return hits
        return hits

    def hit_ratio(self, trace, speedup, step=STEP_BLOCKS):
        """Replays a trace on both ranks, and returns the block hit ratio."""
        hits, began = 0, time.monotonic()
        for request in trace:
            time.sleep(max(0, began + request.timestamp_ms / 1e3 / speedup - time.monotonic()))
            hits += self.serve(request.hash_ids, step)
        return hits / sum(len(request.hash_ids) for request in trace)
