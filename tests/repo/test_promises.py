"""Tests backward compatibility with each release: public names, stored data and wire protocol.

The mixed-version tests build the releases from git history (tests/support/releases.py).
tests/engines/test_vllm_released.py covers the keys of the vLLM connector.
"""

import json
import shutil
import subprocess
import sys
import tarfile
from contextlib import ExitStack
from pathlib import Path

import pytest
import versioned_client
import yaml
from builders import MIB, same_package, write_private
from command import run_process
from etcd import EtcdProcess
from etcd3gw import Etcd3Client
from nodes import Holder, MasterProcess, NodeProcess, until
from releases import COMMITS, LATEST, package_of

import kvstore

pytestmark = pytest.mark.sample(one_in=1)
GOLDEN = Path(__file__).resolve().parents[1] / "golden"
CHART = GOLDEN.parents[1] / "deploy/helm/kvstore"
IN_CI = pytest.param(LATEST, marks=pytest.mark.ci)
RELEASES = [*list(COMMITS)[:-1], IN_CI]
OUR_ARCHIVE = pytest.mark.filterwarnings("ignore:Python 3.14 will:DeprecationWarning")


def promised(kind):
    """Returns the latest release's list, which contains every line of the older releases."""
    return set((GOLDEN / f"{kind}-{LATEST}.txt").read_text().splitlines())


def test_every_released_name_argument_flag_route_metric_and_field_is_still_there():
    today = set(run(None, "-m", "surface").splitlines())
    # The default number of connections now follows the CPUs, and every released value still works.
    lines = {line.replace("connections=4", "connections=0") for line in promised("surface")}
    assert sorted(lines - today) == []


def chart_values(schema, defaults, name="values"):
    """Yields one line for each Helm chart value, and for each of its types and choices."""
    yield name
    for word in ("type", "$ref", "enum"):
        allowed = schema.get(word, [])
        yield from (
            f"{name} takes {each!r}"
            for each in ([allowed] if isinstance(allowed, str) else allowed)
        )
    for key, below in schema.get("properties", {}).items():
        if key in defaults:
            yield f"{name}.{key} has a default"
        yield from chart_values(below, defaults.get(key) or {}, f"{name}.{key}")


def test_every_released_value_of_the_chart_is_still_there():
    schema = json.loads((CHART / "values.schema.json").read_text())
    today = set(chart_values(schema, yaml.safe_load((CHART / "values.yaml").read_text())))
    assert sorted(promised("chart") - today) == []


def unpack_ssd(version, folder):
    with tarfile.open(GOLDEN / f"ssd-{version}.tar.xz") as archive:
        archive.extractall(folder)


def stored_state(stack, folder, place, version):
    """Loads a release's saved state into a file or an etcd. Returns the master flag that
    selects it.
    """
    if place == "file":
        return f"--state={shutil.copy(GOLDEN / f'master-state-{version}.json', folder)}"
    etcd = EtcdProcess(folder)
    stack.callback(etcd.kill)
    client = Etcd3Client(*etcd.address.split(":"), api_path="/v3/")
    stack.callback(client.session.close)
    client.session.trust_env = False
    for key, value in json.loads((GOLDEN / f"etcd-{version}.json").read_text()).items():
        client.put(key, value.encode("latin-1"))  # The file has one character for each byte.
    return f"--etcd={etcd.url}"


@OUR_ARCHIVE
@pytest.mark.parametrize(
    ("version", "folders"),
    [
        ("0.1.0", "ssd"),
        ("0.2.0", "one two"),
        ("0.2.0", "two one"),
        ("0.3.0", "one two"),
        ("0.4.0", "one two"),
        ("0.5.0", "one two"),
    ],
)
def test_the_ssd_folders_of_a_release_open_whole(tmp_path, version, folders):
    unpack_ssd(version, tmp_path)
    ssd = [tmp_path / name for name in folders.split()]
    with kvstore.open(versioned_client.SPEC, ssd=ssd, **versioned_client.SSD) as store:
        usage, fillers = store.usage(), versioned_client.fillers() if len(ssd) > 1 else {}
        assert usage.ssd_blocks == versioned_client.BLOCKS + 4 + len(fillers)
        pins = int(version >= "0.3.0")
        until(lambda: store.usage().pinned_blocks == pins)
        assert store.usage().slots == pins
        versioned_client.read(store)
        with store.attach(versioned_client.NAMED) as named:
            assert_holds(named, fillers)
        store.audit()


@pytest.mark.parametrize("place", ["file", "etcd"])
@pytest.mark.parametrize("version", ["0.2.0", "0.3.0", "0.4.0", "0.5.0"])
def test_a_master_starts_with_the_state_that_the_release_has_stored(tmp_path, place, version):
    """The saved state has a namespace that was cleared twice, and quotas for two tenants.

    From 0.3.0 on, it also has a revocation of Alice's first token.
    """
    file = write_private(tmp_path / "token", "secret")
    with ExitStack() as stack:
        flag = stored_state(stack, tmp_path, place, version)
        master = MasterProcess(tmp_path, flag, f"--token-file={file}")
        stack.callback(master.kill)
        node = stack.enter_context(NodeProcess(tmp_path, master=master.address, token_file=file))
        with kvstore.connect(
            node.address, versioned_client.SPEC, token=file, timeout_s=30
        ) as store:
            until(lambda: store.usage().version == 3, 30)
        flags = ("--master", master.address, "--token-file", file)
        said = run_process("tenants", "list", "--json", *flags).stdout
        first, second = (GOLDEN / "tokens-0.3.0.txt").read_text().split()
        spec = kvstore.BlockSpec("m", tenant="alice", block_bytes=1)
        kvstore.connect(node.address, spec, token=first if version == "0.2.0" else second).close()
        if version != "0.2.0":
            with pytest.raises(kvstore.NodeRefused, match="revoked"):
                kvstore.connect(node.address, spec, token=first)
    assert {each["tenant"]: each["quota"] for each in json.loads(said)["tenants"]} == {
        "": {"dram": None, "ssd": None, "pinned": None},
        "alice": {"dram": 1 << 30, "ssd": 2 << 40, "pinned": MIB},
        "team@b.2": {"dram": None, "ssd": 0, "pinned": None},
    }


@OUR_ARCHIVE
@pytest.mark.parametrize("place", ["file", "etcd"])
@pytest.mark.parametrize("version", ["0.4.0", "0.5.0"])
def test_a_node_applies_the_removal_that_the_release_has_stored_for_it(tmp_path, place, version):
    """In the saved state, "filler 0" was removed after `kvstore forget` dropped this SSD's node.

    Since 0.5.0 a master refuses an earlier copy of a disk, so each state has its own archive.
    """
    unpack_ssd(version if version == "0.4.0" else f"{version}-{place}", tmp_path)
    fillers = versioned_client.fillers()
    del fillers["filler 0"]
    disks = {"ssd": [tmp_path / "one", tmp_path / "two"], "ssd_capacity": "128MiB"}
    with ExitStack() as stack:
        master = MasterProcess(tmp_path, stored_state(stack, tmp_path, place, version))
        stack.callback(master.kill)
        node = NodeProcess(tmp_path, dram=16 * MIB, master=master.address, **disks)
        stack.enter_context(node)
        with kvstore.connect(node.address, versioned_client.NAMED, timeout_s=30) as named:
            until(lambda: all(named.exists(list(fillers))))
            assert_holds(named, fillers)
            assert not any(named.exists(["filler 0"]))


@pytest.fixture(params=RELEASES)
def version(request):
    return request.param


@pytest.fixture
def released(version):
    return package_of(version)


def run(package, *arguments):
    """Runs Python with kvstore from the folder `package`, or with the current code if it is
    None.
    """
    done = subprocess.run(
        [sys.executable, *arguments],
        env=same_package(package=package),
        capture_output=True,
        text=True,
        timeout=120,
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


@pytest.mark.long
class TestMixedVersions:
    def test_the_list_has_the_releases_whole_surface(self, version, released):
        assert run(released, "-c", "import kvstore; print(kvstore.__file__)").startswith(
            str(released)
        )
        own = set(run(released, "-m", "surface").splitlines())
        assert sorted(own - promised("surface")) == []
        assert version != LATEST or own == promised("surface")

    @pytest.mark.parametrize("old_node", [True, False], ids=["old node", "new node"])
    def test_clients_of_both_share_a_node(self, released, tmp_path, monkeypatch, old_node):
        monkeypatch.setenv("KVSTORE_UCX", "1")
        package = released if old_node else None
        with NodeProcess(tmp_path, dram=32 * MIB, by_command=True, package=package) as node:
            for transport in ("shm", "tcp", "ucx"):
                exchange(released, node.address, transport)

    @pytest.mark.parametrize("version", ["0.4.0", IN_CI])
    @pytest.mark.parametrize("upgrade", [True, False], ids=["upgrade", "way back"])
    def test_a_node_takes_over_the_pool_and_the_ssd_of_the_other(self, released, tmp_path, upgrade):
        before, after = (released, None) if upgrade else (None, released)
        # The filler blocks exceed the pool, so some are stored only on the SSD.
        fillers = versioned_client.fillers()
        with Holder(tmp_path, before) as holder, ExitStack() as stack:

            def start(package):
                tiers = {"dram": 16 * MIB, "ssd": tmp_path / "ssd", "ssd_capacity": "128MiB"}
                node = NodeProcess(
                    tmp_path, by_command=True, package=package, keep_pool=holder.path, **tiers
                )
                stack.enter_context(node)
                store = stack.enter_context(versioned_client.connect(node.address, "shm"))
                return store, stack.enter_context(store.attach(versioned_client.NAMED))

            def listed():
                return sorted([*store.list(), *named.list()], key=lambda block: block.key)

            store, named = start(before)
            versioned_client.write(store)
            assert named.pin([versioned_client.PINNED], keep=True) == 1
            if not upgrade:
                # The way back keeps a block on SSD only if it is unsplit and has one checksum.
                assert store.pin(versioned_client.chain(store)[0], keep=True) > 0
                assert named.pin(list(versioned_client.SIZES), keep=True) > 0
            assert all(named.put([name], [block]).ok for name, block in fillers.items())
            assert store.settle(30)
            held, in_dram = listed(), store.usage().slots
            assert 0 < in_dram < len(held) == versioned_client.BLOCKS + 4 + len(fillers)
            stack.close()

            store, named = start(after)
            assert listed() == held
            # The count may be short of the pinned blocks that the SSD tier restores first.
            assert store.usage().kept_blocks >= in_dram - (1 if upgrade else 3)
            versioned_client.read(store)
            assert_holds(named, fillers)

    @pytest.mark.parametrize("version", [IN_CI])
    def test_a_block_that_is_removed_after_a_rollback_stays_removed(self, released, tmp_path):
        """The release cannot read the larger blocks, so it must forget them for good."""
        sizes = {"plain": 5000, "two checksums": MIB + 3, "split": 5 * MIB}
        options = {"ssd": str(tmp_path), **versioned_client.SSD}
        with kvstore.open(versioned_client.NAMED, **options) as store:
            assert store.put(list(sizes), [bytes(size) for size in sizes.values()]).ok
        removes = f"""if True:
            import kvstore, versioned_client
            with kvstore.open(versioned_client.NAMED, **{options}) as store:
                assert {{block.text for block in store.list()}} <= {{"plain"}}
                assert store.get(["plain"], [bytearray(5000)]).ok
                store.remove(["two checksums", "split"])
        """
        run(released, "-c", removes)
        with kvstore.open(versioned_client.NAMED, **options) as store:
            assert [block.text for block in store.list()] == ["plain"]

    @pytest.mark.parametrize("version", ["0.1.0", "0.2.0"])
    def test_an_old_clients_newest_prompt_outlives_the_older_ones(self, released, tmp_path):
        """The newest prompt may be a prefill-to-decode handover, which an old client cannot
        mark.
        """
        take_turns = """if True:
            import kvstore, sys
            spec = kvstore.BlockSpec("m", block_bytes=4096)
            store = kvstore.connect(sys.argv[1], spec, timeout_s=30)
            prompts = [store.keys(range(agent, agent + 60 * 16)) for agent in range(16)]
            for turn in range(12 * 16):
                assert store.put(prompts[turn % 16], [bytes(4096)] * 60).ok
                assert turn == 0 or all(store.exists(prompts[(turn - 1) % 16])), turn
        """
        with NodeProcess(tmp_path, dram=2 * MIB, by_command=True) as node:
            run(released, "-c", take_turns, node.address)

    @pytest.mark.parametrize("version", ["0.1.0"])
    def test_a_salt_goes_to_an_old_node_with_a_warning_or_not_at_all(
        self, released, tmp_path, caplog
    ):
        spec = kvstore.BlockSpec("m", salt=b"secret", block_bytes=None)
        write = (
            "import kvstore, sys; spec = kvstore.BlockSpec('m', salt=b'secret', block_bytes=None); "
            "assert kvstore.connect(sys.argv[1], spec, timeout_s=30).put(['a'], [b'a']).ok"
        )
        for package in (None, released):
            with NodeProcess(tmp_path, by_command=True, package=package) as node:
                run(released, "-c", write, node.address)
                with kvstore.connect(node.address, spec, timeout_s=30) as store:
                    assert len(store.list()) == 1
                assert ("secret salt was sent" in caplog.text) == (package is released)
                if package is released:
                    with pytest.raises(kvstore.NodeRefused, match="send_salt=False"):
                        kvstore.connect(node.address, spec, timeout_s=30, send_salt=False)

    @pytest.mark.parametrize("old_master", [True, False], ids=["old master", "new master"])
    def test_clients_and_nodes_of_both_share_a_master(self, released, tmp_path, old_master):
        master = MasterProcess(tmp_path, package=released if old_master else None)
        options = {"dram": 32 * MIB, "by_command": True, "master": master.address}
        with ExitStack() as stack:
            stack.callback(master.kill)
            nodes = [
                stack.enter_context(NodeProcess(tmp_path, package=package, **options))
                for package in (released, None)
            ]
            store = stack.enter_context(versioned_client.connect(master.address, "tcp"))
            until(lambda: store.usage().pool_bytes == 64 * MIB, 30)
            for transport in ("auto", "tcp"):
                exchange(released, master.address, transport)
            for node in nodes:  # Exercise each node, because placement may have skipped one above.
                with versioned_client.connect(node.address, "tcp") as direct:
                    versioned_client.write(direct)
                for reader in (released, None):
                    run(reader, "-m", "versioned_client", "read", master.address, "tcp")
                clear(master.address)

    @pytest.mark.parametrize("version", RELEASES[1:])
    @pytest.mark.parametrize("old_master", [True, False], ids=["old master", "new master"])
    def test_blocks_and_quotas_cross_between_nodes_of_both(self, released, tmp_path, old_master):
        """Simulates an upgrade and a rollback by draining each node into one of the other
        version.
        """
        state = f"--state={tmp_path / 'state'}"
        master = MasterProcess(tmp_path, state, package=released if old_master else None)
        options = {"dram": 32 * MIB, "by_command": True, "master": master.address}
        with ExitStack() as stack:
            stack.callback(master.kill)
            node = stack.enter_context(NodeProcess(tmp_path, package=released, **options))
            store = stack.enter_context(versioned_client.connect(master.address, "tcp"))
            until(lambda: store.usage().pool_bytes == 32 * MIB, 30)
            versioned_client.write(store)
            # The command-line tools have the same version as the new node.
            for package in (None, released):
                new = stack.enter_context(NodeProcess(tmp_path, package=package, **options))
                until(lambda: store.usage().pool_bytes == 64 * MIB, 30)
                run(package, "-m", "kvstore", "drain", node.address)
                assert node.stop() == 0
                until(lambda: store.usage().pool_bytes == 32 * MIB, 30)
                run(package, "-m", "versioned_client", "read", master.address, "tcp")
                node = new

            quota = ["tenants", "quota", "alice", "--pinned=0", "--master", master.address]
            run(None if old_master else released, "-m", "kvstore", *quota)
            stack.enter_context(new := NodeProcess(tmp_path, **options))
            for each in (node, new):
                until(lambda each=each: not may_pin(each.address), 30)

    @pytest.mark.parametrize("version", ["0.2.0"])
    def test_a_revocation_names_an_old_node_and_an_old_client_takes_the_next_token(
        self, released, tmp_path
    ):
        file = write_private(tmp_path / "token", "secret")
        master = MasterProcess(tmp_path, f"--state={tmp_path / 'state'}", f"--token-file={file}")
        options = {"by_command": True, "master": master.address, "token_file": file}
        with ExitStack() as stack:
            stack.callback(master.kill)
            old, new = (
                stack.enter_context(NodeProcess(tmp_path, package=package, **options))
                for package in (released, None)
            )
            until(lambda: "joined" in old.log() and "joined" in new.log(), 30)
            flags = ("bob", "--master", master.address, "--token-file", file)
            said = run_process("tenants", "revoke", *flags).stderr
            assert f"node {old.address}: it is older than 0.3" in said
            assert f"node {new.address}:" not in said
            write = (
                "import kvstore, sys; spec = kvstore.BlockSpec('m', tenant='bob', block_bytes=1); "
                "store = kvstore.connect(sys.argv[1], spec, token=sys.argv[2], timeout_s=30); "
                "assert store.put(['a'], [b'a']).ok"
            )
            run(released, "-c", write, new.address, run_process("tenants", "token", *flags).stdout)


def assert_holds(store, blocks):
    for name, block in blocks.items():
        assert store.get([name], [out := bytearray(MIB)]).ok
        assert out == block.tobytes()


def may_pin(address):
    spec = kvstore.BlockSpec("quota", tenant="alice", block_bytes=None)
    with kvstore.connect(address, spec, timeout_s=30) as store:
        assert store.put(["a"], [b"a"]).ok
        pinned = store.pin(["a"])
        store.unpin(["a"])
    return bool(pinned)


def exchange(released, address, transport):
    """Each version reads what the other wrote."""
    for writer, reader in ((released, None), (None, released)):
        run(writer, "-m", "versioned_client", "write", address, transport)
        run(reader, "-m", "versioned_client", "read", address, transport)
        clear(address)


def clear(address):
    with versioned_client.connect(address, "tcp") as store:
        store.clear()
