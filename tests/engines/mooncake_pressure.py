"""Overfills whichever `mooncake.store` is importable, and prints what it has kept, as JSON.

    python mooncake_pressure.py ADDRESS MIB survivors
    python mooncake_pressure.py ADDRESS MIB chats (vllm | sglang) SEED
    python mooncake_pressure.py ADDRESS MIB trace (vllm | sglang) FILE

If ADDRESS is `-`, the script starts the Mooncake wheel's own master, and gives it MIB of memory.
Hours of traffic pass in seconds here, so Mooncake's leases are shortened too, and a put is repeated
until its background eviction has made room.
"""

import gzip
import json
import random
import sys
import time
import zlib
from collections import OrderedDict
from contextlib import ExitStack

import numpy as np
from mooncake import store as mooncake
from mooncake_calls import start_master

LEASE_MS = 100
# The chats take only seconds. With a longer lease, Mooncake's hits depend on the machine's speed.
CHATS_LEASE_MS = 20
NO_SPACE, LEASE_EXPIRED = -200, -707
OBJECTS_MAX = 4096  # No prompt has more objects.
ENGINES = 4


def repeated(call, items, code):
    """Calls `call` again for the items that get `code`, and returns each item's last result."""
    results, deadline = {}, time.monotonic() + 60
    while items:
        assert time.monotonic() < deadline
        results |= dict(zip(items, call(items), strict=True))
        if items := [item for item in items if results[item] == code]:
            time.sleep(0.005)
    return list(results.values())


def survivors(store, mib):
    """Treats groups of six objects differently, and returns which objects outlast other traffic."""
    value, actions = bytes(256 << 10), mooncake.SoftPinAction

    def write(keys, action=actions.PRESERVE, call=store.put):
        config = mooncake.ReplicateConfig()
        config.soft_pin_action = action
        assert not any(
            repeated(lambda some: [call(key, value, config) for key in some], keys, NO_SPACE)
        )

    uses = {
        "unused": lambda _: None,
        "is_exist": lambda keys: list(map(store.is_exist, keys)),
        "batch_is_exist": store.batch_is_exist,
        "probe_key": lambda keys: list(map(store.probe_key, keys)),
        "batch_probe_key": store.batch_probe_key,
        "LastHitOnly": lambda keys: store.batch_probe_key([*keys[:5], "absent"], "LastHitOnly", 2),
        "get_size": lambda keys: list(map(store.get_size, keys)),
        "batch_get_replica_desc": store.batch_get_replica_desc,
        "get_batch": store.get_batch,
    }
    upserts = ["PRESERVE", "ENABLE", "DISABLE"]
    groups = {name: [f"{name} {i}" for i in range(6)] for name in [*uses, *upserts]}
    groups["many pins"] = [
        f"pinned {i}" for i in range(mib * 3 // 2)
    ]  # They fill 3/8 of the store.
    for name, keys in groups.items():
        write(keys, actions.PRESERVE if name in uses else actions.ENABLE)
    for name in upserts:
        write(groups[name], getattr(actions, name), store.upsert)
    for turn in range(32):
        for name, use in uses.items():
            use(groups[name])
        write(others := [f"other {turn} {i}" for i in range(mib // 4)])
        store.get_batch(others)
        time.sleep(LEASE_MS / 1000)
    return {name: "".join(map(str, store.batch_probe_key(keys))) for name, keys in groups.items()}


class Connector:
    """Makes the calls of an engine's Mooncake connector, and checks the bytes that it loads.

    vLLM stores a block as one object in several buffers. SGLang stores its K and V as two objects,
    and asks for 128 blocks at a time. Both look blocks up again before they save them.
    """

    def __init__(self, store, engine, object_bytes):
        self.store, self.is_vllm, self.size = store, engine == "vllm", object_bytes
        self.parts = [""] if self.is_vllm else ["_k", "_v"]
        self.rows = np.zeros((OBJECTS_MAX, object_bytes // 8), np.uint64)
        assert store.register_buffer(self.rows.ctypes.data, self.rows.nbytes) == 0

    def serve(self, blocks, cached):
        """Returns how many blocks need no prefill, if the engine itself has the first `cached`."""
        keys = [f"block {block}{part}" for block in blocks for part in self.parts]
        each = len(self.parts)
        first = cached * each
        # vLLM looks up the whole prompt, and SGLang only what it lacks.
        end, step = (0, OBJECTS_MAX) if self.is_vllm else (first, 128 * each)
        for at in range(end, len(keys), step):
            end += [*self.store.batch_is_exist(keys[at : at + step]), 0].index(0)
            if end < at + step:
                break
        usable = cached + self.load(keys[first:end]) // each
        self.save(keys[min(end, usable * each) :])
        return usable

    def load(self, keys):
        self.rows[: len(keys)] = 0
        sizes = self.transfer("batch_get_into", keys, LEASE_EXPIRED)
        count = [*(size == self.size for size in sizes), False].index(False)
        assert (self.rows[:count] == self.payloads(keys[:count])).all()
        return count

    def save(self, keys):
        held = self.store.batch_is_exist(keys) if keys else []
        keys = [key for key, there in zip(keys, held, strict=True) if there != 1]
        self.rows[: len(keys)] = self.payloads(keys)
        assert not any(self.transfer("batch_put_from", keys, NO_SPACE))

    def payloads(self, keys):
        names = np.array([zlib.crc32(key.encode()) << 32 for key in keys], np.uint64)
        return names[:, None] + np.arange(self.size // 8, dtype=np.uint64)

    def transfer(self, verb, keys, repeated_code):
        base, half = self.rows.ctypes.data, self.size // 2

        def call(rows):
            some, starts = [keys[i] for i in rows], [base + i * self.size for i in rows]
            if not self.is_vllm:
                return getattr(self.store, verb)(some, starts, [self.size] * len(rows))
            buffers = [[start, start + half] for start in starts]
            return getattr(self.store, f"{verb}_multi_buffers")(
                some, buffers, [[half] * 2] * len(rows)
            )

        return repeated(call, range(len(keys)), repeated_code)


def hit_ratios(connector, requests, own_blocks):
    """Serves pairs of an engine and a prompt. Each engine has an LRU cache of `own_blocks`.

    Of the blocks that the engines lacked, `hits` is the share that the store has supplied.
    `unlimited` is that share for a store that never evicts.
    """
    caches, seen = [OrderedDict() for _ in range(ENGINES)], set()
    lacked = hits = unlimited = 0
    for engine, blocks in requests:
        cache = caches[engine]
        cached = [*(block in cache for block in blocks), False].index(False)
        lacked += len(blocks) - cached
        hits += connector.serve(blocks, cached) - cached
        unlimited += len(seen.intersection(blocks)) - cached
        seen.update(blocks)
        for block in reversed(blocks):
            cache[block] = cache.pop(block, None)
        while len(cache) > own_blocks:
            cache.popitem(last=False)
    return {"hits": round(hits / lacked, 4), "unlimited": round(unlimited / lacked, 4)}


def chats(seed):
    """Yields the turns of 48 chats at a time. Some are busy, and they seldom change engines."""
    draw, running = random.Random(seed), {}
    for turn in range(1500):
        chat = int(48 * draw.random() ** 2)
        engine, blocks = running.pop(chat, (0, []))
        if not blocks or draw.random() < 0.15:
            engine = draw.randrange(ENGINES)
        blocks = [*blocks, *(f"{turn}.{i}" for i in range(draw.randint(1, 5)))]
        if len(blocks) < 64:
            running[chat] = engine, blocks
        yield engine, blocks


def main(address, mib, program, engine="", source=""):
    with ExitStack() as stack:
        store = mooncake.MooncakeDistributedStore()
        if address == "-":
            lease_ms = CHATS_LEASE_MS if program == "chats" else LEASE_MS
            address = start_master(stack, f"--default_kv_lease_ttl={lease_ms}")
        assert (
            store.setup("127.0.0.1", "P2PHANDSHAKE", int(mib) << 20, 64 << 20, "tcp", "", address)
            == 0
        )
        stack.callback(store.close)
        if program == "survivors":
            result = survivors(store, int(mib))
        elif program == "chats":
            connector = Connector(store, engine, 32768 if engine == "vllm" else 16384)
            result = hit_ratios(connector, chats(int(source)), 256)
        else:
            rows = map(json.loads, stack.enter_context(gzip.open(source, "rt")))
            connector = Connector(store, engine, 4096)
            result = hit_ratios(connector, ((0, row["hash_ids"]) for row in rows), 0)
        print(json.dumps(result))


if __name__ == "__main__":
    main(*sys.argv[1:])
