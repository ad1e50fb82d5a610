"""Shows that a program written for Mooncake Store runs unchanged on kvstore.

kvstore node &
kvstore mooncake python examples/mooncake/put_and_get.py 127.0.0.1:7400
"""

import sys

import numpy as np
from mooncake.store import MooncakeDistributedStore, ReplicateConfig

store = MooncakeDistributedStore()
master = sys.argv[1] if len(sys.argv) > 1 else "127.0.0.1:7400"
assert store.setup("localhost", "P2PHANDSHAKE", 0, 16 << 20, "tcp", "", master) == 0

config = ReplicateConfig()
config.with_hard_pin = True
assert store.put("greeting", b"hello", config) == 0
print("get:", store.get("greeting"))

pages = np.random.default_rng(0).integers(0, 256, (2, 8, 1 << 16), np.uint8)
assert store.register_buffer(pages.ctypes.data, pages.nbytes) == 0
keys, sizes = [f"page {number}" for number in range(8)], [1 << 16] * 8
print("put:", store.batch_put_from(keys, [page.ctypes.data for page in pages[0]], sizes))
print("got:", store.batch_get_into(keys, [page.ctypes.data for page in pages[1]], sizes))
print("the same bytes:", bool((pages[0] == pages[1]).all()))

print("removed:", store.batch_remove(["greeting", *keys], force=True).count(0))
store.close()
