"""Tests a master against a password-protected etcd, and against an etcd restored from a backup."""

import shutil
from base64 import b64encode
from contextlib import ExitStack, suppress

import pytest
from builders import write_private
from etcd import EtcdProcess
from etcd3gw import Etcd3Client
from nodes import MasterProcess, until

import kvstore
from kvstore.cli.tenants import call
from kvstore.master.etcd import EtcdState
from kvstore.master.etcd_client import EtcdClient


def encoded(text):
    return b64encode(text.encode()).decode()


def ask(master, **request):
    """Sends a request to the master, retrying until the master has connected to etcd."""
    answers = []

    def answered():
        with suppress(kvstore.NodeUnavailable):
            answers.append(call(master.address, b"", request, 15))
        return answers

    until(answered, 30)
    return answers[0]


def set_quota(master, tenant, dram):
    return ask(master, do="set quota", tenant=tenant, quota={"dram": dram})["dram"]


def quotas_at(master):
    return {each["tenant"]: each["quota"]["dram"] for each in ask(master, do="list")["tenants"]}


@pytest.fixture
def stack():
    with ExitStack() as entered:
        yield entered


def test_a_master_logs_in_to_etcd_and_again_when_its_token_has_expired(stack, tmp_path):
    etcd = EtcdProcess(tmp_path, "--bcrypt-cost=4")
    stack.callback(etcd.kill)
    for name in ("root", "kvstore"):
        etcd.post("auth/user/add", name=name, password=f"secret of {name}")
        etcd.post("auth/role/add", name=name)
        etcd.post("auth/user/grant", user=name, role=name)
    keys = {"permType": "READWRITE", "key": encoded("/kvstore/"), "range_end": encoded("/kvstore0")}
    etcd.post("auth/role/grant", name="kvstore", perm=keys)
    etcd.post("auth/enable")

    file = write_private(tmp_path / "password", "a wrong one")
    flags = ("--etcd", etcd.url, "--etcd-user", "kvstore", "--etcd-password-file", str(file))
    master = MasterProcess(tmp_path, *flags)
    stack.callback(master.kill)
    until(lambda: "etcd refuses the user or the password" in master.log(), 30)
    write_private(tmp_path / "next", "secret of kvstore").replace(file)
    assert set_quota(master, "alice", 1) == 1

    root = Etcd3Client(*etcd.address.split(":"), api_path="/v3/")
    stack.callback(root.session.close)
    root.session.trust_env = False
    login = etcd.post("auth/authenticate", name="root", password="secret of root")
    root.session.headers["Authorization"] = login["token"]
    # Setting the password, even to the same value, invalidates the user's etcd tokens.
    same = {"name": "kvstore", "password": "secret of kvstore"}
    root.post(root.get_url("auth/user/changepw"), json=same)
    assert set_quota(master, "alice", 2) == 2
    assert "secret" not in master.log()


@pytest.mark.slow
def test_a_restore_is_noticed_although_the_revision_has_risen(stack, tmp_path):
    etcd = EtcdProcess(tmp_path)
    stack.callback(etcd.kill)
    master = MasterProcess(tmp_path, "--etcd", etcd.url)
    stack.callback(master.kill)
    set_quota(master, "changed", 1), set_quota(master, "removed", 1)
    etcd.kill()
    shutil.copytree(tmp_path / "etcd", tmp_path / "snapshot")
    etcd.start()
    set_quota(master, "changed", 2), set_quota(master, "removed", None), set_quota(master, "new", 3)
    generation = ask(master, do="revoke", tenant="bob")["generation"]

    with master.paused():
        revision = int(etcd.post("kv/put", key=encoded("other"))["header"]["revision"])
        etcd.kill()
        shutil.rmtree(tmp_path / "etcd")
        (tmp_path / "snapshot").rename(tmp_path / "etcd")
        etcd.start()
        for _ in range(revision):
            etcd.post("kv/put", key=encoded("other"))

    def stored(folder):
        keys = {"key": encoded(f"/kvstore/{folder}/"), "range_end": encoded(f"/kvstore/{folder}0")}
        return {kv["key"]: kv["value"] for kv in etcd.post("kv/range", **keys).get("kvs", [])}

    def quota(tenant, dram):
        value = f'{{"dram": {dram}, "ssd": null, "pinned": null}}'
        return {encoded(f"/kvstore/quotas/{tenant}"): encoded(value)}

    until(lambda: stored("quotas") == quota("changed", 2) | quota("new", 3), 30)
    until(lambda: list(stored("revocations").values()) == [encoded(f"{generation:010}")], 30)
    assert "etcd has lost data quotas_written_back=3" in master.log()


@pytest.mark.slow
def test_a_restore_that_undoes_only_the_roster_is_made_good(stack, tmp_path):
    etcd = EtcdProcess(tmp_path)
    stack.callback(etcd.kill)
    state = EtcdState(EtcdClient([etcd.url], (None, None, None), None), "/kvstore", "a master")
    state.put_membership({"members/1": b"first"})
    state.sync(0)
    etcd.kill()
    shutil.copytree(tmp_path / "etcd", tmp_path / "snapshot")
    etcd.start()
    state.put_membership({"members/1": None, **{f"missed/{n:x}": b"keys" for n in range(300)}})
    assert len(state.sync(0).roster) == 300
    etcd.kill()
    shutil.rmtree(tmp_path / "etcd")
    (tmp_path / "snapshot").rename(tmp_path / "etcd")
    etcd.start()
    for _ in range(20):
        etcd.post("kv/put", key=encoded("other"))
    synced = state.sync(0)
    assert (synced.rewound, synced.roster) == (True, {"members/1": b"first"})
    assert not state.sync(0).rewound


def test_a_master_that_learns_of_a_restore_late_undoes_no_newer_quota(stack, tmp_path):
    etcd = EtcdProcess(tmp_path)
    stack.callback(etcd.kill)
    early, late = (MasterProcess(tmp_path, "--etcd", etcd.url) for _ in range(2))
    stack.callback(early.kill), stack.callback(late.kill)
    for dram in range(1, 20):
        set_quota(late, "alice", dram)
    until(lambda: quotas_at(early) == {"alice": 19})
    with late.paused():
        etcd.kill()
        shutil.rmtree(tmp_path / "etcd")
        etcd.start()
        until(lambda: "etcd has lost data" in early.log(), 30)
        set_quota(early, "alice", 50), set_quota(early, "carol", 5)
    until(lambda: "etcd has lost data" in late.log(), 30)
    until(lambda: quotas_at(late) == quotas_at(early) == {"alice": 50, "carol": 5})
