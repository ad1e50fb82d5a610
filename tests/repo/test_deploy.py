"""The files of deploy/: their tools accept them, and the programs start with their arguments.

A deployment runs in a network and a mount namespace of its own, where the files' names, paths and
ports are free. Only the sizes, which the files give as variables, are made smaller.
"""

import json
import os
import re
import shlex
import shutil
import subprocess
import sys
import time
import urllib.request
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest
import yaml
from etcd import DIRECT
from nodes import until

import kvstore

ROOT = Path(__file__).parents[2]
DEPLOY = ROOT / "deploy"
SMALL = {"KVSTORE_DRAM": "16MiB", "KVSTORE_SSD_CAPACITY": "16MiB"}
HOSTS = """127.0.0.1 localhost etcd etcd.example master-1.example
127.0.0.2 kvstore-master master-2.example
127.0.0.3 kvstore-master master-3.example
"""
OBJECTS = [
    each
    for file in sorted(DEPLOY.glob("kubernetes/*.yaml"))
    for each in yaml.safe_load_all(file.read_text())
]
PODS = [each["spec"].get("template", each) for each in OBJECTS]
PODS = {pod["spec"]["containers"][0]["name"]: pod for pod in PODS if "containers" in pod["spec"]}


def need(program, package):
    if shutil.which(program) is None:
        pytest.skip(f"{program} is not installed: apt install {package}")


def container(name):
    """Its arguments and its variables."""
    [found] = PODS[name]["spec"]["containers"]
    return found["args"], {each["name"]: each["value"] for each in found.get("env", [])}


def unit(name):
    """The same, as systemd makes them of a unit and its EnvironmentFile."""
    text = (DEPLOY / "systemd" / f"kvstore-{name}.service").read_text().replace("\\\n", "")
    file = DEPLOY / "systemd" / Path(re.search(r"EnvironmentFile=(.*)", text)[1]).name
    variables = dict(re.findall(r"^(\w+)=(.*)", file.read_text(), re.MULTILINE))
    command = re.sub(
        r"\$(\w+)", lambda word: variables[word[1]], re.search("ExecStart=(.*)", text)[1]
    )
    return shlex.split(command)[1:], variables


def fetch(url, **headers):
    with (
        suppress(OSError),
        DIRECT.open(urllib.request.Request(url, None, headers), timeout=5) as answer,
    ):
        return answer.read().decode()
    return ""


def deploy(kind, folder):
    """It runs inside the namespaces."""
    script = f"""ip link set lo up; cd {folder}; cp -a /etc . 2>/dev/null; mount --bind etc /etc
        set -e; mount -t tmpfs none /run; mount -t tmpfs none /mnt; rm -f /etc/hosts
        mkdir -p /etc/kvstore /etc/kvstore-tls /run/kvstore-node /mnt/nvme0 /mnt/nvme1
        echo secret > /etc/kvstore/token; chmod 440 /etc/kvstore/token; cd /etc/kvstore-tls
        openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=m -keyout tls.key -out tls.crt"""
    subprocess.run(["sh", "-c", script], check=True)
    Path("/etc/hosts").write_text(HOSTS)
    described = container if kind == "kubernetes" else unit
    with ExitStack() as stack:

        def start(*words, **options):
            stack.callback(subprocess.Popen(words, cwd=folder, **options).kill)

        start("etcd", stderr=subprocess.DEVNULL)
        for name in ("node", "master"):
            words, variables = described(name)
            start(sys.executable, "-m", "kvstore", *words, env={**os.environ, **variables, **SMALL})
        for port in (9400, 9500):
            until(lambda port=port: fetch(f"http://127.0.0.1:{port}/readyz"), 60)
        until(lambda: "kvstore_master_leads 1" in fetch("http://127.0.0.1:9500/metrics"), 60)
        until(lambda: "kvstore_node_ssd_on 1" in fetch("http://127.0.0.1:9400/metrics"), 60)
        _, engine = container("vllm")
        spec, token = kvstore.BlockSpec("m", block_bytes=None), Path(engine["KVSTORE_TOKEN_FILE"])
        with kvstore.connect(engine["KVSTORE_ADDRESS"], spec, token=token, timeout_s=20) as store:
            assert store.put(["a"], [b"a"]).ok
            assert store.usage().ssd_disks == (1 if kind == "kubernetes" else 2)
            time.sleep(1)
            served = fetch("http://127.0.0.1:9400/metrics")
            served += fetch("http://127.0.0.1:9500/metrics", Authorization="Bearer secret")
    assert json.loads((DEPLOY / "grafana.json").read_text())["panels"]
    asked = (DEPLOY / "alerts.yaml").read_text() + (DEPLOY / "grafana.json").read_text()
    assert [name for name in re.findall(r"kvstore_\w+", asked) if name not in served] == []
    assert "kvstore_node_masters_up 1" in served  # All of its addresses lead to the same master.


@pytest.mark.parametrize("kind", ["kubernetes", "systemd"])
def test_the_programs_start_with_the_files_arguments_and_serve_the_metrics_in_use(kind, tmp_path):
    need("etcd", "etcd-server")
    path = {"PYTHONPATH": os.pathsep.join(sys.path), "PATH": os.environ["PATH"] + ":/usr/sbin"}
    done = subprocess.run(
        ["unshare", "-rnm", sys.executable, __file__, kind, tmp_path],
        env={**os.environ, **path},
        capture_output=True,
        text=True,
    )
    assert done.returncode == 0, done.stderr


def test_the_manifests_agree_with_themselves():
    labels = [pod["metadata"]["labels"] for pod in PODS.values()]
    for each in OBJECTS:
        selector = each["spec"].get("selector", labels[0])
        assert selector.get("matchLabels", selector) in labels
    for pod in PODS.values():
        [one], volumes = pod["spec"]["containers"], pod["spec"]["volumes"]
        assert one["image"].endswith(f":{kvstore.__version__}")
        assert [mount["name"] for mount in one["volumeMounts"]] == [v["name"] for v in volumes]
        ports = {port["name"]: port["containerPort"] for port in one["ports"]}
        assert {one[key]["httpGet"]["port"] for key in one if key.endswith("Probe")} <= set(ports)
        mounts = tuple(mount["mountPath"] for mount in one["volumeMounts"])
        assert all(
            path.startswith(mounts) for path in re.findall(r"=(/\S+)", " ".join(one["args"]))
        )
        listens = {int(port) for port in re.findall(r"0\.0\.0\.0:(\d+)", " ".join(one["args"]))}
        assert listens <= set(ports.values())
    connector = json.loads(container("vllm")[0][1].partition("=")[2])["kv_connector"]
    assert connector in (ROOT / "kvstore" / "integrations" / "vllm_plugin.py").read_text()


def test_the_dockerfile_copies_files_and_installs_extras_that_exist():
    text = (DEPLOY / "Dockerfile").read_text()
    copied = [name for line in re.findall(r"COPY (\w.*) \S+", text) for name in line.split()]
    assert len(copied) == 8
    assert [name for name in copied if not (ROOT / name).exists()] == []
    for extra in re.search(r"whl\)\[(.*)\]", text)[1].split(","):
        assert f"\n{extra} = [" in (ROOT / "pyproject.toml").read_text()


def test_prometheus_accepts_the_rules():
    need("promtool", "prometheus")
    subprocess.run(["promtool", "check", "rules", DEPLOY / "alerts.yaml"], check=True)


def test_systemd_accepts_the_units(tmp_path):
    need("systemd-analyze", "systemd")
    for file in DEPLOY.glob("systemd/*.service"):  # It wants the program to exist.
        text = file.read_text().replace("/opt/kvstore/bin/kvstore", "/bin/true")
        (tmp_path / file.name).write_text(text)
    verify = ["systemd-analyze", "verify", *tmp_path.glob("*.service")]
    done = subprocess.run(verify, capture_output=True, text=True)
    assert (done.returncode, "kvstore-" in done.stderr) == (0, False), done.stderr


if __name__ == "__main__":
    deploy(*sys.argv[1:])
