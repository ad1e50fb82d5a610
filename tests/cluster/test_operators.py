"""Tests that the operator commands show a cluster's true state and change it as requested."""

import json
import re
import subprocess

import pytest
import raw
from builders import ANY, write_private
from command import COMMAND, environment
from nodes import MIB, NodeProcess, until
from pool import CHAIN_BLOCKS, Pool, keys_of, put, read
from test_copies import metrics_of
from test_metrics import figures
from test_standby import Replicated
from test_tenants import BOB, SECRET, Shared
from typer.testing import CliRunner

import kvstore
from kvstore import _core
from kvstore.cli.main import app
from kvstore.cli.tenants import call
from kvstore.notices import log_notices


def run(*words, code=0, **variables):
    result = CliRunner().invoke(app, list(map(str, words)), env=variables)
    assert result.exit_code == code, result.output
    return result


@pytest.mark.slow
def test_sessions_are_listed_and_logged_with_peer_and_tenant(tmp_path):
    with Shared(tmp_path) as pool:
        node, token = pool.node(""), {"KVSTORE_TOKEN_FILE": str(pool.token_file)}
        put(pool.of("bob", BOB, model="[red]\x1b"), 1)
        pool.of("alice", SECRET, node.path)
        listed = json.loads(run("sessions", pool.master.address, "--json", **token).stdout)
        assert sorted(
            (each["tenant"], each["server"] == node.address, each["token"], each["shared_memory"])
            for each in listed["sessions"]
        ) == [
            ("alice", True, "cluster", True),
            ("bob", False, "tenant", False),
            ("bob", True, "tenant", False),
        ]
        table = run("sessions", node.address, "--tenant", "bob", COLUMNS="200", **token).stdout
        assert ("alice" in table, "\x1b" in table, r"[red]\x1b" in table) == (False, False, True)
        bob = next(
            e for e in listed["sessions"] if (e["tenant"], e["server"]) == ("bob", node.address)
        )
        until(lambda: f"session={bob['session']} peer={bob['peer']} tenant=bob" in node.log())
        with pytest.raises(kvstore.NodeRefused, match="needs the cluster's token"):
            _core.sessions_at(pool.master.address, BOB, 10 * 10**9)

        doctor = CliRunner().invoke(app, ["doctor", "--connect", node.address, "--json"], env=token)
        assert "a block went there and came back" in doctor.stdout
        assert "has no unit" in pool.run("tenants quota bob --dram 200", code=2)
        assert "dram 200 B, ssd 1 GiB" in pool.run("tenants quota bob --dram 200B --ssd 1073741824")

        node.kill()
        partial = json.loads(run("sessions", pool.master.address, "--json", code=2, **token).stdout)
        assert (len(partial["sessions"]), list(partial["missing"])) == (1, [node.address])


def test_only_a_wrong_token_counts_as_a_refusal(tmp_path):
    file = write_private(tmp_path / "token", SECRET.decode())
    with NodeProcess(tmp_path, token_file=file, metrics="127.0.0.1:0") as node:
        # The first two cases imitate a client that expects another host's node at this path.
        for address, version in ((node.path, 2), (node.path, 3), (node.address, 3)):
            with raw.Line(address) as line:
                hello = raw.hello_fields(version_max=version, wants_memory=address == node.path)
                line.ask("Hello", "Challenge", **hello)
        until(lambda: "the client hung up during the handshake" in node.log())
        with pytest.raises(kvstore.NodeRefused):
            kvstore.connect(node.address, ANY, token=b"kvstore-tenant:\xff:0", timeout_s=10)
        until(lambda: "token is not this node's" in node.log())
        assert node.log().count("connection refused") == 1
        assert figures(node.log())["kvstore_node_refused_total"] == 1


def test_removals_go_on_once_a_node_that_is_gone_is_forgotten(tmp_path):
    with Pool(tmp_path) as pool:
        pool.node("")
        leaving = pool.node("", ssd=str(tmp_path / "ssd"), ssd_capacity="32MiB")
        store, master = pool.store(), ("--master", pool.master.address)
        put(store, 1, 1, node=leaving.address)
        assert "stop it first" in run("forget", leaving.address, *master, code=2).output
        assert "1 block was copied" in run("drain", leaving.address).stdout
        cancelled = run("drain", leaving.address, "--cancel", "--json").stdout
        assert json.loads(cancelled) == {"cancelled": True}
        assert leaving.stop() == 0
        failed = run("drain", leaving.address, "--json", code=2).stdout
        assert leaving.address in json.loads(failed)["error"]
        with pytest.raises(kvstore.NodeUnavailable, match="kvstore forget"):
            store.remove(keys_of(store, 1, 1))

        assert "is no node" in run("forget", "127.0.0.1:1", *master, code=2).output
        run("forget", leaving.address, *master)
        assert leaving.address not in pool.states()
        put(store, 2)
        assert store.remove(keys_of(store, 2)) == CHAIN_BLOCKS


def test_a_put_to_a_node_that_does_not_exist_warns_once(tmp_path, caplog):
    with Pool(tmp_path) as pool:
        node, store = pool.node(""), pool.store()

        def warnings(name):
            put(store, 1, 1, node=name)
            log_notices()
            return caplog.text.count(f'node="{name}" is no node of this cluster')

        # Retry, because a newly started master cannot yet rule out that the node exists.
        until(lambda: warnings("typo:7400"))
        assert (warnings("typo:7400"), warnings(node.address)) == (1, 0)


@pytest.mark.slow
def test_every_master_has_the_clusters_figures_and_revocations(tmp_path):
    file = write_private(tmp_path / "token", SECRET.decode())
    flags = ("--token-file", str(file), "--metrics", "127.0.0.1:0", "--metrics-tenants")
    with Replicated(tmp_path, 2, *flags) as cluster:
        _, lost = (cluster.node("", token_file=str(file)) for _ in range(2))
        operator = ("--master", cluster.address, "--token-file", file)
        masters = [master.address for master in cluster.masters]
        lucky = cluster.store(masters[0], token=SECRET, replicas=2)
        unlucky = cluster.enter_context(
            kvstore.connect(masters[1], ANY, token=SECRET, timeout_s=10)
        )
        until(lambda: lucky.usage().pool_bytes == 64 * MIB, 30)
        assert put(lucky, 1).replicas == 2
        lost.kill()
        run("forget", lost.address, *operator)

        def stat(master):
            nodes, sums = _core.nodes_at(master, SECRET, 10 * 10**9)
            return sum(node["short_blocks"] for node in nodes), sums["requested"], sums["hits"]

        def listed(master):
            spaces = call(master, SECRET, {"do": "list"}, 10)["namespaces"]
            return tuple(sum(each[name] for each in spaces) for name in ("requested", "hits"))

        def own(master):
            page = metrics_of(master)
            requested, hits, tenants_hits = (
                sum(map(float, re.findall(rf"^kvstore_{name}_total.* (\S+)$", page, re.MULTILINE)))
                for name in ("match_requested", "match_hits", "tenant_hits")
            )
            return requested, hits, tenants_hits

        def agree():
            (asked, hits, tenants_hits), (missed, *none) = map(own, cluster.masters)
            shown = {stat(master)[1:] for master in masters} | set(map(listed, masters))
            return shown == {(asked + missed, hits)} and (tenants_hits, none) == (hits, [0, 0])

        until(lambda: [stat(master)[0] for master in masters] == [CHAIN_BLOCKS] * 2, 30)
        # A namespace is listed only after a node has seen it.
        until(lambda: unlucky.put(["a"], [b"a"]).ok)
        until(lambda: read(lucky, 1) and own(cluster.masters[0])[1])
        until(lambda: not unlucky.match_prefix(["never put"]).blocks and own(cluster.masters[1])[0])
        until(agree, 30)

        lucky.remove(keys_of(lucky, 1))
        until(lambda: [stat(master)[0] for master in masters] == [0, 0])
        run("tenants", "revoke", "bob", *operator)
        for master in masters:
            with pytest.raises(kvstore.NodeRefused, match="was revoked"):
                cluster.store(master, token=BOB)


def test_a_master_whose_stdin_is_no_pipe_stops_in_order():
    words = [*COMMAND, "master", "--listen", "127.0.0.1:0", "--grpc", "", "--stop-on-eof"]
    done = subprocess.run(
        words, stdin=subprocess.DEVNULL, capture_output=True, env=environment(), timeout=60
    )
    assert (done.returncode, done.stderr.endswith(b"kvstore master: stopped\n")) == (0, True)
