"""Tests that removals succeed and persist in a full cluster with node churn and a dead disk.

Every minute a node is drained, crashes or loses its host, and is replaced as by an autoscaler. Each
new node has a new address, and nobody runs `kvstore forget` before the end.
"""

import itertools
import sys
import time
from base64 import b64decode, b64encode
from contextlib import suppress
from pathlib import Path
from subprocess import CalledProcessError

import pytest
from checked_clients import Workload
from journals import limit_file_size
from links import run
from sites import NETWORKS, NODES
from test_drill import REMOVED, Drill, check_drill

MINUTES, SILENCE_S = 20, 30
CALL_S = 6  # A call that starts while a node is unresponsive fails within this many seconds.
LEVEL = 1.25


@pytest.mark.long
@pytest.mark.timeout(1800)
def test_removals_go_on_while_a_node_is_replaced_every_minute(tmp_path, capsys):
    check_drill(__file__, tmp_path, capsys, timeout_s=1700)


class Sweeps(Workload):
    """Removes many keys, so that the backlog of removals for lost nodes reaches its size limit."""

    period_s = 1

    def __init__(self, store):
        super().__init__()
        self._store, self._numbers = store, itertools.count()

    def step(self):
        self._store.remove([f"swept {n}" for n in itertools.islice(self._numbers, 500)])


class Churn(Drill):
    def run(self):
        self.fill()
        self.add(Sweeps(self.site.connect(REMOVED)))
        self.excused, sizes = self.failures(), []
        for minute in range(MINUTES):
            end = time.monotonic() + 60
            # Fail all file writes of node 0, including its log; this node is never replaced.
            if minute == 1:
                limit_file_size(self.site.nodes[0].pid, 0)
            way = (self.scale_in, self.crash, self.vanish)[minute % 3]
            self.attempt(self.replace, way, NODES + minute)
            time.sleep(max(0, end - time.monotonic()))
            sizes.append(self.live_bytes())
            failed, self.excused = self.failures() - self.excused, self.failures()
            self.say(f"{way.__name__}: {failed} calls fail; etcd has {sizes[-1]} bytes", not failed)
            for at, text in sorted(each for client in self.clients for each in client.failures):
                if failed and at >= end - 60:
                    self.say(f"{at - end + 60:.0f} s into that minute, {text}")
        first, second = max(sizes[: MINUTES // 2]), max(sizes[MINUTES // 2 :])
        self.say(f"etcd has at most {first} bytes, and then {second}", second <= LEVEL * first)
        off = self.site.nodes[0].figure("kvstore_node_ssd_disks_off")
        self.say(f"disks that are off: {off:g}", off == 1)
        self.attempt(self.mend)
        self.attempt(self.recover)
        self.close()
        self.sum_up()

    def failures(self):
        return sum(n for name, n in self.counts().items() if "failed" in name or ":" in name)

    def live_bytes(self):
        first, end = (b64encode(key).decode() for key in (b"/kvstore/", b"/kvstore0"))
        lines = self.site.etcd.post("kv/range", key=first, range_end=end)["kvs"]
        return sum(len(b64decode(of.get(part, ""))) for of in lines for part in ("key", "value"))

    def replace(self, way, number):
        self.site.add_node(number)
        way(self.site.nodes.pop(1))

    def mend(self):
        """Each node has died beside its successor, so only one more makes up for the losses."""
        limit_file_size(self.site.nodes[0].pid)
        self.site.add_node(NODES + MINUTES)
        for each in self.verdicts.problems():
            if each.cause == "node_silent":
                with suppress(CalledProcessError):  # The node may have just expired.
                    self.site.command("forget", each.subject, "--connect", self.site.address)

    def scale_in(self, node):
        self.site.command("drain", node.address, timeout_s=120)
        assert node.stop() == 0
        self.unplug(node)

    def crash(self, node):
        node.kill()

    def vanish(self, node):
        before = self.failures()
        self.unplug(node)
        node.kill()
        time.sleep(SILENCE_S + CALL_S)
        self.excused += self.failures() - before

    def unplug(self, node):
        for network in range(NETWORKS):
            run(f"ip link set {node.name}-{network} down")


if __name__ == "__main__":
    Churn.main(Path(sys.argv[1]))
