"""An operations drill that checks the guarantees of a cluster with every feature enabled.

Three masters on etcd and four full nodes (sites.py) serve verified traffic (checked_clients.py).
Each link of a node goes down, all daemons restart in turn, a node is drained and stopped, and timed
pins fill the pools. Every step runs even if an earlier one failed, and all failed checks are listed
at the end. The health verdict must be bad while the traffic fails, and good again afterwards.
"""

import itertools
import json
import subprocess
import sys
import time
import traceback
from collections import Counter
from contextlib import ExitStack
from pathlib import Path

import pytest
from builders import write_private
from checked_clients import (
    BLOCK_BYTES,
    FAILED_S,
    NEVER,
    Documents,
    Prompts,
    Removals,
    Upserts,
    Verdicts,
)
from links import TOKEN, in_own_network
from nodes import MIB, until
from sites import NETWORKS, SSD_MIB, Site

import kvstore
from kvstore.master.cluster import REPAIR_S, SUSPECT_S

KEPT_MIN, COPIED_MAX = 0.999, 1.2
WATCHED_MIN = 1000  # Measuring a survival rate of 99.9% takes at least this many blocks.
# This occupancy counts as full, since SSDs evict early and removals and restarts leave holes.
FULL = 0.5
# Repair starts within this many seconds after a node stops responding.
NOTICED_S = max(SUSPECT_S, REPAIR_S) + 4
RECOVERY_S = 120  # The verdict is healthy this long after the last fault has been mended.
STILL_S, DRAIN_S, REPAIR_MAX_S = 3, 45, 30
TENANT, QUOTA = "alice", ("--dram", "40MiB", "--ssd", "100MiB")
OF_TENANT = kvstore.BlockSpec("drill", block_bytes=BLOCK_BYTES, tenant=TENANT)
OF_OTHERS = kvstore.BlockSpec("drill", block_bytes=BLOCK_BYTES)
HOARD = kvstore.BlockSpec("hoard", block_bytes=BLOCK_BYTES)
REMOVED = kvstore.BlockSpec("removed", block_bytes=BLOCK_BYTES)


@pytest.mark.long
@pytest.mark.timeout(1000)
def test_a_full_cluster_keeps_its_promises_through_lost_links_a_rollout_and_a_drain(
    tmp_path, capsys
):
    check_drill(__file__, tmp_path, capsys, timeout_s=900)


def check_drill(file, tmp_path, capsys, timeout_s):
    """Runs the drill of this file in a network of its own, and prints and checks its lines."""
    in_own_network(file, tmp_path, timeout_s=timeout_s)
    lines = json.loads((tmp_path / "lines.json").read_text())
    with capsys.disabled():
        print("", *(f"{'ok' if holds else 'BROKEN':7}{text}" for text, holds in lines), sep="\n")
    broken = [text for text, holds in lines if not holds]
    assert not broken, "\n".join([*broken, f"The daemons' logs are in {tmp_path}."])


def holds_soon(condition, timeout_s):
    deadline = time.monotonic() + timeout_s
    while not (holds := condition()) and time.monotonic() < deadline:
        time.sleep(0.5)
    return holds


def mib(copied):
    reasons = ", ".join(f"{size / MIB:.2f} by {why}" for why, size in copied.items() if size)
    return f"{copied.total() / MIB:.2f} MiB" + (f" ({reasons})" if reasons else "")


class Drill(ExitStack):
    def __init__(self, site):
        super().__init__()
        self.site, self.lines, self.clients = site, [], []
        self._began = time.monotonic()

    @classmethod
    def main(cls, folder):
        with Site(folder) as site, cls(site) as drill:
            site.start()
            drill.run()
            (folder / "lines.json").write_text(json.dumps(drill.lines))

    def say(self, text, holds=True):
        """Records a measurement, and whether it meets its target."""
        self.lines.append((f"{time.monotonic() - self._began:3.0f} s  {text}", bool(holds)))
        print(time.strftime("%T"), "ok" if holds else "BROKEN", text, flush=True)

    def run(self):
        self.fill()
        self.attempt(self.rest)
        for network in reversed(range(NETWORKS)):
            self.attempt(self.lose_link, network)
        self.attempt(self.roll)
        self.attempt(self.drain)
        self.attempt(self.hoard)
        self.attempt(self.recover)
        self.close()
        self.sum_up()

    def attempt(self, step, *arguments):
        try:
            step(*arguments)
            self.removals.look_for_all()
        except Exception:
            self.say(f"{step.__name__} did not end:\n{traceback.format_exc()}", False)
        counts = self.counts()
        if found := {name: counts[name] for name in NEVER if counts[name]}:
            self.say(f"after {step.__name__} the clients have seen {found}", False)

    def add(self, client):
        self.clients.append(self.enter_context(client))
        return client

    def counts(self):
        return sum((Counter(dict(client.counts)) for client in self.clients), Counter())

    def ssd_shares(self):
        used = (node.figure("kvstore_node_ssd_bytes") for node in self.site.nodes)
        return [round(each / (SSD_MIB * MIB), 2) for each in used]

    def check_full(self, when):
        shares = self.ssd_shares()
        self.say(f"{when}: the SSDs are filled to {shares}", min(shares) >= FULL)

    def copies_end(self, timeout_s):
        """Waits until nothing has been copied for a while. Returns False if that never happens."""
        deadline, before = time.monotonic() + timeout_s, None
        while (now := self.site.copied()) != before:
            if time.monotonic() > deadline:
                return False
            before = now
            time.sleep(STILL_S)
        return True

    # ---- the steps

    def fill(self):
        site = self.site
        site.command("tenants", "quota", TENANT, *QUOTA, "--connect", site.address)
        token = write_private(
            site.folder / "tenant.token", site.command("tenants", "token", TENANT)
        )
        streams = [
            self.add(Prompts(site.connect(OF_TENANT, token), first=1_000_000)),
            self.add(Prompts(site.connect(OF_OTHERS), first=2_000_000)),
        ]
        self.removals = self.add(Removals(site.connect(REMOVED), site.connect(REMOVED)))
        self.add(Upserts(site.address, site.token))
        for stream in streams:
            stream.period_s = 0.02
        deadline = time.monotonic() + 90
        for node in site.nodes:
            while node.figure("kvstore_node_ssd_written_bytes_total") < 1.1 * SSD_MIB * MIB:
                assert time.monotonic() < deadline, "the tiers do not fill"
                time.sleep(0.5)
        for stream in streams:
            stream.period_s = Prompts.period_s
        self.documents = self.add(Documents(site.connect(OF_TENANT, token)))
        self.verdicts = self.add(Verdicts(site.address, TOKEN.encode(), self.clients))
        self.check_full("at the start")

    def rest(self):
        self.copies_end(10)
        before = self.site.copied()
        time.sleep(5)
        copied = self.site.copied() - before
        self.say(f"no fault: {mib(copied)} copied in 5 s", not copied)

    def lose_link(self, network):
        """Disconnects a node from one network. Network 0 carries its reports to the masters."""
        site, node, suspect = self.site, self.site.nodes[1], False
        before = site.copied()
        with node.unplugged(network):
            end = time.monotonic() + NOTICED_S
            while time.monotonic() < end:
                trusted = [state for state in site.states(node) if not state["suspect"]]
                suspect |= len(trusted) < len(site.masters)
                time.sleep(0.2)
        until(node.is_ready)
        self.copies_end(10)
        copied, name = site.copied() - before, f"link {network} down for {NOTICED_S:g} s"
        self.say(f"{name}: {mib(copied)} copied", not copied)
        self.say(f"{name}: the node was {'' if suspect else 'never '}suspect", not suspect)

    def roll(self):
        site, documents = self.site, self.documents
        self.check_full("before the rollout")
        holders = site.holders(OF_TENANT)
        watched = [key for key in documents.numbers if holders[key] >= 2]
        text = f"{len(watched)} of {len(documents.numbers)} blocks in use have two replicas"
        self.say(f"before the rollout: {text}", len(watched) >= WATCHED_MIN)
        documents.watch(watched)
        for daemon in site.daemons():
            self.restart(daemon)
        with documents.lock:
            shares = {"served meanwhile": (documents.served, documents.asked)}
        shares["kept"] = (documents.readable(), len(watched))
        for name, (part, whole) in shares.items():
            share = part / max(whole, 1)
            text = f"{share:.4f} of them {name} ({part} of {whole})"
            self.say(f"rollout: {text}", name != "kept" or share >= KEPT_MIN)
        holders = site.holders(OF_TENANT)
        self.say(f"rollout: {sum(holders[key] >= 2 for key in watched)} still have two replicas")
        self.copies_end(10)
        self.say(f"rollout: {mib(site.copied())} copied since the nodes' restarts")

    def restart(self, daemon):
        before, began = self.documents.missed(), time.monotonic()
        code = daemon.stop()
        stopped = time.monotonic()
        daemon.start()
        until(daemon.is_ready, 60)
        times = f"{stopped - began:.1f} s, ready after {time.monotonic() - stopped:.1f} s more"
        missed = f"{self.documents.missed() - before} reads missed"
        self.say(f"rollout: {daemon.name} ended with {code} in {times}; {missed}", code == 0)

    def drain(self):
        site = self.site
        self.check_full("before the drain")
        node = site.nodes.pop()
        held = BLOCK_BYTES * sum(len(node.keys(spec)) for spec in (OF_TENANT, OF_OTHERS, REMOVED))
        before = site.copied()
        try:
            said = site.command("drain", node.address, "--json", timeout_s=DRAIN_S)
            self.say(f"drain: it has ended with {said.strip()}")
        except subprocess.TimeoutExpired:
            self.say(f"drain: it has not ended after {DRAIN_S} s", False)
        except subprocess.CalledProcessError as error:
            self.say(f"drain: it has failed with {error.stdout.strip()}", False)
        if code := node.stop():
            self.say(f"drain: the node ended with {code}", False)
        time.sleep(NOTICED_S)
        if any(state["restarting"] for state in site.states(node)):
            self.say("drain: the stopped node counts as restarting, which puts repair off", False)
        if not self.copies_end(REPAIR_MAX_S):
            self.say(f"drain: the repair has not ended after {REPAIR_MAX_S} s", False)
        copied = site.copied() - before
        ratio = copied.total() / held
        text = f"{mib(copied)} copied for {held / MIB:.2f} MiB held"
        self.say(f"drain: {text}: {ratio:.2f} times, of {COPIED_MAX} allowed", ratio <= COPIED_MAX)
        if not copied["drain"]:
            self.say("drain: it has copied nothing", False)

    def hoard(self):
        """Fills each node's DRAM with timed pins, so that the traffic fails, and then ends them."""
        for node in self.site.nodes:
            with node.connect(HOARD) as store:
                for batch in (64, 1):
                    for number in itertools.count():
                        names = [f"{node.name} {batch} {number} {i}" for i in range(batch)]
                        is_stored = store.put(names, [bytes(BLOCK_BYTES)] * batch, chain=False).ok
                        if not store.pin(names, ttl_s=3600) or not is_stored:
                            break
        judged = ("false verdicts", "verdicts on failing traffic")
        before = sum(self.verdicts.counts[name] for name in judged)
        has_failed = holds_soon(
            lambda: sum(self.verdicts.counts[name] for name in judged) > before + 2, 3 * FAILED_S
        )
        causes = sorted({each.cause for each in self.verdicts.problems()})
        self.say(f"timed pins: the traffic fails, and the verdict names {causes}", has_failed)
        self.site.command("namespaces", "unpin", "--model", "hoard", "--connect", self.site.address)

    def recover(self):
        began = time.monotonic()
        holds_soon(lambda: not self.verdicts.problems(), RECOVERY_S)
        left = [f"{each.cause} {each.subject}" for each in self.verdicts.problems()]
        took = f"{time.monotonic() - began:.0f} s after the last fault was mended"
        self.say(f"{took}, the verdict names {left or 'no problem'}", not left)

    def sum_up(self):
        counts = self.counts()
        for name in NEVER:
            self.say(f"{name}: {counts[name]}", not counts.pop(name, 0))
        checked = ("read blocks", "removed blocks", "upserts", "read values")
        self.say(f"traffic: {dict(sorted(counts.items()))}", all(counts[name] for name in checked))
        for daemon in self.site.daemons():
            if not daemon.running():
                self.say(f"{daemon.name} has died", False)


if __name__ == "__main__":
    Drill.main(Path(sys.argv[1]))
