"""What release 0.1.0 offered keeps working: its names, its SSD files, and its wire.

The tests of mixed versions build the release from git history, unless KVSTORE_RELEASED names a
folder that it was installed into with `pip install --no-deps --target`.
"""

import fcntl
import os
import subprocess
import sys
import tarfile
from contextlib import ExitStack
from pathlib import Path

import pytest
import versioned_client
from builders import MIB, same_package
from nodes import MasterProcess, NodeProcess, until
from surface import surface

import kvstore

ROOT = Path(__file__).resolve().parents[2]
RELEASE = "8dadf6c"
PROMISED = (ROOT / "tests" / "golden" / "surface-0.1.0.txt").read_text().splitlines()


def test_every_released_name_argument_flag_route_metric_and_field_is_still_there():
    assert sorted(set(PROMISED) - set(surface())) == []


@pytest.mark.filterwarnings("ignore:Python 3.14 will:DeprecationWarning")  # The archive is ours.
def test_an_ssd_folder_of_the_release_opens_whole(tmp_path):
    with tarfile.open(ROOT / "tests" / "golden" / "ssd-0.1.0.tar.xz") as archive:
        archive.extractall(tmp_path)
    with kvstore.open(versioned_client.SPEC, ssd=tmp_path / "ssd", **versioned_client.SSD) as store:
        usage = store.usage()
        assert (usage.slots, usage.ssd_blocks) == (0, versioned_client.BLOCKS + 4)
        versioned_client.read(store)
        store.audit()


@pytest.fixture(scope="module")
def released(tmp_path_factory):
    """The folder that holds the release's package. One worker builds it for all."""
    if "KVSTORE_RELEASED" in os.environ:
        return Path(os.environ["KVSTORE_RELEASED"])
    of_run = tmp_path_factory.getbasetemp()
    if "PYTEST_XDIST_WORKER" in os.environ:
        of_run = of_run.parent
    with (of_run / "release.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (of_run / "released").exists():
            build_release(tmp_path_factory.mktemp("release")).rename(of_run / "released")
    return of_run / "released"


def build_release(folder):
    source, target = folder / "source", folder / "package"
    source.mkdir()
    archive = subprocess.run(["git", "-C", ROOT, "archive", RELEASE], capture_output=True)
    assert archive.returncode == 0, f"this needs a clone with its history: {archive.stderr}"
    subprocess.run(["tar", "-x", "-C", source], input=archive.stdout, check=True)
    install = [sys.executable, "-m", "pip", "install", "--no-deps", "--target", target, source]
    subprocess.run(install, env={**os.environ, "KVSTORE_DEBUG": "1"}, check=True)  # -O0 is quick.
    return target


def run(package, *arguments):
    """Runs Python with the package in that folder; None is today's."""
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
@pytest.mark.ci
class TestMixedVersions:
    def test_the_list_is_the_releases_own(self, released):
        assert run(released, "-c", "import kvstore; print(kvstore.__file__)").startswith(
            str(released)
        )
        assert run(released, "-m", "surface").splitlines() == PROMISED

    @pytest.mark.parametrize("old_node", [True, False], ids=["old node", "new node"])
    def test_clients_of_both_share_a_node(self, released, tmp_path, monkeypatch, old_node):
        monkeypatch.setenv("KVSTORE_UCX", "1")
        package = released if old_node else None
        with NodeProcess(tmp_path, dram=32 * MIB, by_command=True, package=package) as node:
            for transport in ("shm", "tcp", "ucx"):
                exchange(released, node.address, transport)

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
            for node in nodes:  # Whatever placement chose above, each node is found here.
                with versioned_client.connect(node.address, "tcp") as direct:
                    versioned_client.write(direct)
                for reader in (released, None):
                    run(reader, "-m", "versioned_client", "read", master.address, "tcp")
                clear(master.address)


def exchange(released, address, transport):
    """Each version reads what the other wrote."""
    for writer, reader in ((released, None), (None, released)):
        run(writer, "-m", "versioned_client", "write", address, transport)
        run(reader, "-m", "versioned_client", "read", address, transport)
        clear(address)


def clear(address):
    with versioned_client.connect(address, "tcp") as store:
        store.clear()
