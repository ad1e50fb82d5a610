"""Simulates two hosts with several links between them, using network namespaces.

The program itself is the near host, in namespaces of its own (`in_own_network`). Link n has the NIC
`near{n}` here, and the address 10.9.n.2 at the far host.
"""

import logging
import subprocess
import sys
import threading
from contextlib import ExitStack, contextmanager
from pathlib import Path

import numpy as np
from builders import same_package
from nodes import NodeProcess
from pool import bytes_of, keys_of, put, read

import kvstore

TOKEN = "s" * 40
PORT = 7400
BLOCKS = 128  # This many blocks make 8 MiB.
FAR = ("ip", "netns", "exec", "far")


def in_own_network(file: str, *words: object, timeout_s: float = 200) -> str:
    """Runs a Python file, and returns its output."""
    environment = same_package()
    environment["PYTHONPATH"] += f":{Path(__file__).parent}"
    command = ["unshare", "-rnmpf", "--mount-proc", "--kill-child", sys.executable, file]
    done = subprocess.run(
        [*command, *map(str, words)],
        env=environment,
        capture_output=True,
        text=True,
        timeout=timeout_s,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def run(words: str, *, far: bool = False) -> None:
    subprocess.run([*(FAR if far else ()), *words.split()], check=True)


class Links(ExitStack):
    def __init__(self, folder: Path, count: int) -> None:
        super().__init__()
        self.folder, self.count = folder, count
        (folder / "token").write_text(TOKEN)
        (folder / "token").chmod(0o600)
        run("mount -t tmpfs none /run")
        run("mount -t sysfs none /sys")  # A new sysfs mount shows this namespace's NICs.
        run("ip netns add far")
        self._wire()

    def _wire(self) -> None:
        for n in range(self.count):
            run(f"ip link add near{n} type veth peer name far{n} netns far")
        for side, host in (("near", 1), ("far", 2)):
            run("ip link set lo up", far=host == 2)
            for n in range(self.count):
                run(f"ip address add 10.9.{n}.{host}/24 dev {side}{n}", far=host == 2)
                run(f"ip link set {side}{n} up", far=host == 2)

    def are_up(self) -> bool:
        """Returns whether all links are up. The kernel may report that up to a second late."""
        shown = [subprocess.check_output([*host, "ip", "link"], text=True) for host in ((), FAR)]
        return all(each.count("state UP") == self.count for each in shown)

    def addresses(self, port: int = PORT, host: int = 2) -> list[str]:
        return [f"10.9.{n}.{host}:{port}" for n in range(self.count)]

    def node(self, port: int = PORT, **options) -> NodeProcess:
        """Starts a node on the far host."""
        options = {"listen": self.addresses(port), "host": FAR, **options}
        node = NodeProcess(self.folder, token_file=self.folder / "token", **options)
        self.callback(node.kill)
        return node

    def connect(self, address: str, spec: kvstore.BlockSpec, **options) -> kvstore.Store:
        options = {"transport": "tcp", "token": TOKEN, **options}
        return self.enter_context(kvstore.connect(address, spec, **options))

    def limit(self, n: int, mbit: float) -> None:
        for side in ("near", "far"):
            shaping = f"tbf rate {mbit}mbit burst 128kb latency 20ms"
            run(f"tc qdisc replace dev {side}{n} root {shaping}", far=side == "far")

    def drop(self, n: int, sides: tuple[str, ...] = ("near", "far")) -> None:
        """Silently drops the packets that `sides` send on link `n`, like a dead switch."""
        for side in sides:
            peer = f"10.9.{n}.{2 if side == 'near' else 1}"
            entry = f"{peer} lladdr 02:00:00:00:00:99 dev {side}{n}"
            run(f"ip neighbour replace {entry}", far=side == "far")

    def restore(self, n: int) -> None:
        for side in ("near", "far"):
            run(f"ip neighbour flush dev {side}{n} nud all", far=side == "far")
            run(f"ip link set {side}{n} up", far=side == "far")


class Programs:
    """Decorates tests so that each runs in a network namespace, as `python FILE NAME FOLDER`."""

    def __init__(self, file: str) -> None:
        self._file, self._tests, self.warnings = file, {}, []

    def __call__(self, test):
        self._tests[test.__name__] = test

        def run_it(tmp_path):
            in_own_network(self._file, test.__name__, tmp_path)

        return run_it

    def keep_warnings(self) -> None:
        handler = logging.StreamHandler()
        handler.addFilter(lambda line: self.warnings.append(line.getMessage()) or True)
        logging.getLogger("kvstore").addHandler(handler)

    def main(self, words: list[str], links: int) -> None:
        self.keep_warnings()
        with Links(Path(words[1]), links) as made:
            self._tests[words[0]](made)


def states(store):
    return [path.state for path in store.paths()]


def carried(store, call):
    """Returns each path's share of the call's bytes."""
    before = store.paths()
    call()
    moved = [
        now.sent_bytes + now.received_bytes - then.sent_bytes - then.received_bytes
        for then, now in zip(before, store.paths(), strict=True)
    ]
    return [each / sum(moved) for each in moved]


def round_trip(store, chain, blocks=BLOCKS):
    put(store, chain, blocks)
    assert read(store, chain, blocks) == blocks
    out = np.empty_like(bytes_of(chain, blocks))
    assert store.get(keys_of(store, chain, blocks), out).ok
    assert (out == bytes_of(chain, blocks)).all()
    assert store.remove(keys_of(store, chain, blocks)) == blocks


@contextmanager
def traffic(store):
    """Runs calls of all sizes in the background, and checks that none fails."""
    failures, stop = [], threading.Event()

    def work(first, blocks):
        try:
            for chain in range(first, first + 100_000):
                round_trip(store, chain, blocks)
                if stop.is_set():
                    return
        except Exception as error:
            failures.append(error)

    threads = [threading.Thread(target=work, args=(n * 100_000, n)) for n in (1, 4, BLOCKS)]
    for thread in threads:
        thread.start()
    try:
        yield
    finally:
        stop.set()
        for thread in threads:
            thread.join()
        if failures:
            raise failures[0]
