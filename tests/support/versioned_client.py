"""`versioned_client.py ACTION PLACE [TRANSPORT]` is a client that uses only the 0.1.0 API.

It runs on old releases and on the current package. `write` and `read` take a node or a master.
`write-ssd` creates the comma-separated folders for tests/golden/ssd-VERSION.tar.xz.
"""

import sys

import numpy as np

import kvstore

SPEC = kvstore.BlockSpec("promise", dtype="float16", layers=2, kv_heads=2, head_dim=64)
NAMED = kvstore.BlockSpec("promise names", block_bytes=None)
SIZES = {"tiny": 1, "inline": 5000, "odd": 300_001, "parts": (1 << 20) + 3}
PINNED = "odd"  # Since 0.3.0, the SSD tier preserves this block's pin.
BLOCKS = 40
FILLERS = 20  # This many 1 MiB filler blocks ensure that every SSD folder gets some.
SSD = {"dram": "16MiB", "ssd_capacity": "128MiB", "timeout_s": 30}


def payload(size):
    """Returns a repeating pattern. Its period is prime to expose shifts, and short to compress."""
    return ((np.arange(size) % 8191 * 31 + size) % 251).astype(np.uint8)


def chain(store):
    kv = payload(BLOCKS * SPEC.block_bytes).view(np.float16).reshape(BLOCKS, *SPEC.block_shape)
    return store.keys(np.arange(BLOCKS * SPEC.block_tokens), salt=b"tenant"), kv


def write(store):
    assert store.put(*chain(store)).stored == BLOCKS
    with store.attach(NAMED) as named:
        assert named.put(["cleared"], [b"x"]).ok
        named.clear()
        for name, size in [*SIZES.items(), ("removed", 9)]:
            assert named.put([name], [payload(size)]).stored == 1
        assert named.remove(["removed"]) == 1


def read(store):
    keys, kv = chain(store)
    out = np.zeros_like(kv)
    with store.match_prefix(keys) as hit:
        assert hit.blocks == BLOCKS
        assert hit.read_layer(1, out[:, 1]).ok
    assert out[:, 1].tobytes() == kv[:, 1].tobytes()
    assert store.get_async(keys, out).wait().ok
    assert out.tobytes() == kv.tobytes()
    with store.attach(NAMED) as named:
        for name, size in SIZES.items():
            block = np.zeros(size, np.uint8)
            assert named.get([name], [block]).ok
            assert (block == payload(size)).all()
        assert not any(named.exists(["cleared", "removed"]))


def fillers():
    return {f"filler {number}": np.full(1 << 20, number + 1, np.uint8) for number in range(FILLERS)}


def connect(address, transport):
    return kvstore.connect(address, SPEC, transport=transport, timeout_s=30, match_timeout_s=30)


if __name__ == "__main__":
    action, place, *transport = sys.argv[1:]
    with (
        kvstore.open(SPEC, ssd=place.split(","), **SSD)
        if action == "write-ssd"
        else connect(place, *transport) as opened
    ):
        (read if action == "read" else write)(opened)
        if action == "write-ssd" and "," in place:
            with opened.attach(NAMED) as named:
                assert all(named.put([name], [block]).ok for name, block in fillers().items())
                assert named.pin([PINNED], keep=True) == 1
