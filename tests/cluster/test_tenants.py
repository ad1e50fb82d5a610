"""Tests that a tenant's token opens only its own namespaces, and that quotas apply cluster-wide."""

import json
import re
import struct
from contextlib import suppress
from dataclasses import replace
from itertools import product

import grpc
import numpy as np
import pytest
import raw
from builders import write_private
from nodes import MIB, until
from pool import CHAIN_BLOCKS, SPEC, Pool, keys_of, put, read
from test_access import METHODS, NO_PROXY, code_of
from typer.testing import CliRunner

import kvstore
import kvstore.master.kvstore_pb2 as pb
import kvstore.master.kvstore_pb2_grpc as pb_grpc
from kvstore import _core
from kvstore.cli.main import app
from kvstore.master.access import FOR_TENANTS
from kvstore.master.state import FileState
from kvstore.tokens import tenant_token

SECRET = b"the token of this cluster"
ALICE, BOB = (tenant_token(SECRET, name) for name in ("alice", "bob"))


class Shared(Pool):
    """A cluster with a token, whose master keeps quotas."""

    def __init__(self, folder, *flags):
        self.token_file = write_private(folder / "token", SECRET.decode())
        state = ("--state", str(folder / "state.json"))
        super().__init__(folder, "--token-file", str(self.token_file), *state, *flags, token=SECRET)

    def node(self, host, mib=16, **options):
        return super().node(host, mib, token_file=str(self.token_file), **options)

    def of(self, tenant, token=SECRET, address="", **spec):
        options = {"timeout_s": 10, "match_timeout_s": 2, "token": token}
        own = replace(SPEC, tenant=tenant, **spec)
        return self.enter_context(kvstore.connect(address or self.master.address, own, **options))

    def run(self, words, token=SECRET, code=0):
        file = write_private(self.folder / "given", token.decode())
        given = ["--master", self.master.address, "--token-file", str(file)]
        result = CliRunner().invoke(app, [*words.split(), *given])
        assert result.exit_code == code, result.output
        return result.output

    def tenants(self):
        listed = json.loads(self.run("tenants list --json"))["tenants"]
        return {each["tenant"]: each for each in listed}

    def set_quotas(self, *lines):
        for line in lines:
            self.run(f"tenants quota {line}")
        self.barrier()


@pytest.fixture
def pool(tmp_path):
    with Shared(tmp_path, "--grpc-auth-loopback") as made:
        yield made


def held(store, chains):
    return sum(read(store, chain) for chain in chains) / (len(chains) * CHAIN_BLOCKS)


# ---- tokens --------------------------------------------------------------------------------------


def test_a_tenants_token_opens_its_own_namespaces_and_no_memory(pool):
    node = pool.node("")
    alice, operator = pool.of("alice", ALICE), pool.of("alice")
    put(alice, 1)
    assert read(alice, 1) == read(operator, 1) == CHAIN_BLOCKS
    assert pool.of("alice", SECRET, node.address).transport == "shm"
    assert pool.of("alice", ALICE, node.address).transport == "tcp"
    with pytest.raises(kvstore.NodeRefused, match="no shared memory"):
        kvstore.connect(node.path, alice.spec, token=ALICE, transport="shm", timeout_s=10)
    for address in (pool.master.address, node.address):
        for tenant in ("alice", ""):
            with pytest.raises(kvstore.NodeRefused, match="only namespaces of the tenant bob"):
                pool.of(tenant, BOB, address)
        for forged in (BOB.replace(b"bob", b"alice"), tenant_token(b"another", "alice")):
            with pytest.raises(kvstore.NodeRefused, match="token is another"):
                pool.of("alice", forged, address)
    with pytest.raises(kvstore.InvalidArgument, match="cluster's token"):
        alice.replicate(keys_of(alice, 1))
    assert alice.clear() == 2
    assert read(operator, 1) == 0


def test_a_digest_that_stands_for_a_salt_cannot_be_another_tenants(pool):
    node = pool.node("")
    alice = pool.of("alice", ALICE, salt=b"hers")
    put(alice, 1)
    assert read(pool.of("alice", ALICE, salt=b"hers"), 1) == CHAIN_BLOCKS
    public = replace(SPEC, tenant="bob", salt=b"?").canonical()
    [listed] = json.loads(pool.run("namespaces list --json"))["namespaces"]
    for digest in (alice.spec.namespace_id, bytes.fromhex(listed["id"])):
        claimed = _core.SaltedNamespace(digest, public, False)
        timeouts = (10**10, 10**10)
        bob = _core.connect(
            node.address, BOB, public, MIB, "tcp", 1, 1, *timeouts, True, 1, claimed
        )
        assert bob.list() == []
        bob.close()


def greeted(address, token, tenant):
    """Opens a connection with wire version 6, without verifying the server's proof of the token."""
    record = replace(SPEC, tenant=tenant).canonical()
    hello = raw.encode("Hello", **raw.hello_fields(version_min=2, version_max=6, record=record))
    hello += struct.pack("<II", 0, len(tenant)) + tenant.encode()
    line = raw.Line(address)
    line.socket.sendall(raw.frame("Hello", hello))
    challenge = line.receive("Challenge")
    line.send("Proof", proof=raw.prove(token, raw.CLIENT, hello, challenge.body))
    return line


def refusal_of(line, number):
    """Sends an empty message of type `number`. Returns the refusal, or None if it is answered."""
    with line:
        # The server may already have refused and closed the connection.
        with suppress(ConnectionError):
            line.socket.sendall(raw.HEADER.pack(raw.MAGIC, number, 0, 0, 0, 0, 9, bytes(16)))
        while True:
            _, kind, _, size, *_ = raw.HEADER.unpack(line.read(raw.HEADER.size))
            body = line.read(size)
            if kind != raw.type_of("Welcome"):
                return raw.decode("Refusal", body).why if kind == raw.type_of("Refusal") else None


def test_every_wire_message_wants_a_token_and_a_tenant_sends_only_its_own(pool):
    own = """Match Exists Reserve ReserveMore Write Commit Put Lookup Redeem Get Read Release
        MakeView Ticket Verify Complain Apply Clear List Usage Leave Settle Locate Nodes
        Call Explain HitStats Watch Sever Defer Chain MatchGroups ClientCounters Probe"""
    types = re.findall(r"^(\d\d| \d) ([A-Z]\w+)", raw.WIRE.read_text(), re.MULTILINE)
    numbers = {name: int(number) for number, name in types}
    assert sorted(numbers.values()) == list(range(1, 92))
    node, alice = pool.node(""), pool.of("alice", ALICE)
    put(alice, 1)
    for address, (name, number) in product((node.address, pool.master.address), numbers.items()):
        assert refusal_of(raw.Line(address), number) == raw.Why.PROTOCOL
        for token, tenant in ((b"", ""), (b"another", ""), (BOB, ""), (BOB, "alice")):
            assert refusal_of(greeted(address, token, tenant), number) == raw.Why.TOKEN
        refused = refusal_of(greeted(address, BOB, "bob"), number) == raw.Why.TOKEN
        assert refused == (name not in own.split()), name
    assert read(alice, 1) == CHAIN_BLOCKS


def test_another_tenants_keys_and_tickets_open_nothing(pool):
    node = pool.node("")
    alice, bob = (
        pool.of(*each, node.address, block_bytes=None) for each in (("alice", ALICE), ("bob", BOB))
    )
    assert alice.put(["name"], [b"hers"]).ok
    with alice.match_prefix(["name"]) as hit:
        assert bob.redeem(hit.ticket()) is None
    assert not bob.get(["name"], [bytearray(4)]).ok
    assert (bob.list(), bob.pin(["name"]), bob.remove(["name"]), bob.clear()) == ([], 0, 0, 2)
    assert alice.get(["name"], [bytearray(4)]).ok


def test_grpc_shows_and_clears_a_tenant_only_its_own(pool):
    pool.node("")
    alice, bob = pool.of("alice", ALICE), pool.of("bob", BOB)
    put(alice, 1), put(bob, 1)
    channel = pool.enter_context(grpc.insecure_channel(pool.master.addresses[1], NO_PROXY))
    for method in METHODS:
        code = code_of(channel, method, f"Bearer {BOB.decode()}")
        assert (code is grpc.StatusCode.PERMISSION_DENIED) == (method not in FOR_TENANTS), method
        forged = f"Bearer {BOB.decode().replace('bob', 'alice')}"
        assert code_of(channel, method, forged) is grpc.StatusCode.UNAUTHENTICATED
    stub, as_bob = pb_grpc.MasterStub(channel), [("authorization", f"Bearer {BOB.decode()}")]

    def listed():
        return stub.ListNamespaces(pb.ListNamespacesRequest(), metadata=as_bob).namespaces

    until(lambda: [(each.tenant, each.dram_bytes) for each in listed()] == [("bob", MIB)])
    with pytest.raises(grpc.RpcError, match="is no namespace's"):
        stub.ClearNamespace(pb.ClearNamespaceRequest(id=alice.spec.namespace_id), metadata=as_bob)
    assert read(alice, 1) == CHAIN_BLOCKS


def test_the_commands_list_and_clear_by_tenant_and_model(pool):
    pool.node("")
    stores = [pool.of("alice"), pool.of("bob"), pool.of("bob", model="[red]other\x1b")]
    for store in stores:
        put(store, 1)
        store.match_prefix(keys_of(store, 1, 2 * CHAIN_BLOCKS))
    until(lambda: pool.tenants().get("bob", {}).get("dram_bytes") == 2 * MIB)
    shown = pool.run("namespaces list")
    assert shown.count("50.0%") == 3
    assert "[red]other" in shown
    assert "\x1b" not in shown
    assert "alice" not in pool.run("namespaces list", BOB) + pool.run("tenants list", BOB)
    assert "no namespace matches" in pool.run("namespaces clear --tenant alice", BOB, 2)
    assert "cluster's token" in pool.run("tenants quota bob --dram 1TiB", BOB, 2)
    assert "give an ID" in pool.run("namespaces clear", code=2)
    stat = ["stat", pool.master.address, "--token-file", str(pool.token_file)]
    assert "alice" in CliRunner().invoke(app, stat).output
    assert "at version 2" in pool.run("namespaces clear --model pool", BOB)
    assert [read(store, 1) for store in stores] == [CHAIN_BLOCKS, 0, CHAIN_BLOCKS]
    made = CliRunner().invoke(app, ["tenants", "token", "bob", *stat[2:]])
    assert made.output.strip().encode() == BOB


# ---- quotas --------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("nodes", [1, 4])
def test_a_tenant_that_writes_ten_pools_leaves_the_other_its_blocks(pool, nodes):
    for number in range(nodes):
        pool.node(f"host{number}", 128 // nodes)
    pool.set_quotas("alice --dram 64MiB", "bob --dram 64MiB")
    alice, bob = pool.of("alice", ALICE), pool.of("bob", BOB)
    for chain in range(50):
        put(alice, chain)
    pool.barrier()
    for chain in range(1280):
        put(bob, chain)
    kept = held(alice, range(50))
    print(f"alice keeps {kept:.1%}; bob has {len(bob.list()) / 16:.0f} MiB")
    assert kept >= 0.95
    assert held(bob, range(1270, 1280)) >= 0.9
    assert len(bob.list()) > 60 * CHAIN_BLOCKS
    pool.of("").audit()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("block_bytes", "aims"), [(16 << 10, False), (MIB, False), (64 << 10, True)]
)
def test_a_tenant_takes_no_node_that_another_fills(pool, block_bytes, aims):
    hers, _ = pool.node("one", 32), pool.node("", 32)
    pool.set_quotas("alice --dram 32MiB", "bob --dram 32MiB")
    alice, bob = pool.of("alice"), pool.of("bob", block_bytes=block_bytes)
    for chain in range(26):
        put(alice, chain, node=hers.address)
    pool.barrier()
    count, node = 4 * MIB // block_bytes, hers.address if aims else ""
    for chain in range(160):
        assert bob.put(keys_of(bob, chain, count), bytes(4 * MIB), node=node).ok
    assert held(alice, range(26)) >= 0.95


def test_a_tenant_with_a_small_quota_keeps_its_busy_chat(pool):
    """The tenant cycles through its quota in too few puts to refresh a chain's last-access time."""
    pool.node("", 128, policy="lru")
    pool.set_quotas("alice --dram 1MiB")
    alice, bob = pool.of("alice", ALICE, block_bytes=1024), pool.of("bob", BOB)
    blocks, chat = np.ones((300, 1024), np.uint8), keys_of(alice, 0, 400)
    for chain in range(1, 5):
        assert alice.put(keys_of(alice, chain, 300), blocks).ok
    for chain in range(130):
        put(bob, chain)
    assert alice.put(chat[:300], blocks).ok
    for end in range(301, 401):
        assert alice.put(chat[:end], blocks[:1], skip_blocks=end - 1).ok
        assert alice.put(keys_of(alice, end, 50), blocks[:50]).ok
    assert alice.usage().bytes < 4 * MIB
    assert alice.match_groups(chat).longest() == 400 * 16


def test_a_pin_quota_counts_all_nodes_and_moves_with_a_drain(pool):
    nodes = [pool.node(host) for host in ("one", "two")]
    pool.set_quotas("alice --pinned 4MiB")
    alice = pool.of("alice")
    for chain in range(12):
        put(alice, chain, node=nodes[chain % 2].address)
    assert sum(alice.pin(keys_of(alice, chain), keep=True) for chain in range(12)) == 64
    nodes[0].stop()
    assert sum(block.kept for block in alice.list()) == 64


def test_a_tenant_cannot_leave_its_quota_or_use_up_a_nodes_names(pool):
    node = pool.node("")

    def connect(record, part_bytes):
        _core.connect(
            node.address, BOB, record, part_bytes, "tcp", 1, 1, 10**10, 10**10, True, 1, None
        ).close()

    with pytest.raises(kvstore.NodeRefused, match="needs the cluster's token"):
        connect(b"look", 1)
    record = replace(SPEC, tenant="bob").canonical()
    for part_bytes in range(1, 33):
        connect(record, part_bytes)
    with pytest.raises(kvstore.NodeRefused, match="32 sizes of parts"):
        connect(record, 33)
    huge = record.replace(b"\6\x08\0\0\0", b"\6\xd8\7\0\0" + b"\xff" * 2000)
    assert kvstore.BlockSpec.describe(huge)["tenant"] == "bob"


def test_free_memory_is_used_beyond_a_quota_and_given_back_first(pool):
    pool.node("", 64)
    pool.set_quotas("bob --dram 8MiB")
    old, bob = pool.of(""), pool.of("bob")
    for store, chains in ((old, 10), (bob, 45)):
        for chain in range(chains):
            put(store, chain)
    assert held(bob, range(45)) == 1
    read(bob, 0)
    for chain in range(10, 45):
        put(old, chain)
    assert held(old, range(45)) == 1
    assert (read(bob, 0), read(bob, 1), read(bob, 44)) == (CHAIN_BLOCKS, 0, CHAIN_BLOCKS)


def test_pins_are_bounded_by_the_fraction_and_by_the_quota(pool):
    node = pool.node("", 16, pin_fraction=0.5)
    pool.set_quotas("alice --pinned 2MiB")
    for store, most in ((pool.of("bob"), 8), (pool.of("alice"), 2)):
        pinned = 0
        for chain in range(10):
            put(store, chain)
            pinned += store.pin(keys_of(store, chain), keep=chain % 2 == 0)
        assert pinned == most * CHAIN_BLOCKS
    assert store.unpin(keys_of(store, 0)) == store.pin(keys_of(store, 9)) == CHAIN_BLOCKS
    until(lambda: pool.tenants()["bob"]["pinned_bytes"] == 8 * MIB)
    pool.of("", address=node.address).audit()


@pytest.mark.slow
def test_an_ssd_keeps_a_tenants_share_and_knows_it_after_a_restart(pool, tmp_path):
    node = pool.node("", 8, ssd=str(tmp_path / "ssd"), ssd_capacity="64MiB")
    pool.set_quotas("bob --ssd 16MiB")
    with pool.of("alice") as alice, pool.of("bob") as bob:
        for store, chains in ((alice, 30), (bob, 200)):
            for chain in range(chains):
                put(store, chain)
        # Bob's new blocks have replaced his own oldest ones.
        assert held(bob, range(182, 200)) >= 0.95
        assert held(alice, range(30)) >= 0.95
    node.stop()
    pool.master.kill()
    pool.master.start()
    node.start()
    until(lambda: pool.tenants().get("alice", {}).get("ssd_bytes", 0) >= 24 * MIB)
    assert pool.tenants()["bob"]["quota"] == {"dram": None, "ssd": 16 * MIB, "pinned": None}


def test_a_copy_keeps_its_tenant(pool):
    first = pool.node("one")
    put(pool.of("alice", ALICE), 1)
    pool.node("two")
    first.stop()
    pool.master.kill()
    pool.master.start()
    until(lambda: pool.tenants().get("alice", {}).get("dram_bytes") == MIB)


def test_quotas_need_a_place_and_a_state_file_must_be_one(tmp_path):
    with Pool(tmp_path) as plain:
        words = ["tenants", "quota", "bob", "--dram", "1GiB", "--master", plain.master.address]
        assert "--state FILE or --etcd" in CliRunner().invoke(app, words).output
    (tmp_path / "precious").write_text("[1]")
    for flags, said in (
        (["--state", str(tmp_path / "precious")], "is no master's state"),
        (["--state", str(tmp_path / "none" / "state")], "cannot be written"),
        (["--token-file", str(write_private(tmp_path / "bob", BOB.decode()))], "a tenant's token"),
    ):
        result = CliRunner().invoke(app, ["master", "--listen", "127.0.0.1:0", *flags])
        assert (result.exit_code, said in result.output) == (2, True), result.output
    assert (tmp_path / "precious").read_text() == "[1]"


def test_a_state_file_that_cannot_be_read_is_not_taken_for_a_missing_one(tmp_path):
    (path := tmp_path / "state").symlink_to(path)
    with pytest.raises(kvstore.InvalidArgument, match="levels of symbolic links"):
        FileState(path)
    assert path.is_symlink()
