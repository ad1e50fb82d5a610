"""Tests that a namespace with no blocks or clients is no longer listed, but keeps its version."""

import re
import time
from dataclasses import replace

import pytest
from builders import write_private
from etcd import DIRECT
from nodes import NodeProcess, until
from pool import CHAIN_BLOCKS, SPEC, Pool, keys_of, put, read
from stored import SECRET, TIMEOUT_S, Stored

import kvstore
from kvstore.cli.explain import demand_at
from kvstore.cli.tenants import call
from kvstore.facts import facts_spec
from kvstore.tokens import tenant_token

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def _short_waits(set_timing):
    set_timing(join_again=0.1, settling=0.5, etcd_sync=0.1, idle_namespace=0.5)


def listed(address, token=SECRET):
    spaces = call(address, token, {"do": "list"}, TIMEOUT_S)["namespaces"]
    return sorted((space["model"], space["version"]) for space in spaces)


def test_a_version_outlives_the_namespaces_end_and_the_master(tmp_path):
    with Stored(tmp_path, "state") as cluster:
        old = cluster.node("a", ssd=True)
        with cluster.store(model="job") as job:
            put(job, 1)
        assert old.stop() == 0
        cluster.forget(old)
        # The namespace must stay listed, because the node may return with its blocks.
        time.sleep(1.5)
        assert listed(cluster.address) == [("job", 1)]
        other = cluster.node("b")
        with cluster.store(model="job") as job:
            assert job.clear() == 2
        until(lambda: listed(cluster.address) == [])
        other.kill()
        cluster.restart_masters()
        cluster.start(other)
        job = cluster.store(model="job")
        assert put(job, 2).ok
        cluster.start(old)
        assert cluster.store(old.address, model="job").list() == []
        assert [read(job, chain) for chain in (1, 2)] == [0, CHAIN_BLOCKS]
        until(lambda: listed(cluster.address) == [("job", 2)])


def test_an_ended_namespace_leaves_the_metrics_and_no_counter_falls(tmp_path):
    with Pool(tmp_path, "--metrics=127.0.0.1:0", "--metrics-tenants") as pool:
        pool.node("a")
        until(lambda: "page=" in pool.master.log())

        def hit_series():
            with DIRECT.open(re.search(r"page=(\S+)", pool.master.log())[1], timeout=30) as page:
                return set(re.findall(r"\nkvstore_\w*hit_tokens_total.*", page.read().decode()))

        names = (("stays", "a"), ("stays", "b"), ("ends", "a"))
        size = SPEC.block_bytes
        specs = [kvstore.BlockSpec(model, weights=of, block_bytes=size) for model, of in names]
        stores = [pool.store(spec=spec) for spec in specs]
        for store in stores:
            assert put(store, 1).visible
            match = store.match_prefix(keys_of(store, 1))
            assert (match.answered, match.blocks) == (True, CHAIN_BLOCKS)
        pool.store(spec=facts_spec(specs[0], {"a setting": "on"})).close()
        looker, before = pool.store(), hit_series()
        tokens = looker.demand().tokens
        for store in stores:
            if store is not stores[0]:
                store.remove(keys_of(store, 1))
            store.close()
        until(lambda: len(looker.demand().namespaces) == 2)
        assert listed(pool.master.address, b"") == [("stays", 1)]
        assert hit_series() == {line for line in before if '"ends"' not in line} != before
        assert looker.demand().tokens == tokens > 0
        assert list(looker.demand().namespaces[0].facts) == ["a setting"]
        put(pool.store(spec=specs[2]), 1)
        until(lambda: ("ends", 1) in listed(pool.master.address, b""))


def test_a_namespace_ends_in_a_store_without_a_master():
    with kvstore.open(SPEC, dram="8MiB") as store:
        with store.attach(kvstore.BlockSpec("job", block_bytes=4096)) as job:
            job.match_prefix(job.keys(range(32)))
        del job
        until(lambda: [space.model for space in store.demand().namespaces] == [SPEC.model])
        assert store.demand().tokens == store.demand().recent.unsplit_tokens == 32


def test_a_salted_tenants_engine_settings_last_as_long_as_its_namespace(tmp_path):
    spec = kvstore.BlockSpec("m", block_bytes=64, tenant="alice", salt=b"hers")
    options = {"token": tenant_token(SECRET, "alice"), "timeout_s": 30}
    token = write_private(tmp_path / "token", SECRET.decode())
    with (
        NodeProcess(tmp_path, token_file=str(token)) as node,
        kvstore.connect(node.address, spec, **options),
    ):
        kvstore.connect(node.address, facts_spec(spec, {"a setting": "on"}), **options).close()
        # A namespace that has gone idle later shows by its end that the settings' time has come.
        kvstore.connect(node.address, replace(spec, model="job"), **options).close()
        until(lambda: "job" not in {of.model for of in demand_at(node.address, SECRET).namespaces})
        (space,) = (of for of in demand_at(node.address, SECRET).namespaces if of.model == "m")
        assert list(space.facts) == ["a setting"]
