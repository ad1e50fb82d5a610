"""`holding_client.py ADDRESS NAME` holds a view and an uncommitted put, using the 0.2.0 API.

For each line on stdin it writes into the put's slot, like a copy that resumes after a pause, and
prints whether its view is unchanged. It exits when stdin closes.
"""

import ctypes
import os
import re
import sys
from pathlib import Path

import kvstore

SIZE = 64 << 10
SPEC = kvstore.BlockSpec("holding", block_bytes=SIZE)


def address_of(marker):
    pools = re.findall(r"(\w+)-(\w+) rw-s .*kvstore-data", Path("/proc/self/maps").read_text())
    for start, end in ((int(start, 16), int(end, 16)) for start, end in pools):
        if (at := ctypes.string_at(start, end - start).find(marker)) >= 0:
            return start + at
    raise AssertionError("the put's slot is not mapped")


if __name__ == "__main__":
    store = kvstore.connect(sys.argv[1], SPEC, transport="shm", timeout_s=30, match_timeout_s=30)
    viewed, marker = os.urandom(SIZE), os.urandom(SIZE)
    assert store.put([sys.argv[2]], [viewed]).ok
    writing = store.writing([f"{sys.argv[2]}, unfinished"])
    writing.part(0, [marker])
    slot = address_of(marker)
    with store.match_prefix([sys.argv[2]]) as hit:
        # After this first view, later lookups request their view up front, with no further message.
        hit.views()
    match = store.match_prefix([sys.argv[2]])
    hit = match.__enter__()
    [[view]] = hit.views()
    print("holding", flush=True)
    for _ in sys.stdin:
        ctypes.memset(slot, 0xEE, SIZE)
        print(view == viewed, flush=True)
    os._exit(0)
