"""Wraps each of the store's write APIs, and its matching reads, in one common interface.

Each client handles one prompt, whose number is encoded in its keys and in every payload word.
"""

import builders
import numpy as np
import pytest
from nodes import until

import kvstore
from kvstore.integrations.mooncake import MooncakeDistributedStore, ReplicateConfig

BLOCK_BYTES = 32 << 10
BLOCK_TOKENS = 16
LAYERS = 2
GEOMETRY = {"layers": LAYERS, "kv_heads": 2, "head_dim": 128, "dtype": "float16"}
BLOCK_SHAPE = (LAYERS, 2, 2, BLOCK_TOKENS, 128)


def shaped(payload):
    return payload.view(np.float16).reshape(-1, *BLOCK_SHAPE)


class Put:
    """Writes with `put`, and reads through a prefix match. Subclasses use the other APIs."""

    result = None  # This is the latest write's PutResult, if the API returns one.
    groups = 1  # A prompt has one block per KV group for every BLOCK_TOKENS tokens.

    @staticmethod
    def spec(tenant):
        return kvstore.BlockSpec("pairs", tenant=tenant, **GEOMETRY)

    def __init__(self, store, prompt, blocks):
        self.store, self.prompt, self.blocks = store, prompt, blocks
        self.tokens = blocks // self.groups * BLOCK_TOKENS
        self.keys = store.keys([prompt] * (self.tokens + 1))
        self.memory = np.zeros((blocks, BLOCK_BYTES), np.uint8)

    def close(self):
        self.store.close()

    def payload(self, generation=0):
        first = 1000 * self.prompt
        return builders.blocks(range(first, first + self.blocks), BLOCK_BYTES, generation)

    def write(self, first=0, end=None, *, generation=0, node=""):
        """Writes the blocks from `first` to `end`, and fails unless all are stored afterwards.

        Returns the number of newly stored blocks, or None if the API does not report it.
        """
        self.memory[:] = self.payload(generation)
        return self._write(first, end or self.blocks, node)

    def read(self, generation=0):
        """Matches, loads and verifies the prompt. Returns the number of blocks loaded."""
        self.memory[:] = 0
        return self._verified(self._read(), generation)

    def get(self, generation=0):
        """Loads and verifies the prompt without a match. Returns the number of blocks loaded."""
        self.memory[:] = 0
        return self._verified(self._get(), generation)

    def match(self):
        match = self.store.match_prefix(self.keys)
        assert match.answered
        return match.blocks

    def write_for_pin(self):
        self.write()

    def pin(self, keys):
        assert self.store.pin(keys) == self.blocks

    def remove(self, keys):
        return self.store.remove(keys)

    def _verified(self, count, generation):
        wrong = (self.memory != self.payload(generation)).any(axis=1)[:count]
        assert not wrong.any(), f"blocks {np.flatnonzero(wrong)} have other bytes"
        return count

    def _stored(self, result):
        self.result = result
        assert result.ok, result
        return result.stored

    def _write(self, first, end, node):
        blocks = shaped(self.memory[first:end])
        return self._stored(self.store.put(self.keys[:end], blocks, skip_blocks=first, node=node))

    def _read(self):
        with self.store.match_prefix(self.keys) as hit:
            return hit.read(shaped(self.memory)).blocks

    def _get(self):
        return self.store.get(self.keys, shaped(self.memory)).blocks


class Async(Put):
    """Uses the asynchronous API, whose put cannot target a specific node."""

    def match(self):
        return self.store.match_async(self.keys).wait().blocks

    def _write(self, first, end, _node):
        blocks = shaped(self.memory[first:end])
        return self._stored(self.store.put_async(self.keys[:end], blocks, skip_blocks=first).wait())

    def _read(self):
        return self._get() if self.match() else 0

    def _get(self):
        return self.store.get_async(self.keys, shaped(self.memory)).wait().blocks


class Writing(Put):
    def _write(self, first, end, node):
        with self.store.writing(self.keys[:end], skip_blocks=first, node=node) as writing:
            for layer in range(LAYERS):
                writing.layer(layer, shaped(self.memory)[first:end, layer])
        return self._stored(writing.result)

    def _read(self):
        with self.store.match_prefix(self.keys) as hit:
            layers = shaped(self.memory)[: hit.blocks].swapaxes(0, 1)
            return hit.blocks and min(hit.read_layer(*each).blocks for each in enumerate(layers))


class Paged(Put):
    """Uses a paged cache, in which page i is block i of `memory`."""

    def __init__(self, store, prompt, blocks):
        super().__init__(store, prompt, blocks)
        self.cache = store.register_paged(list(shaped(self.memory).swapaxes(0, 1)))

    def _write(self, first, end, node):
        keys, pages = self.keys[:end], range(first, end)
        return self._stored(self.cache.save(keys, pages, skip_blocks=first, node=node))

    def _read(self):
        return self._get() if self.match() else 0

    def _get(self):
        return self.cache.load(self.keys, range(self.blocks)).blocks


class Layers(Paged):
    def _write(self, first, end, node):
        keys, pages = self.keys[:end], range(first, end)
        with self.cache.save_layers(keys, pages, skip_blocks=first, node=node) as save:
            for layer in range(LAYERS):
                save.layer(layer)
        return self._stored(save.wait())

    def _get(self):
        return self.cache.load_layers(self.keys, range(self.blocks)).wait().blocks


class Groups(Put):
    """Uses two KV groups: full attention on even pages, and a sliding window on odd pages. The
    window exceeds every prompt, because a full store may evict blocks outside it immediately.
    """

    groups = 2

    @staticmethod
    def spec(tenant):
        window = kvstore.KVGroup("window", window_tokens=1024, **GEOMETRY)
        groups = [kvstore.KVGroup("full", **GEOMETRY), window]
        return kvstore.GroupSpec("pairs", groups=groups, tenant=tenant)

    def __init__(self, store, prompt, blocks):
        super().__init__(store, prompt, blocks)
        layers = list(shaped(self.memory).swapaxes(0, 1))
        self.cache = store.register_groups({0: layers, 1: layers})

    def match(self):
        return self.store.match_groups(self.keys).longest(limit=self.tokens) // BLOCK_TOKENS * 2

    @staticmethod
    def _spans(first, end):
        return [kvstore.Span(group, first // 2, range(first + group, end, 2)) for group in (0, 1)]

    def _write(self, first, end, node):
        self.cache.save(self.keys, self._spans(first, end), tag="save", node=node)
        self.cache.fence()
        done = self.cache.drain()
        assert (done.saved, done.failed_saves) == ({"save"}, set())
        return done.saved_bytes // BLOCK_BYTES

    def _read(self):
        match = self.store.match_groups(self.keys)
        tokens = match.longest(limit=self.tokens)
        tables = [span.pages for span in self._spans(0, self.blocks)]
        return self._load(match.spans(tokens, tables), tokens // BLOCK_TOKENS * 2)

    def _get(self):
        return self._load(self._spans(0, self.blocks), self.blocks)

    def _load(self, spans, count):
        self.cache.load(self.keys, spans, tag="load")
        self.cache.fence()
        return min(self.cache.drain().failed_pages, default=count)


class Mooncake(Put):
    """Uses Mooncake's API. `store` only supplies the options, and the calls that Mooncake lacks."""

    @staticmethod
    def spec(tenant):
        return kvstore.BlockSpec("mooncake", block_bytes=None, tenant=tenant)

    def __init__(self, store, prompt, blocks, address):
        super().__init__(store, prompt, blocks)
        self.keys = [f"{prompt}/{index}" for index in range(blocks)]
        self.api, options = MooncakeDistributedStore(), store.options
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("KVSTORE_TOKEN_FILE", str(options.token or ""))
            patch.setenv("KVSTORE_MOONCAKE_TRANSPORT", options.transport)
            patch.setenv("KVSTORE_MOONCAKE_TIMEOUT_S", str(options.timeout_s))
            assert self.api.setup("localhost", master_server_addr=address) == 0
        until(lambda: self.api.health_check() == 0)

    def close(self):
        self.api.close()
        super().close()

    def match(self):
        return [*self.api.batch_is_exist(self.keys), 0].index(0)

    def write_for_pin(self):
        assert self.api.put_batch(self.keys, self.payload(), self._config(with_hard_pin=True)) == 0

    def pin(self, _keys):
        """Does nothing, because the put has already pinned the blocks."""

    def remove(self, _keys):
        return self.api.batch_remove(self.keys).count(0)

    def upsert(self, generation):
        """Replaces the blocks, and returns Mooncake's status code."""
        return self.api.upsert_batch(self.keys, self.payload(generation), self._config())

    def _config(self, **fields):
        config, options = ReplicateConfig(), self.store.options
        config.replica_num = options.replicas
        config.prefer_alloc_in_same_node = options.placement == "local"
        for name, value in fields.items():
            setattr(config, name, value)
        return config

    def _write(self, first, end, node):
        config = self._config(preferred_segment=node)
        assert self.api.put_batch(self.keys[first:end], self.memory[first:end], config) == 0

    def _read(self):
        values = [*self.api.get_batch(self.keys), b""]
        count = values.index(b"")
        for block, value in zip(self.memory[:count], values, strict=False):
            block[:] = np.frombuffer(value, np.uint8)
        return count

    def _get(self):
        pointers = [block.ctypes.data for block in self.memory]
        sizes = self.api.batch_get_into(self.keys, pointers, [BLOCK_BYTES] * self.blocks)
        return [*(size == BLOCK_BYTES for size in sizes), False].index(False)


WAYS = {way.__name__.lower(): way for way in (Put, Async, Writing, Paged, Layers, Groups, Mooncake)}
