"""The master's core on made-up time: who is in, who is silent, where new chains go."""

from collections import Counter

import pytest

from kvstore.errors import InvalidArgument
from kvstore.master.cluster import Cluster

GIB = 1 << 30


def joined(*capacities: int, hosts: str = "") -> Cluster:
    cluster = Cluster()
    for number, capacity in enumerate(capacities):
        host = hosts[number] if hosts else f"host{number}"
        cluster.register(0.0, 100 + number, f"{host}:{number}", host, capacity)
    return cluster


def test_a_node_that_comes_back_under_its_epoch_is_the_same() -> None:
    cluster = joined(GIB)
    (node,) = cluster.nodes()
    for now in (0.5, 1.0, 1.5, 2.0, 2.5, 3.0, 3.5):
        assert cluster.tick(now) == []
    (silent,) = cluster.nodes()
    assert silent.suspect
    back, over = cluster.register(4.0, node.epoch, node.address, node.host, GIB)
    assert (back.number, back.suspect, over) == (node.number, False, [])


def test_another_epoch_at_an_address_ends_the_one_before() -> None:
    cluster = joined(GIB, GIB)
    first, second = cluster.nodes()
    reborn, over = cluster.register(1.0, 7, first.address, first.host, 3 * GIB)
    assert over == [first.number]
    assert reborn.capacity_bytes == 3 * GIB
    assert reborn.number not in (first.number, second.number)
    assert not cluster.heard(1.0, first.number, 0, 0)
    assert cluster.heard(1.0, second.number, 5, 6)
    assert [(n.used_bytes, n.blocks) for n in cluster.nodes()] == [(5, 6), (0, 0)]


def test_silence_makes_suspect_and_only_long_silence_strikes_off() -> None:
    cluster = Cluster(suspect_s=2, strike_off_s=5)
    node, _ = cluster.register(0.0, 1, "a:1", "a", GIB)
    other, _ = cluster.register(0.0, 2, "b:1", "b", GIB)
    gone: list[int] = []
    for step in range(1, 15):
        now = step * 0.5
        cluster.heard(now, other.number, 0, 0)
        version = cluster.version
        gone += cluster.tick(now)
        expected = version + (now in (2.5, 5.5))
        assert cluster.version == expected, "clients hear of changes, and of nothing else"
    assert gone == [node.number]
    assert [n.number for n in cluster.nodes()] == [other.number]


def test_a_master_that_slept_blames_nobody() -> None:
    cluster = joined(GIB, GIB)
    assert cluster.tick(1.0) == []
    assert cluster.tick(10_000.0) == []
    assert not any(node.suspect for node in cluster.nodes())


def test_chains_go_by_capacity_and_stay_when_a_node_joins() -> None:
    cluster = joined(GIB, GIB, 2 * GIB)
    keys = [number.to_bytes(32, "little") for number in range(4000)]
    before = {key: cluster.place(key)[0].number for key in keys}
    shares = Counter(before.values())
    assert [round(shares[n.number] / 4000, 1) for n in cluster.nodes()] == [0.2, 0.2, 0.5] or [
        abs(shares[n.number] / 4000 - n.capacity_bytes / 4 / GIB) < 0.03 for n in cluster.nodes()
    ] == [True] * 3
    fresh, _ = cluster.register(0.0, 999, "new:1", "new", 4 * GIB)
    moved = {key for key in keys if cluster.place(key)[0].number != before[key]}
    assert {cluster.place(key)[0].number for key in moved} == {fresh.number}
    assert abs(len(moved) / 4000 - 0.5) < 0.03


def test_replicas_stand_on_different_machines_while_there_are_such() -> None:
    cluster = joined(GIB, GIB, GIB, hosts="aab")
    for number in range(50):
        key = number.to_bytes(32, "little")
        assert {node.host for node in cluster.place(key, replicas=2)} == {"a", "b"}
        assert len(cluster.place(key, replicas=3)) == 3
        assert len(cluster.place(key, replicas=9)) == 3
        assert cluster.place(key, host="b")[0].host == "b"


def test_suspects_are_given_nothing() -> None:
    cluster = Cluster(suspect_s=1)
    silent, _ = cluster.register(0.0, 1, "here:1", "here", GIB)
    cluster.register(0.0, 2, "there:1", "there", GIB)
    cluster.tick(0.6)
    cluster.heard(1.2, 2, 0, 0)
    cluster.tick(1.2)
    assert silent.number not in [
        n.number for n in cluster.place(bytes(32), replicas=2, host="here")
    ]


def test_impossible_times_are_refused() -> None:
    with pytest.raises(InvalidArgument, match="suspect_s=5"):
        Cluster(suspect_s=5, strike_off_s=2)
