"""Simulates two hosts, each with a management NIC (0) and fast NICs, on a router or a switch.

As in links.py, this program is the near host. NIC n is `near{n}` on it, and `far{n}` on the other
host. Both default routes use NIC 0.
"""

import json
import subprocess
from pathlib import Path

from links import FAR, PORT, Links, run

ROUTINGS = ("by destination", "by source", "flat", "flat, by source")
FAST = {1, 2, 3}


class Fabric(Links):
    def __init__(self, folder: Path, routing: str, count: int = 4) -> None:
        self.routing = routing
        super().__init__(folder, count)

    def ip(self, n: int, host: int) -> str:
        return f"10.9.0.{host}{n}" if "flat" in self.routing else f"10.{n}.{host}.2"

    def addresses(self, port: int = PORT, host: int = 2) -> list[str]:
        return [f"{self.ip(n, host)}:{port}" for n in range(self.count)]

    def _wire(self) -> None:
        run("ip netns add between")
        run("ip netns exec between sysctl -qw net.ipv4.ip_forward=1")
        run("ip -n between link add switch up type bridge")
        for side, host in (("near", 1), ("far", 2)):
            far = host == 2
            run("ip link set lo up", far=far)
            for setting in ("rp_filter=2", "arp_ignore=1", "arp_announce=2"):
                run(f"sysctl -qw net.ipv4.conf.all.{setting}", far=far)
            for n in range(self.count):
                nic = f"{side}{n}"
                run(f"ip link add {nic} type veth peer name {nic} netns between", far=far)
                run(f"ip address add {self.ip(n, host)}/24 dev {nic}", far=far)
                if "flat" in self.routing:
                    run(f"ip -n between link set {nic} up master switch")
                else:
                    run(f"ip -n between link set {nic} up")
                    run(f"ip -n between address add 10.{n}.{host}.1/24 dev {nic}")
                if "source" in self.routing:
                    run(f"ip rule add from {self.ip(n, host)} table 10{n}", far=far)
                self.bring_up(n, host)

    def bring_up(self, n: int, host: int = 1) -> None:
        """Brings a link up, and adds its routes, which the kernel drops when a link goes down."""
        nic, far = f"far{n}" if host == 2 else f"near{n}", host == 2
        way = f"dev {nic}" if "flat" in self.routing else f"via 10.{n}.{host}.1"
        run(f"ip link set {nic} up", far=far)
        if n == 0:
            run(f"ip route add default {way}", far=far)
        if self.routing == "by destination":
            run(f"ip route add 10.{n}.0.0/16 {way}", far=far)
        elif self.routing != "flat":
            run(f"ip route add default {way} table 10{n}", far=far)

    def busy_nics(self, work) -> list[set[int]]:
        """Returns for each host the NICs that send or receive over 512 KiB during `work`."""

        def counts(host):
            shown = subprocess.check_output(
                [*host, "ip", "-s", "-j", "link", "show", "type", "veth"]
            )
            return {
                (int(nic["ifname"][-1]), way): nic["stats64"][way]["bytes"]
                for nic in json.loads(shown)
                for way in ("rx", "tx")
            }

        before = [counts(host) for host in ((), FAR)]
        work()
        return [
            {n for (n, way), count in counts(host).items() if count - then[n, way] > 512 << 10}
            for host, then in zip(((), FAR), before, strict=True)
        ]
