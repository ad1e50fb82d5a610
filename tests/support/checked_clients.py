"""Provides clients that run while faults are injected into a cluster, and verify all reads.

Each client has a thread that calls `step` at a steady pace. Failed calls are counted, and
correctness violations are counted under the names in NEVER. `Verdicts` compares the
cluster's health verdict with what the other clients get.
"""

import itertools
import os
import random
import threading
import time
import traceback
from collections import Counter, deque

import numpy as np
from builders import block, blocks, is_block
from nodes import until

import kvstore
from kvstore.cli.health import health_at
from kvstore.integrations.mooncake import MooncakeDistributedStore, ReplicateConfig

BLOCK_BYTES, CHAIN_BLOCKS = 16384, 16
NEVER = ("wrong blocks", "returned blocks", "older values", "crashed clients", "false verdicts")
FAILED_S = 30  # The verdict may not be healthy once a client has failed for this long.


class Workload:
    period_s = 0.25

    def __init__(self):
        self.counts = Counter()
        self.failures = []  # Each has its time, and says what has failed and why.
        self.lock = threading.Lock()  # The lock guards all members, and is held during a step.
        # Every step since this time has failed. It is None after a step without a failure.
        self.failing_since, self._has_failed = None, False
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)

    def __enter__(self):
        self._thread.start()
        return self

    def __exit__(self, *_):
        self._stop.set()
        self._thread.join()

    def _run(self):
        pause_s = 0
        while not self._stop.wait(pause_s):
            began = time.monotonic()
            with self.lock:
                self._has_failed = False
                try:
                    self.step()
                except kvstore.KvstoreError as error:
                    self.fail(f"{type(self).__name__}: {type(error).__name__}", error)
                except Exception:
                    traceback.print_exc()
                    self.counts["crashed clients"] += 1
                    return
                self.failing_since = (self.failing_since or began) if self._has_failed else None
            pause_s = max(began + self.period_s - time.monotonic(), 0.002)

    def fail(self, name, why):
        self.counts[name] += 1
        self.failures.append((time.monotonic(), f"{name}: {why}"))
        self._has_failed = True

    def read(self, store, keys, numbers):
        """Reads and verifies blocks, and returns the numbers of those that were found."""
        out = np.zeros((len(numbers), BLOCK_BYTES), np.uint8)
        result = store.get(keys, out)
        self._has_failed |= not set(result) <= {kvstore.Status.OK, kvstore.Status.MISS}
        statuses = zip(numbers, result, out, strict=True)
        came = {number: got for number, status, got in statuses if status is kvstore.Status.OK}
        self.counts["read blocks"] += len(came)
        self.counts["wrong blocks"] += sum(not is_block(got, n) for n, got in came.items())
        return set(came)


class Verdicts(Workload):
    """Asks for the verdict, which must not be healthy while one of `clients` keeps failing."""

    period_s = 2

    def __init__(self, address, token, clients):
        super().__init__()
        self._address, self._token, self._clients = address, token, clients

    def _failing(self):
        since = {each.failing_since for each in self._clients if each is not self} - {None}
        return {began for began in since if time.monotonic() - began >= FAILED_S}

    def problems(self):
        return health_at(self._address, self._token).problems

    def step(self):
        failing = self._failing()
        try:
            is_healthy = not self.problems()
        except kvstore.NodeUnavailable:
            is_healthy = False
        if failing & self._failing():
            self.counts["false verdicts" if is_healthy else "verdicts on failing traffic"] += 1


def chain_of(store, chain):
    """Returns a chain's keys and block numbers."""
    first = chain * CHAIN_BLOCKS
    return store.keys([chain + 1] * 16 * CHAIN_BLOCKS), range(first, first + CHAIN_BLOCKS)


class Prompts(Workload):
    """Keeps the tiers full by putting new prompts, and reads each prompt again later.

    At this pace, blocks stay cached several times longer than the interval between their reads,
    even with one node down. Any copy between nodes is therefore caused by a fault, not by traffic.
    """

    period_s = 0.75
    READ_AFTER = 8  # A prompt is read again after this many newer prompts.

    def __init__(self, store, first):
        super().__init__()
        self._store, self._chains = store, itertools.count(first)

    def step(self):
        chain = next(self._chains)
        keys, numbers = chain_of(self._store, chain)
        result = self._store.put(keys, blocks(numbers, BLOCK_BYTES))
        self.counts["puts"] += result.ok
        if not result.ok:
            self.fail("failed puts", {status.name for status in result})
        self.counts["puts with one replica"] += result.ok and result.replicas < 2
        self.read(self._store, *chain_of(self._store, chain - self.READ_AFTER))


class Documents(Workload):
    """Reads the same prompts in turn. It never puts one again, so a loss stays visible."""

    CHAINS = 80
    period_s = 0.05

    def __init__(self, store):
        super().__init__()
        self._store, self._turns = store, itertools.cycle(range(self.CHAINS))
        self.numbers, self._watched = {}, set()
        self.asked = self.served = 0
        for chain in range(self.CHAINS):
            keys, numbers = chain_of(store, chain)
            until(lambda keys=keys, n=numbers: store.put(keys, blocks(n, BLOCK_BYTES)).ok)
            self.numbers |= zip((key.tobytes() for key in keys.array), numbers, strict=True)

    def watch(self, keys):
        """From now on `asked` and `served` count the reads of these blocks."""
        with self.lock:
            self._watched = {self.numbers[key] for key in keys}
            self.asked = self.served = 0

    def step(self):
        keys, numbers = chain_of(self._store, next(self._turns))
        self.asked += len(self._watched.intersection(numbers))
        self.served += len(self._watched & self.read(self._store, keys, numbers))

    def missed(self):
        with self.lock:
            return self.asked - self.served

    def readable(self):
        """Returns how many of the watched blocks can be read now."""
        with self.lock:
            chains = (chain_of(self._store, chain) for chain in range(self.CHAINS))
            return sum(len(self._watched & self.read(self._store, *each)) for each in chains)


class MixedSizes(Workload):
    """Puts blocks of 4 to 512 KiB, which makes the full disks pack their regions."""

    period_s = 0.5

    def __init__(self, store, seed):
        super().__init__()
        self._store, self._chooser, self._sizes = store, random.Random(seed), []

    def step(self):
        number = len(self._sizes)
        self._sizes.append(4096 << self._chooser.randrange(8))
        self._store.put([str(number)], [block(number, self._sizes[number])])
        number = self._chooser.randint(max(0, number - 100), number)
        if self._store.get([str(number)], [out := bytearray(self._sizes[number])]).ok:
            self.counts["wrong blocks"] += not is_block(out, number)


class Removals(Workload):
    """Removes blocks of all ages, and checks with a second client that they stay removed."""

    AT_ONCE, LIVE, LOOKED_AT = 4, 160, 256

    def __init__(self, writer, reader):
        super().__init__()
        self._writer, self._reader = writer, reader
        self._numbers, self._live, self._removed = itertools.count(), deque(), []
        self._returned = set()

    def step(self):
        new = list(itertools.islice(self._numbers, self.AT_ONCE))
        self._writer.put(list(map(str, new)), blocks(new, BLOCK_BYTES), chain=False)
        self._live += new[1:]
        # The old blocks are on SSD by now, while the new one may not be indexed yet.
        doomed = [new[0], *(self._live.popleft() for _ in range(len(self._live) - self.LIVE))]
        self._look_for(self._removed[-self.LOOKED_AT :])
        self._writer.remove(list(map(str, doomed)))
        self._removed += doomed
        self.counts["removed blocks"] += len(doomed)
        self._look_for(doomed)

    def look_for_all(self):
        with self.lock:
            self._look_for(self._removed)

    def _look_for(self, numbers):
        if numbers:
            self._returned |= self.read(self._reader, list(map(str, numbers)), numbers)
            self.counts["returned blocks"] = len(self._returned)


class Upserts(Workload):
    """Replaces objects through Mooncake's API, and reads them with another client. A value is its
    generation in 8 bytes, and then a payload.
    """

    OBJECTS, PAYLOAD_BYTES = 24, 4096

    def __init__(self, address, token):
        super().__init__()
        os.environ.update(KVSTORE_TOKEN_FILE=str(token), KVSTORE_MOONCAKE_TRANSPORT="tcp")
        self._writer, self._reader = MooncakeDistributedStore(), MooncakeDistributedStore()
        for client in (self._writer, self._reader):
            assert client.setup("localhost", master_server_addr=address) == 0
        self._config = ReplicateConfig()
        self._config.replica_num = 2
        self._generations, self._acknowledged = itertools.count(1), {}

    def __exit__(self, *_):
        super().__exit__()
        self._writer.close()
        self._reader.close()

    def step(self):
        generation = next(self._generations)
        number = generation % self.OBJECTS
        value = b"%08d" % generation + block(number, self.PAYLOAD_BYTES, generation).tobytes()
        if (code := self._writer.upsert(str(number), value, self._config)) == 0:
            self._acknowledged[number] = generation
            self.counts["upserts"] += 1
        else:
            self.fail("failed upserts", f"code {code}")
        values = self._reader.get_batch(list(map(str, self._acknowledged)))
        for (number, least), got in zip(self._acknowledged.items(), values, strict=True):
            if got:
                self._check(number, least, got)

    def _check(self, number, least, got):
        generation = int(got[:8]) if got[:8].isdigit() else 0
        self.counts["read values"] += 1
        if got[8:] != block(number, self.PAYLOAD_BYTES, generation).tobytes():
            self.counts["wrong blocks"] += 1
        elif generation < least:
            self.counts["older values"] += 1
