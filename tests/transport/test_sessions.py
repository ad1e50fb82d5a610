"""Tests that disconnected clients and lookups that miss leak nothing at a node."""

import os
from pathlib import Path

import pytest
import raw
from raw import Refused
from raw_client import RawClient
from small_node import TOKEN, small_node
from told import wait_for


def test_a_release_that_comes_behind_the_end_ends_the_session(tmp_path: Path) -> None:
    keys = [raw.key("a")]
    with small_node(tmp_path) as node, raw.Client(node.unix, TOKEN, shm=True) as client:
        client.put(keys, [b"first"])
        line = client.join()
        leased = client.lookup(keys)
        assert line.ask("MakeView", "ViewMade", lease=leased.lease).made
        client.control.close()
        wait_for(lambda: any(e[1] == "session without a connection" for e in node.ask("events")))
        assert node.ask("counts")["sessions"] == 1
        line.ask("Release", "Released", lease=leased.lease, quiet=False)
        line.close()
        wait_for(lambda: node.ask("counts")["sessions"] == 0)
        client.lines.clear()
        client.leave()


@pytest.mark.slow
def test_look_ups_of_absent_keys_cost_no_memory_and_are_counted(tmp_path: Path) -> None:
    absent = [raw.key(f"absent {number}") for number in range(5000)]
    held = raw.key("held")
    with small_node(tmp_path) as node, raw.Client(node.tcp, TOKEN) as client:
        client.put([held], [b"first"])
        before = node.rss_anon()
        for _ in range(300):
            assert client.lookup(absent).blocks == []
        assert node.rss_anon() - before < 8 << 20
        fields = {"keys": [held, *absent], "skip": 0, "run": False, "view": False, "wait_ns": 0}
        for _ in range((1 << 20) // len(fields["keys"])):
            client.line.ask("Lookup", "Leased", **fields)
        with pytest.raises(Refused, match="more blocks than it may"):
            client.line.ask("Lookup", "Leased", **fields)


def test_tickets_and_empty_leases_count_against_the_same_bound(tmp_path: Path) -> None:
    keys = [raw.key(number) for number in range(4096)]
    with small_node(tmp_path) as node, raw.Client(node.tcp, TOKEN) as client:
        ask = client.line.ask
        leased = ask("Lookup", "Leased", keys=keys, skip=0, run=False, view=False, wait_ns=0)
        ticket = ask("Ticket", "TicketIs", lease=leased.lease).ticket
        # This empty lease counts too, or one more ticket would fit.
        assert client.lookup(keys).blocks == []
        for _ in range((1 << 20) // len(keys) - 2):
            client.line.send("Redeem", ticket=ticket)
            client.line.read(raw.HEADER.unpack(client.line.read(raw.HEADER.size))[3])
        with pytest.raises(Refused, match="more blocks than it may"):
            ask("Redeem", "Leased", ticket=ticket)


@pytest.mark.parametrize("transport", ["shm", "tcp"])
def test_pins_end_with_their_client_unless_they_are_to_be_kept(
    tmp_path: Path, transport: str
) -> None:
    with small_node(tmp_path) as node, node.connect("tcp") as other:
        assert other.put(["a", "b", "c"], [b"1", b"2", b"3"]).ok
        assert other.pin(["a"]) == 1
        with RawClient(node, transport) as client:
            client.ask("connect")
            assert client.ask("pin", ["a", "b"], False) == 2
            assert client.ask("pin", ["c"], True) == 1
            assert node.usage()["pinned_blocks"] == 3
            assert other.unpin(["b"]) == 0, "it is another's"
            client.kill()
        wait_for(lambda: node.usage()["pinned_blocks"] == 2)
        assert sorted((b.text, b.pinned, b.kept) for b in other.list()) == [
            ("a", True, False),
            ("b", False, False),
            ("c", True, True),
        ]
        assert other.unpin(["a", "b", "c"]) == 2
        assert node.usage()["pinned_blocks"] == 0


@pytest.mark.skipif(os.geteuid() != 0, reason="only root makes pid namespaces")
def test_memory_is_shared_between_containers(tmp_path: Path) -> None:
    with small_node(tmp_path, own_pids=True) as node, RawClient(node, "shm") as client:
        client.ask("connect")
        assert client.ask("put_and_get", "a", 1)
        assert ("memory", "mapped by another container") in {
            item for _, _, fields in node.ask("events") for item in fields.items()
        }
        assert client.ask("pin", ["a"], False) == 1
        client.kill()
        wait_for(lambda: node.usage()["pinned_blocks"] == 0)
