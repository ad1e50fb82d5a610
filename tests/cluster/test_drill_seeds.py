"""Runs the drill's full cluster through restarts, crashes and stalled calls that a seed draws.

Blocks have mixed sizes. After every event, each persistent pin must have both of its replicas.
KVSTORE_SEED repeats the events of an earlier run, whose first line names its seed.
"""

import itertools
import os
import random
import sys
import time
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest
from builders import block, is_block
from checked_clients import MixedSizes
from nodes import until
from stalling_proxy import VALUE, StallingProxy
from stored import succeeds
from test_drill import REPAIR_MAX_S, Drill, check_drill, holds_soon

import kvstore

MINUTES = 20
NAMED = kvstore.BlockSpec("named", block_bytes=None)
PINNED = kvstore.BlockSpec("pinned", block_bytes=None)
MIXED = kvstore.BlockSpec("mixed", block_bytes=None)
PINS, SIZE = [f"pin {number}" for number in range(16)], 16384


@pytest.mark.long
@pytest.mark.timeout(1800)
def test_nothing_that_has_returned_comes_undone(tmp_path, capsys):
    check_drill(__file__, tmp_path, capsys, timeout_s=1700)


class Seeded(Drill):
    def run(self):
        seed = int(os.environ.get("KVSTORE_SEED") or random.SystemRandom().randrange(10**9))
        self.say(f"seed {seed}")
        self.chooser, self.numbers = random.Random(seed), itertools.count()
        self.fill()
        self.add(MixedSizes(self.site.connect(MIXED), seed))
        self.named, self.owner = self.site.connect(NAMED, replicas=1), self.site.connect(PINNED)
        self.set_pins()
        events = [self.stop_cleanly, self.crash, self.put_again, self.run_without_pool]
        events += [self.stall_unpin, self.stall_put, self.leave_timed_pins]
        deadline = time.monotonic() + 60 * MINUTES
        while time.monotonic() < deadline:
            for event in self.chooser.sample(events, len(events)):
                self.attempt(event, self.chooser.choice(self.site.nodes))
                self.attempt(self.check_pins, event.__name__)
        self.attempt(self.recover)
        self.close()
        self.sum_up()

    def set_pins(self):
        for number, name in enumerate(PINS):
            until(
                lambda n=number, name=name: self.owner.put([name], [block(n, SIZE)]).replicas == 2
            )
            assert self.owner.pin([name], keep=True) == 1

    def short_pins(self):
        kept = [each.key for node in self.site.nodes for each in node.blocks(PINNED) if each.kept]
        return len(PINS) - sum(kept.count(key) >= 2 for key in set(kept))

    def check_pins(self, event):
        if not holds_soon(lambda: not self.short_pins(), REPAIR_MAX_S):
            self.say(f"{event}: {self.short_pins()} persistent pins lack a replica", False)
            self.set_pins()

    def put_at(self, node):
        """Puts a new name on this node alone, and returns its number."""
        with node.connect(NAMED) as store:
            number = next(self.numbers)
            assert store.put([str(number)], [block(number, SIZE)]).ok
        until(lambda: self.named.exists([str(number)])[0])
        return number

    def has_first_value(self, number):
        """Returns whether any node has the value that `put_at` has stored."""
        for node in self.site.nodes:
            with node.connect(NAMED) as store:
                if store.get([str(number)], [out := bytearray(SIZE)]).ok and is_block(out, number):
                    return True
        return False

    def start(self, node, **options):
        node.start_with(**options)
        until(node.is_ready, 60)

    # ---- the events

    def stop_cleanly(self, node):
        """Restarts the node with another policy, and then with its usual one."""
        number = self.put_at(node)
        for options in ({"policy": "lru"}, {}):
            assert node.stop() == 0
            self.start(node, **options)
        corrupt = node.count_corrupt(MIXED)
        self.say(f"clean stop of {node.name}: {corrupt} blocks are damaged", not corrupt)
        self.say("clean stop: the newest block has stayed", self.has_first_value(number))

    def crash(self, node):
        node.kill()
        self.start(node)
        corrupt = node.count_corrupt(MIXED)
        self.say(f"crash of {node.name}: {corrupt} blocks are damaged", not corrupt)

    def put_again(self, node):
        number, freezes = self.put_at(node), self.chooser.random() < 0.3
        node.pause() if freezes else node.stop()
        try:
            until(lambda: self.named.put([str(number)], [block(number, SIZE, 1)]).ok)
        finally:
            node.resume() if freezes else self.start(node)
        is_gone = holds_soon(lambda: not self.has_first_value(number), 5 * freezes)
        self.say(f"put beside the {'frozen' if freezes else 'stopped'} holder: one value", is_gone)

    def run_without_pool(self, node):
        number = self.put_at(node)
        assert node.stop() == 0
        self.start(node, keep_pool=None)
        until(lambda: succeeds(lambda: self.named.remove([str(number)])))
        newest = self.put_at(node)
        assert node.stop() == 0
        self.start(node)
        self.say("a pool sits out a run: the removal stays", not self.has_first_value(number))
        self.say("a stop without a pool: the newest block has stayed", self.has_first_value(newest))

    def stall_unpin(self, _):
        """Repeats the unpin of a client's own pins if it reports that it has not ended them."""
        with self.site.connect(PINNED, timeout_s=2) as store, ExitStack() as frozen:
            ttl_s, ended = self.chooser.choice([None, 60]), 0
            assert store.pin(PINS[:1], ttl_s=ttl_s) == 1
            for node in self.site.nodes:
                frozen.enter_context(node.paused())
            with suppress(kvstore.NodeUnavailable):
                ended = store.unpin(PINS[:1])
            frozen.close()
            until(lambda: ended or succeeds(lambda: store.unpin(PINS[:1])))
        until(lambda: all(node.is_ready() for node in self.site.nodes))

    def stall_put(self, node):
        """Restarts the node with one path, since a client would take others around the proxy."""
        name = str(next(self.numbers))
        assert node.stop() == 0
        self.start(node, advertise=node.address)
        with (
            StallingProxy(node.address, self.chooser.random() < 0.5) as proxy,
            node.connect(NAMED, proxy.address) as store,
        ):
            store.put([name], [VALUE], timeout=1)
            until(lambda: succeeds(lambda: store.remove([name])))
            proxy.resume()
            self.say("a stalled put: the removal stays", not store.exists([name])[0])

    def leave_timed_pins(self, node):
        number = self.put_at(node)
        with node.connect(NAMED) as store:
            assert store.pin([str(number)], ttl_s=self.chooser.uniform(0.1, 3)) == 1
        ends = holds_soon(lambda: not any(each.pinned for each in node.blocks(NAMED)), 20)
        self.say("a timed pin ends without its client", ends)


if __name__ == "__main__":
    Seeded.main(Path(sys.argv[1]))
