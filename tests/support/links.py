"""Two hosts with several links between them, as network namespaces.

The program itself is the near host, in namespaces of its own (`in_own_network`). Link n has the NIC
`near{n}` here, and the address 10.9.n.2 at the far host.
"""

import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

from builders import same_package
from nodes import NodeProcess

import kvstore

TOKEN = "s" * 40
PORT = 7400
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
        run("ip netns add far")
        for n in range(count):
            run(f"ip link add near{n} type veth peer name far{n} netns far")
        for side, host in (("near", 1), ("far", 2)):
            run("ip link set lo up", far=host == 2)
            for n in range(count):
                run(f"ip address add 10.9.{n}.{host}/24 dev {side}{n}", far=host == 2)
                run(f"ip link set {side}{n} up", far=host == 2)

    def addresses(self, port: int = PORT, host: int = 2) -> list[str]:
        return [f"10.9.{n}.{host}:{port}" for n in range(self.count)]

    def node(self, port: int = PORT, **options) -> NodeProcess:
        """It runs on the far host."""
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
        """What these sides send is lost without an error, as behind a dead switch."""
        for side in sides:
            peer = f"10.9.{n}.{2 if side == 'near' else 1}"
            entry = f"{peer} lladdr 02:00:00:00:00:99 dev {side}{n}"
            run(f"ip neighbour replace {entry}", far=side == "far")

    def restore(self, n: int) -> None:
        for side in ("near", "far"):
            run(f"ip neighbour flush dev {side}{n} nud all", far=side == "far")
            run(f"ip link set {side}{n} up", far=side == "far")
