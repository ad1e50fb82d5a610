"""Runs NIXL and kvstore transfers in one process: `python beside_nixl.py NODE STEP...`.

The script runs the steps in order, then prints which copies of UCX are loaded.
"""

import ctypes
import importlib
import json
import logging
import os
import sys
import time
from contextlib import ExitStack
from pathlib import Path

import numpy as np

import kvstore
from kvstore.notices import log_notices

SIZE = 1 << 20
stores = ExitStack()


def store():
    spec, block = kvstore.BlockSpec("model", block_bytes=SIZE), os.urandom(SIZE)
    made = stores.enter_context(kvstore.connect(sys.argv[1], spec, transport="ucx", timeout_s=30))
    back = bytearray(SIZE)
    assert made.put([block[:8]], [block]).ok
    assert made.get([block[:8]], [back]).ok
    assert (made.transport, back) == ("ucx", block)


def nixl():
    from nixl import nixl_agent

    source, target = np.frombuffer(bytearray(os.urandom(SIZE)), np.uint8), np.zeros(SIZE, np.uint8)
    owner, reader = nixl_agent("owner"), nixl_agent("reader")
    there = owner.register_memory([(source.ctypes.data, SIZE, 0, "")], "DRAM").trim()
    here = reader.register_memory([(target.ctypes.data, SIZE, 0, "")], "DRAM").trim()
    reader.add_remote_agent(owner.get_agent_metadata())
    read = reader.initialize_xfer("READ", here, there, "owner")
    reader.transfer(read)
    while reader.check_xfer_state(read) == "PROC":
        time.sleep(0.01)
    reader.release_xfer_handle(read)
    assert (source == target).all()


def import_nixl():
    importlib.import_module("nixl")


def nixl_hears():
    """Asserts that NIXL's UCX still gets the munmap events that its registration cache needs."""
    (path,) = {each for each in copies() if "nixl" in each.parent.name}
    theirs, unmapped = ctypes.CDLL(path), 1 << 17
    assert theirs.ucm_test_events(unmapped) & 255 == 0


def copies():
    return {Path(each) for each in Path("/proc/self/maps").read_text().split() if "/libucp" in each}


def other_ucx():
    ctypes.CDLL(os.environ["OTHER_UCX"])


if __name__ == "__main__":
    logging.getLogger("kvstore").addHandler(logging.StreamHandler(sys.stdout))
    with stores:
        for step in sys.argv[2:]:
            globals()[step]()
    log_notices()
    print(json.dumps(sorted(each.parent.name for each in copies())), flush=True)
    if "nixl" in sys.modules:
        os._exit(0)  # The libnl in NIXL's wheel can crash at exit, even without kvstore.
