"""Tests authentication at nodes and masters, and that secrets are not sent over the wire."""

import asyncio
import io
import logging
import socket
import subprocess
import sys
import threading
import time
from contextlib import ExitStack, closing, suppress

import grpc
import pytest
from builders import ANY, same_package, write_private
from grpc_health.v1 import health_pb2, health_pb2_grpc
from nodes import MasterProcess, NodeProcess, until
from test_metrics import figures

import kvstore
import kvstore.master.kvstore_pb2 as pb
from kvstore import tokens
from kvstore.conductor.holders import Holders
from kvstore.conductor.masters import Masters
from kvstore.config import bearer, parse_token
from kvstore.daemon.log import Log
from kvstore.master.certificates import Certificates
from kvstore.master.process import MasterOptions

SECRET = "the token of this cluster"
SALT = b"the secret of this tenant"
SALTED = kvstore.BlockSpec("salted", salt=SALT, block_bytes=None)
NO_PROXY = [("grpc.enable_http_proxy", 0)]
REFLECTION = "/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo"
METHODS = [
    f"/kvstore.v1.Master/{name}"
    for name in pb.DESCRIPTOR.services_by_name["Master"].methods_by_name
]


@pytest.fixture
def stack():
    with ExitStack() as entered:
        yield entered


def start_master(stack, folder, *flags):
    master = MasterProcess(folder, *map(str, flags))
    stack.callback(master.kill)
    return master


def code_of(channel, method, authorization=None):
    """Calls a gRPC method and returns its status code.

    An empty request on a bidirectional stream works for every kind of method.
    """
    metadata = [("authorization", authorization)] if authorization else []
    call = channel.stream_stream(method)(iter([b""]), metadata=metadata, timeout=10)
    try:
        next(call, None)
    except grpc.RpcError as error:
        return error.code()
    call.cancel()
    return grpc.StatusCode.OK


# ---- gRPC ----------------------------------------------------------------------------------------


def test_every_grpc_method_but_health_wants_the_token(stack, tmp_path):
    flags = ["--token-file", write_private(tmp_path / "token", SECRET), "--grpc-auth-loopback"]
    master = start_master(stack, tmp_path, *flags, "--metrics", "127.0.0.1:0")
    channel = stack.enter_context(grpc.insecure_channel(master.addresses[1], NO_PROXY))
    for method in (*METHODS, REFLECTION):
        for wrong in (None, "Bearer another", SECRET):
            assert code_of(channel, method, wrong) is grpc.StatusCode.UNAUTHENTICATED, method
        assert code_of(channel, method, f"Bearer {SECRET}") is not grpc.StatusCode.UNAUTHENTICATED
    health = health_pb2_grpc.HealthStub(channel).Check(health_pb2.HealthCheckRequest(), timeout=10)
    assert health.status == health_pb2.HealthCheckResponse.SERVING
    assert "call refused peer=127.0.0.1:" in master.log()
    assert SECRET not in master.log()
    assert figures(master.log())["kvstore_master_refused_total"] == 3 * (len(METHODS) + 1)


def test_loopback_needs_no_token_unless_it_is_closed(stack, tmp_path):
    master = start_master(
        stack, tmp_path, "--token-file", write_private(tmp_path / "token", SECRET)
    )
    channel = stack.enter_context(grpc.insecure_channel(master.addresses[1], NO_PROXY))
    assert code_of(channel, "/kvstore.v1.Master/ListNodes") is grpc.StatusCode.OK
    for wrong in ({"grpc_auth_loopback": True}, {"tls_client_ca": tmp_path}):
        with pytest.raises(kvstore.InvalidArgument, match="needs"):
            MasterOptions(**wrong)


def test_the_conductor_sends_the_token_but_never_unencrypted_to_another_host(stack, tmp_path):
    file = write_private(tmp_path / "token", SECRET)
    master = start_master(stack, tmp_path, "--token-file", file, "--grpc-auth-loopback")

    async def look(address, token_file):
        holders = Holders(address, log=Log(log := io.StringIO(), "text"), token_file=token_file)
        await holders.look()
        await holders.close()
        return log.getvalue()

    asyncio.run(look(master.addresses[1], file))
    assert "call refused" not in master.log()
    until(lambda: asyncio.run(look(master.addresses[1], None)) and "call refused" in master.log())
    wrong = write_private(tmp_path / "wrong", SECRET + "x")
    until(lambda: "refuses the token" in asyncio.run(look(master.addresses[1], wrong)))
    with pytest.raises(kvstore.InvalidArgument, match="unencrypted"):
        asyncio.run(look("master.test:7501", file))


def certificate(folder, name):
    """Creates a self-signed certificate. Returns the paths of the key and the certificate."""
    key, pem = folder / f"{name}.key", folder / f"{name}.pem"
    words = f"openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN={name}"
    names = ["-addext", "subjectAltName=IP:127.0.0.1", "-keyout", key, "-out", pem]
    subprocess.run([*words.split(), *names], check=True, capture_output=True)
    return key, pem


def test_a_client_certificate_stands_for_the_token(stack, tmp_path):
    (key, pem), known, stranger = (certificate(tmp_path, name) for name in ("m", "known", "other"))
    flags = ["--token-file", write_private(tmp_path / "token", SECRET), "--grpc-auth-loopback"]
    flags += ["--tls-key", key, "--tls-cert", pem, "--tls-client-ca", known[1]]
    master = start_master(stack, tmp_path, *flags)
    for own, served in ((known, True), (stranger, False), ((), False)):
        trust = grpc.ssl_channel_credentials(pem.read_bytes(), *(each.read_bytes() for each in own))
        with grpc.secure_channel(master.addresses[1], trust, NO_PROXY) as channel:
            code = code_of(channel, "/kvstore.v1.Master/ListNodes")
        assert (code is grpc.StatusCode.OK) == served, code


def test_renewed_certificates_are_served_without_a_restart_once_they_are_whole(stack, tmp_path):
    (key, pem), (new_key, new_pem), first, second = (certificate(tmp_path, n) for n in "mnab")
    old, new, signers = pem.read_bytes(), new_pem.read_bytes(), tmp_path / "signers"
    signers.write_bytes(first[1].read_bytes())
    flags = ["--tls-key", key, "--tls-cert", pem, "--tls-client-ca", signers]
    master = start_master(stack, tmp_path, *flags)

    def served(trusted, own):
        trust = grpc.ssl_channel_credentials(trusted, *(each.read_bytes() for each in own))
        with grpc.secure_channel(master.addresses[1], trust, NO_PROXY) as channel:
            return code_of(channel, "/kvstore.v1.Master/ListNodes") is grpc.StatusCode.OK

    new_pem.replace(pem)
    assert [served(old, first), served(old, first)] == [True, True]
    assert master.log().count("warning: certificate not renewed") == 1
    new_key.replace(key)
    assert [served(new, first), served(old, first)] == [True, False]
    signers.write_bytes(second[1].read_bytes())
    assert [served(new, second), served(new, first)] == [True, False]


def test_unusable_tls_files_are_refused_by_name(tmp_path):
    (key, pem), (other, _) = certificate(tmp_path, "m"), certificate(tmp_path, "other")
    for files, words in (
        ((pem, other, None), "other.key are not a certificate and its key"),
        ((pem, tmp_path / "missing", None), "missing: No such file"),
        ((pem, key, other), "other.key has no certificate"),
    ):
        with pytest.raises(kvstore.InvalidArgument, match=words):
            Certificates(*files, Log(io.StringIO(), "text"))


def test_the_conductor_takes_a_renewed_ca_at_its_next_connection(stack, tmp_path):
    (key, pem), (_, ca) = certificate(tmp_path, "m"), certificate(tmp_path, "old")
    master = start_master(stack, tmp_path, "--tls-key", key, "--tls-cert", pem)

    async def calls():
        masters = Masters(master.addresses[1:], ca, 10, Log(log := io.StringIO(), "text"))
        with pytest.raises(grpc.aio.AioRpcError):
            await masters.stub.ListNodes(pb.ListNodesRequest(), timeout=10)
        for text in (pem.read_text(), "half written", "half written"):
            ca.write_text(text)
            masters.fail_over()
            await masters.stub.ListNodes(pb.ListNodesRequest(), timeout=10)
        await masters.close()
        return log.getvalue()

    assert asyncio.run(calls()).count("warning: CA not renewed") == 1


def test_a_token_that_is_no_text_is_sent_in_hex():
    assert (bearer(b"a b"), bearer(b"\xff\n1")) == ("Bearer a b", "Bearer ff0a31")


# ---- the token -----------------------------------------------------------------------------------


def test_a_refusal_names_the_peer(tmp_path):
    with NodeProcess(tmp_path, token_file=write_private(tmp_path / "token", SECRET)) as node:
        with pytest.raises(kvstore.NodeRefused):
            kvstore.connect(node.address, ANY, token="another", timeout_s=10)
        until(lambda: "connection refused peer=127.0.0.1:" in node.log())


def test_a_token_file_may_be_read_by_its_group(tmp_path):
    assert parse_token(write_private(tmp_path / "token", SECRET, 0o440)) == SECRET.encode()


def test_a_server_warns_of_a_short_token_at_its_start_and_at_a_rotation(tmp_path):
    def warnings(text, also=None, *, server=True):
        told, file = [], write_private(tmp_path / "token", text)
        with closing(tokens.Token(file, lambda *words: told.append(words), server=server)) as token:
            if also:
                write_private(tmp_path / "next", also).replace(tmp_path / "token.also")
                token.reload()
                until(lambda: any(level == "warning" for level, _ in told))
        return {words.partition(" can be")[0] for level, words in told if level == "warning"}

    assert warnings("x" * 16) == warnings("x", server=False) == set()
    assert warnings("x" * 15) == warnings("x" * 16, "x") == {"a token of under 16 bytes"}


def test_a_token_is_rotated_under_a_running_cluster(stack, tmp_path):
    file, own = (write_private(tmp_path / name, "old") for name in ("token", "client"))
    master = start_master(stack, tmp_path, "--token-file", file)
    node = stack.enter_context(NodeProcess(tmp_path, token_file=file, master=master.address))

    def accepted(token):
        try:
            for address in (master.address, node.address):
                kvstore.connect(address, ANY, token=token, timeout_s=10).close()
        except kvstore.NodeRefused:
            return False
        return True

    store = stack.enter_context(kvstore.connect(master.address, ANY, token=own, timeout_s=10))
    until(lambda: store.put(["a"], [b"a"]).ok)
    assert not accepted("new")
    also = write_private(tmp_path / "token.also", "new")
    until(lambda: accepted("new"))
    assert accepted("old")
    for path, text in ((file, "new"), (own, "new"), (also, "old")):
        write_private(tmp_path / "next", text).replace(path)
    also.unlink()
    until(lambda: not accepted("old"))
    master.kill()  # Restarting the master forces the node and the client to reconnect.
    master.start()
    node.restart()
    until(lambda: store.put(["b"], [b"b"]).ok, 30)
    file.write_text("")
    until(lambda: "the token stays as it was" in node.log())
    assert accepted("new")


def test_the_watcher_ends_with_the_last_token_and_keeps_quiet_after_a_close(tmp_path, monkeypatch):
    monkeypatch.setattr(tokens, "LOOK_S", 0.01)
    monkeypatch.setattr(tokens, "_watcher", tokens._Watcher())
    file, told, before = write_private(tmp_path / "token", "a"), [], set(threading.enumerate())
    token = tokens.Token(file, lambda *words: told.append(words), server=False)
    (thread,) = set(threading.enumerate()) - before
    token.close()
    time.sleep(0.05)
    file.unlink()
    time.sleep(0.05)
    del token
    thread.join(10)
    assert (told, thread.is_alive()) == ([], False)


# ---- the salt ------------------------------------------------------------------------------------


def tapped(stack, target):
    """Starts a proxy to `target`. Returns its address and a buffer that records the traffic."""
    listener, seen = stack.enter_context(socket.create_server(("127.0.0.1", 0))), bytearray()

    def forward(source, to):
        with suppress(OSError), closing(source):
            while chunk := source.recv(65536):
                seen.extend(chunk)
                to.sendall(chunk)
            to.shutdown(socket.SHUT_WR)

    def serve():
        with suppress(OSError):
            while True:
                pair = listener.accept()[0], socket.create_connection(target.split(":"))
                for ends in (pair, pair[::-1]):
                    threading.Thread(target=forward, args=ends, daemon=True).start()

    threading.Thread(target=serve, daemon=True).start()
    stack.callback(listener.shutdown, socket.SHUT_RDWR)
    return f"127.0.0.1:{listener.getsockname()[1]}", seen


def test_a_salt_stays_with_the_client(stack, tmp_path, caplog):
    master = start_master(stack, tmp_path)
    node = stack.enter_context(NodeProcess(tmp_path, master=master.address))
    options = {"transport": "tcp", "timeout_s": 10, "match_timeout_s": 10, "send_salt": False}
    for target in (node.address, master.address):
        address, seen = tapped(stack, target)
        with kvstore.connect(address, SALTED, **options) as store:
            until(lambda store=store: store.put(["a"], [b"block"]).ok)
        assert b"salted" in seen
        assert SALT not in seen
    other = kvstore.BlockSpec("salted", salt=b"another", block_bytes=None)
    with kvstore.connect(node.address, other, **options) as store:
        assert not store.list()
    assert not [each for each in caplog.records if each.levelno >= logging.WARNING]
    with grpc.insecure_channel(master.addresses[1], NO_PROXY) as channel:
        ask = channel.unary_unary("/kvstore.v1.Master/ListNamespaces")
        # The node reports the namespace to the master asynchronously.
        until(lambda: SALTED.namespace_id in ask(b"", timeout=10))
        answer = ask(b"", timeout=10)
    listed = {each.id: each.spec for each in pb.ListNamespacesReply.FromString(answer).namespaces}
    assert listed[SALTED.namespace_id]["salt"] == "(secret)"


@pytest.mark.parametrize("daemon", ["node", "master"])
def test_clients_beyond_the_limit_of_open_files_are_refused_at_once(stack, daemon):
    flags = ["--no-socket", "--dram", "8MiB"] if daemon == "node" else ["--grpc", ""]
    words = [sys.executable, "-m", "kvstore", daemon, "--listen", "127.0.0.1:0", *flags]
    limited = ["sh", "-c", 'ulimit -n 100; exec "$@"', "-", *words]
    process = stack.enter_context(
        subprocess.Popen(limited, stdout=subprocess.PIPE, env=same_package(), text=True)
    )
    stack.callback(process.kill)
    address = process.stdout.readline().strip()
    with pytest.raises(kvstore.NodeRefused, match="has 50 connections, the most"):
        [stack.enter_context(kvstore.connect(address, ANY, timeout_s=10)) for _ in range(60)]
