"""Tests that a token that is revoked or rotated out stops working, on open connections too."""

import json
from contextlib import suppress

import grpc
import pytest
from builders import write_private
from nodes import until
from pool import CHAIN_BLOCKS, bytes_of, keys_of, put, read
from test_access import NO_PROXY, code_of
from test_tenants import ALICE, BOB, SECRET, Shared

import kvstore
import kvstore.master.kvstore_pb2 as pb
import kvstore.master.kvstore_pb2_grpc as pb_grpc
from kvstore import _core
from kvstore.tokens import tenant_token

LIST_NODES = "/kvstore.v1.Master/ListNodes"


@pytest.fixture
def pool(tmp_path):
    with Shared(tmp_path, "--grpc-auth-loopback") as made:
        yield made


def tenants_at(server, token=SECRET):
    sessions, _ = _core.sessions_at(server.address, token, 10 * 10**9)
    return {each["tenant"] for each in sessions if each["token"] == "tenant"}


def served(store):
    with suppress(kvstore.KvstoreError):
        return read(store, 1) > 0
    return False


def test_a_revocation_ends_one_tenants_connections_and_outlives_a_restart_of_everything(pool):
    node = pool.node("")
    alice, bob, direct = (
        pool.of("alice", ALICE),
        pool.of("bob", BOB),
        pool.of("bob", BOB, node.address),
    )
    put(alice, 1), put(bob, 1)
    assert served(direct)
    assert "cluster's token" in pool.run("tenants revoke alice", BOB, code=2)

    assert "is revoked" in pool.run("tenants revoke bob")
    assert (served(direct), served(bob), served(alice)) == (False, False, True)
    until(lambda: tenants_at(node) == tenants_at(pool.master) == {"alice"})
    assert pool.tenants()["bob"]["revocations"] == 1
    renewed = pool.run("tenants token bob").strip().encode()
    assert renewed == tenant_token(SECRET, "bob", 1) != BOB
    assert read(pool.of("bob", renewed), 1) == CHAIN_BLOCKS
    with grpc.insecure_channel(pool.master.addresses[1], NO_PROXY) as channel:
        codes = [code_of(channel, LIST_NODES, f"Bearer {each.decode()}") for each in (BOB, renewed)]
    assert codes == [grpc.StatusCode.UNAUTHENTICATED, grpc.StatusCode.OK]

    for store in (alice, bob, direct):
        store.close()
    pool.master.kill()
    node.restart()
    with pytest.raises(kvstore.NodeUnavailable, match="until it knows which are revoked"):
        pool.of("bob", BOB, node.address)
    pool.master.start()
    pool.await_answer(node.address)
    for address in (pool.master.address, node.address):
        with pytest.raises(kvstore.NodeRefused, match="tenant bob was revoked"):
            pool.of("bob", BOB, address)
        put(pool.of("bob", renewed, address), 2)


@pytest.mark.slow
def test_a_node_that_misses_a_revocation_is_named_and_takes_it_later(pool):
    quick, frozen = pool.node(""), pool.node("")
    bob = pool.of("bob", BOB, frozen.address)
    put(bob, 1)
    with frozen.paused():
        said = pool.run("tenants revoke bob", code=2)
    assert f"node {frozen.address}: it does not answer" in said
    assert f"node {quick.address}:" not in said
    until(lambda: "bob" not in tenants_at(frozen), 30)
    with pytest.raises(kvstore.NodeRefused, match="tenant bob was revoked"):
        pool.of("bob", BOB, frozen.address)

    # Restart the master without its state file; the nodes still know the revocation.
    pool.master.kill()
    (state := pool.folder / "state.json").unlink()
    pool.master.start()
    until(lambda: json.loads(state.read_text())["revocations"] == {"bob": 1}, 30)


def test_the_connections_of_a_rotated_out_token_end_and_those_of_its_successor_begin(pool):
    node = pool.node("")
    new, file = b"the next token", write_private(pool.folder / "alice", ALICE.decode())
    alice, bob, operator = pool.of("alice", file), pool.of("bob", BOB), pool.of("carol")
    for store in (alice, bob, operator):
        put(store, 1)
    channel = pool.enter_context(grpc.insecure_channel(pool.master.addresses[1], NO_PROXY))
    events = pb_grpc.MasterStub(channel).Events(
        pb.EventsRequest(), metadata=[("authorization", f"Bearer {SECRET.decode()}")], timeout=60
    )
    assert next(events).anew

    for path, token in ((file, tenant_token(new, "alice")), (pool.token_file, new)):
        write_private(pool.folder / "next", token.decode()).replace(path)
    until(lambda: all("rotated out" in each.log() for each in (node, pool.master)))
    assert (served(bob), served(operator)) == (False, False)
    until(lambda: served(alice), 30)
    until(lambda: node.log().count("joined") >= 2, 30)
    put(alice, 2)
    with pytest.raises(grpc.RpcError) as ended:
        list(events)
    assert ended.value.code() is grpc.StatusCode.UNAUTHENTICATED


def test_a_rotation_frees_no_view(pool):
    node = pool.node("")
    store = pool.of("", pool.token_file, node.address)
    put(store, 0, 1)
    # The second view is granted by the lookup itself, with no further message.
    for rotates in (False, True):
        with store.match_prefix(keys_of(store, 0, 1)) as hit:
            [[view]] = hit.views()
            if rotates:
                write_private(pool.folder / "next", "the next token").replace(pool.token_file)
                until(lambda: "rotated out" in node.log())
                other = pool.of("", b"the next token", node.address)
                for chain in range(1, 40):
                    put(other, chain)
            assert view == bytes_of(0, 1).tobytes()
