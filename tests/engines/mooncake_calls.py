"""Makes random calls to whichever `mooncake.store` is importable, and prints their results.

    python mooncake_calls.py ADDRESS SEED CALLS [tensors | probes]

If ADDRESS is `-`, the script starts the Mooncake wheel's own master. The calls depend only on the
seed, and avoid the differences that docs/mooncake.md lists. `tensors` adds the tensor calls, which
need PyTorch, and `probes` adds the calls that are new in 0.3.14.
"""

import ctypes
import importlib
import json
import math
import random
import socket
import subprocess
import sys
import time
import zlib
from contextlib import ExitStack
from pathlib import Path

import numpy as np
from mooncake import store as mooncake

KEYS = [*(f"key{number}" for number in range(20)), "ключ", "long" * 200]
SIZES = (1, 2, 7, 100, 4096, 5000, 70000)
SHAPES = ((), (1,), (7,), (0, 3), (3, 5), (2, 3, 64), (1,) * 8, (1,) * 9)
DTYPES = ["float32", "float64", "float16", "bfloat16", "float8_e4m3fn", "float8_e5m2", "bool"]
DTYPES += [f"{sign}int{bits}" for sign in ("", "u") for bits in (8, 16, 32, 64)]
SLOT = 1 << 18  # Each item of a call gets this many bytes of the target buffer.


class Calls:
    """Calls the store with random arguments. Methods are named after the store calls they make."""

    def __init__(self, store, seed):
        self.store, self.random = store, random.Random(seed)
        self.source = np.frombuffer(bytearray(self.random.randbytes(SLOT)), np.uint8)
        self.target = np.zeros(16 * SLOT, np.uint8)
        for memory in (self.source, self.target):
            assert store.register_buffer(memory.ctypes.data, memory.nbytes) == 0

    def key(self):
        return self.random.choice([*KEYS, ""])

    def keys(self):
        return self.random.sample([*KEYS, ""], self.random.randint(1, 5))

    def size(self):
        return 0 if self.random.random() < 0.05 else self.random.choice(SIZES)

    def start(self):
        return self.source.ctypes.data + self.random.randrange(SLOT // 2)

    def value(self):
        return self.random.randbytes(self.size())

    def slot(self, number):
        return self.target.ctypes.data + number * SLOT

    def config(self):
        config = mooncake.ReplicateConfig()
        config.replica_num = self.random.choice([1] * 12 + [2, 2, 0])
        config.with_hard_pin = self.random.random() < 0.2
        if self.random.random() < 0.2:
            config.soft_pin_action = mooncake.SoftPinAction.ENABLE
        return config

    def mostly(self, items):
        """Returns `items`, occasionally without the last one, to test mismatched list lengths."""
        return items[:-1] if self.random.random() < 0.04 else items

    def cut(self, size):
        """Splits `size` into one to three random sizes."""
        cuts = sorted(self.random.randint(0, size) for _ in range(self.random.randrange(3)))
        return [end - start for start, end in zip([0, *cuts], [*cuts, size], strict=True)]

    def put(self):
        return self.store.put(self.key(), self.value(), self.config())

    def put_parts(self):
        parts = [self.value() for _ in range(self.random.randint(0, 3))]
        return self.store.put_parts(self.key(), *parts, config=self.config())

    def put_batch(self):
        keys = [key for key in self.keys() if key]
        return self.store.put_batch(keys, self.mostly([self.value() for _ in keys]))

    def put_from(self):
        return self.store.put_from(self.key(), self.start(), self.size(), self.config())

    def put_from_with_metadata(self):
        starts = self.start(), self.start()
        key, size, more = self.key(), self.size(), self.size()
        return -abs(self.store.put_from_with_metadata(key, *starts, size, more if size else 0))

    def batch_put_from(self):
        keys = self.keys()
        starts, sizes = self.mostly([self.start() for _ in keys]), [self.size() for _ in keys]
        return self.store.batch_put_from(keys, starts, sizes, self.config())

    def batch_put_from_multi_buffers(self):
        keys = self.keys()
        sizes = [self.cut(self.size()) for _ in keys]
        starts = self.mostly([[self.start() for _ in row] for row in sizes])
        return self.store.batch_put_from_multi_buffers(keys, starts, sizes, self.config())

    def put_session(self):
        keys = self.keys()
        sizes = [self.size() for _ in keys]
        found = [self.store.batch_put_session_start(keys, sizes)]
        pieces = [self.cut(size)[::-1] for size in sizes]
        offsets = [[sum(row[i + 1 :]) for i in range(len(row))] for row in pieces]
        starts = [[self.start() for _ in row] for row in pieces]
        found.append(self.store.batch_put_from_multi_buffer_ranges(keys, starts, pieces, offsets))
        found.append(self.store.batch_is_exist(keys))
        if self.random.random() < 0.3:
            found.append(self.store.batch_put_session_revoke(keys[:2]))
        return [*found, self.store.batch_put_session_end(keys)]

    def upsert(self):
        return self.store.upsert(self.key(), self.value(), self.config())

    def upsert_parts(self):
        parts = [self.value() for _ in range(self.random.randint(0, 3))]
        return self.store.upsert_parts(self.key(), *parts, config=self.config())

    def upsert_batch(self):
        keys = [key for key in self.keys() if key]
        return self.store.upsert_batch(keys, self.mostly([self.value() for _ in keys]))

    def upsert_from(self):
        return self.store.upsert_from(self.key(), self.start(), self.size(), self.config())

    def batch_upsert_from(self):
        keys = self.keys()
        starts, sizes = self.mostly([self.start() for _ in keys]), [self.size() for _ in keys]
        return self.store.batch_upsert_from(keys, starts, sizes, self.config())

    def is_exist(self):
        return self.store.is_exist(self.key()), self.store.batch_is_exist(self.keys())

    def get_size(self):
        return self.store.get_size(self.key())

    def get(self):
        return self.store.get(self.key()), self.store.get_batch(self.keys())

    def get_buffer(self):
        found = [self.store.get_buffer(self.key()), *self.store.batch_get_buffer(self.keys())]
        return [each and [each.size(), len(each), bytes(memoryview(each))] for each in found]

    def get_into(self):
        return self.store.get_into(self.key(), self.slot(0), self.size())

    def batch_get_into(self):
        keys = self.keys()
        slots = self.mostly([self.slot(i) for i in range(len(keys))])
        return self.store.batch_get_into(keys, slots, [self.size() for _ in keys])

    def batch_get_into_multi_buffers(self):
        keys = self.keys()
        draws = [(key, self.random.random()) for key in keys]
        rooms = [self.store.get_size(key) - (draw < 0.2) + (draw > 0.9) for key, draw in draws]
        sizes = [self.cut(max(room, 0)) for room in rooms]
        slots = [[self.slot(3 * i + j) for j in range(len(row))] for i, row in enumerate(sizes)]
        found = self.store.batch_get_into_multi_buffers(keys, self.mostly(slots), sizes)
        for i, code in enumerate(found):
            if code == -800:  # What a failed transfer leaves behind is not defined.
                self.target[3 * i * SLOT : 3 * (i + 1) * SLOT] = 0
        return found

    def ranges(self, keys):
        """Returns two random sizes and two random object offsets for each key."""
        small = (1, 1, 2, 3, 90, 4000)
        return [[self.random.choices(small, k=2) for _ in keys] for _ in range(2)]

    def get_into_ranges(self):
        keys = self.keys()
        sizes, offsets = self.ranges(keys)
        places = [[SLOT * 2 * i, SLOT * (2 * i + 1)] for i in range(len(keys))]
        return self.store.get_into_ranges([self.slot(0)], [keys], [places], [offsets], [sizes])

    def get_session(self):
        keys = self.keys()
        sizes, offsets = self.ranges(keys)
        slots = [[self.slot(2 * i), self.slot(2 * i + 1)] for i in range(len(keys))]
        return [
            self.store.batch_get_session_start(keys[1:]),
            self.store.batch_get_into_multi_buffer_ranges(keys, slots, sizes, offsets),
            self.store.batch_get_session_end(keys),
            self.store.batch_get_into_multi_buffer_ranges(keys, slots, sizes, offsets),
        ]

    def get_replica_desc(self):
        found = self.store.batch_get_replica_desc(self.keys())
        sizes = {
            key: each[0].get_memory_descriptor().buffer_descriptor.size
            for key, each in found.items()
        }
        return sorted((key[:9], size) for key, size in sizes.items())

    def remove(self):
        return self.store.remove(self.key(), True), self.store.batch_remove(self.keys() * 2, True)

    def remove_by_regex(self):
        pattern = self.random.choice(["^key1", "[2-5]$", "y7", "(", "^long"])
        return self.store.remove_by_regex(pattern, True)

    def remove_all(self):
        return self.store.remove_all(True) if self.random.random() < 0.2 else None

    def register_buffer(self):
        spare = np.zeros(64, np.uint8)
        start, size = spare.ctypes.data, self.random.choice([0, 64])
        found = [self.store.register_buffer(start, size), self.store.register_buffer(start, size)]
        found += [self.store.unregister_buffer(start), self.store.unregister_buffer(start)]
        return [-600 if code == -12 else code for code in found]


class TensorCalls(Calls):
    """Adds the tensor calls. Plain gets read the same objects, so tensor headers are
    compared too.
    """

    def __init__(self, store, seed):
        super().__init__(store, seed)
        self.torch = importlib.import_module("torch")

    def tensor(self):
        """Returns a random tensor, or occasionally a value that Mooncake rejects."""
        draw, shape = self.random.random(), self.random.choice(SHAPES)
        dtype = getattr(self.torch, "complex64" if draw < 0.03 else self.random.choice(DTYPES))
        data = bytearray(self.random.randbytes(math.prod(shape) * dtype.itemsize))
        if dtype == self.torch.bool:
            data = bytearray(each & 1 for each in data)
        if draw > 0.97:
            return data
        if not data:
            return self.torch.empty(shape, dtype=dtype)
        tensor = self.torch.frombuffer(data, dtype=dtype).reshape(shape)
        return tensor.transpose(0, -1) if draw > 0.9 else tensor

    def shown(self, tensor):
        if not isinstance(tensor, self.torch.Tensor):
            return tensor
        data = ctypes.string_at(tensor.data_ptr(), tensor.nbytes)
        return str(tensor.dtype), tensor.shape, data

    def verb(self):
        return self.random.choice(["put", "upsert"])

    def write_tensor(self):
        return getattr(self.store, f"{self.verb()}_tensor")(self.key(), self.tensor())

    def pub_tensor(self):
        call = self.random.choice([self.store.pub_tensor, self.store.upsert_pub_tensor])
        return call(self.key(), self.tensor(), self.config())

    def batch_write_tensor(self):
        keys = self.keys()
        tensors = self.mostly([self.tensor() for _ in keys])
        return getattr(self.store, f"batch_{self.verb()}_tensor")(keys, tensors)

    def batch_pub_tensor(self):
        keys, store = self.keys(), self.store
        call = self.random.choice([store.batch_pub_tensor, store.batch_upsert_pub_tensor])
        return call(keys, self.mostly([self.tensor() for _ in keys]), self.config())

    def get_tensor(self):
        found = [self.store.get_tensor(self.key()), *self.store.batch_get_tensor(self.keys())]
        return list(map(self.shown, found))

    def get_tensor_into(self):
        keys = self.keys()
        slots = self.mostly([self.slot(i + 1) for i in range(len(keys))])
        found = self.store.batch_get_tensor_into(keys, slots, [self.size() for _ in keys])
        found.append(self.store.get_tensor_into(self.key(), self.slot(0), self.size()))
        return list(map(self.shown, found))

    def write_tensor_from(self):
        """Reads objects into buffers and writes them back as tensors, even if they are not
        tensors.
        """
        keys = self.keys()[:2]
        slots = [self.slot(i) for i in range(len(keys))]
        sizes = [max(0, self.store.get_into(self.key(), slot, SLOT)) for slot in slots]
        one = getattr(self.store, f"{self.verb()}_tensor_from")(self.key(), slots[0], sizes[0])
        call = getattr(self.store, f"batch_{self.verb()}_tensor_from")
        return -abs(one), call(keys, self.mostly(slots), sizes)


class ProbeCalls(Calls):
    """Adds the engine-facing calls that Mooncake 0.3.14 introduced."""

    def probe_key(self):
        return self.store.probe_key(self.key()), self.store.batch_probe_key(self.keys())

    def probe_by_policy(self):
        keys, size = self.keys(), self.random.randrange(3)
        policy = self.random.choice(["none", "LastHitOnly"])
        return policy, size, self.store.batch_probe_key(keys, policy=policy, candidate_size=size)

    def is_exist_with_options(self):
        options = mooncake.ExistOptions()
        options.prefetch_to_memory = self.random.random() < 0.7
        one = self.store.is_exist(self.key(), options)
        return one, self.store.batch_is_exist(self.keys(), options=options)

    def put_with_labels(self):
        keys, config = self.keys(), self.config()
        names = ["session_ids", "residency_affinity_ids", "preferred_hca_names"]
        name = self.random.choice([*names, "per_key_preferred_hca_names"])
        setattr(config, name, ["a" if name in names else ["a"]] * len(keys))
        starts, sizes = [self.start() for _ in keys], [self.size() for _ in keys]
        return name, self.store.batch_put_from(keys, starts, sizes, config)


HELPERS = {"key", "keys", "size", "start", "value", "slot", "config", "mostly", "cut", "ranges"}
HELPERS |= {"tensor", "shown", "verb"}


def names_in(kind):
    return [name for name in vars(kind) if name[0] != "_" and name not in HELPERS]


def start_master(stack, *flags):
    """Starts Mooncake's master, which listens on all interfaces and so needs a private network."""
    assert [name for _, name in socket.if_nameindex() if name.startswith(("eth", "en"))] == []
    program = Path(sys.modules["mooncake"].__path__[0], "mooncake_master")
    command = [program, "--port=50051", *flags]
    master = stack.enter_context(subprocess.Popen(command, stdout=sys.stderr))
    stack.callback(master.kill)
    for _ in range(300):
        with socket.socket() as probe:
            if probe.connect_ex(("127.0.0.1", 50051)) == 0:
                break
        time.sleep(0.1)
    return "127.0.0.1:50051"


def main(address, seed, count, more=""):
    with ExitStack() as stack:
        store = mooncake.MooncakeDistributedStore()
        master = start_master(stack) if address == "-" else address
        assert store.setup("127.0.0.1", "P2PHANDSHAKE", 256 << 20, 64 << 20, "tcp", "", master) == 0
        stack.callback(store.close)
        kind = {"": Calls, "tensors": TensorCalls, "probes": ProbeCalls}[more]
        calls, names = kind(store, int(seed)), names_in(Calls) + names_in(kind) * (4 if more else 0)
        for _ in range(int(count)):
            name = calls.random.choice(names)
            result = [getattr(calls, name)()]
            if "into" in name or name == "get_session":
                result.append(zlib.crc32(calls.target))
            shown = json.dumps(result, default=lambda data: f"{len(data)}:{zlib.crc32(data):x}")
            print(name, shown.replace(" ", ""))


if __name__ == "__main__":
    main(*sys.argv[1:])
