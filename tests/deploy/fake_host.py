"""A fake Kubernetes host, which starts the pods' programs and runs a client against them.

The host has its own network and mount namespaces, with only a loopback NIC, so names, paths and
ports cannot clash. Each pod sees only its own volumes. There are no images, limits or users, and
the sizes in the pods' environment variables are scaled down.
"""

import json
import os
import re
import shlex
import socket
import subprocess
import sys
import time
import urllib.request
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

from etcd import DIRECT
from fake_systemd import FakeFdStore
from nodes import until

import kvstore

Object = dict[str, Any]  # Kubernetes objects are handled as parsed JSON.

SMALL = {"KVSTORE_DRAM": "16MiB", "KVSTORE_SSD_CAPACITY": "16MiB"}
FIELDS = {"status.hostIP": "127.0.0.9"}
HOSTS = """127.0.0.1 localhost etcd etcd.example master-1.example kvstore-engine
127.0.0.2 kvstore-master master-2.example
127.0.0.3 kvstore-master master-3.example
"""
AT_WORK = {  # Each daemon's metrics contain this line once it is operational.
    "master": "kvstore_master_leads 1",
    "node": "kvstore_node_ssd_on 1",
    "conductor": "kvstore_conductor_engine_up{",
}
START_S = 60


def certificate(folder: Path) -> dict[str, str]:
    """Returns the files of a TLS secret, with a self-signed certificate for etcd and the
    masters.
    """
    words = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /O=test"
    words += " -addext subjectAltName=DNS:kvstore-master,DNS:etcd,IP:127.0.0.1"
    words += " -keyout tls.key -out tls.crt"
    subprocess.run(["openssl", *words.split()], cwd=folder, check=True, capture_output=True)
    files = {name: (folder / name).read_text() for name in ("tls.key", "tls.crt")}
    return {**files, "ca.crt": files["tls.crt"]}


def run_pods(
    folder: Path, pods: Sequence[Object], secrets: dict[str, dict[str, str]], etcd: str = ""
) -> Object:
    """Runs the pods until their probes pass, then puts and gets a block from the `vllm` pod.

    If `etcd` is not empty, an etcd runs with those flags. Returns the client's `transport` and
    `ssd_disks`, and each container's `metrics` and `logs`.
    """
    plan = {"pods": pods, "secrets": secrets, "etcd": etcd}
    (folder / "plan.json").write_text(json.dumps(plan))
    path = {"PYTHONPATH": os.pathsep.join(sys.path), "PATH": os.environ["PATH"] + ":/usr/sbin"}
    command = ["unshare", "-rnm", sys.executable, __file__, "host"]
    done = subprocess.run(command, cwd=folder, env=os.environ | path, capture_output=True)
    logs = {file.stem: file.read_text() for file in folder.glob("*.log")}
    assert done.returncode == 0, "\n".join([done.stderr.decode(), *logs.values()])
    return {**json.loads(done.stdout), "logs": logs}


def _in_pod(pod: Object, secrets: dict[str, dict[str, str]], command: list[str]) -> list[str]:
    """Wraps `command` in a script that first mounts the pod's volumes."""
    [container] = pod["containers"]
    volumes = {volume["name"]: volume for volume in pod.get("volumes", [])}
    lines = ["set -e"]
    for mount in container.get("volumeMounts", []):
        volume, target = volumes[mount["name"]], mount["mountPath"]
        shared = volume.get("hostPath", {}).get("path")
        source = Path(f"host{shared}" if shared else f"{container['name']}/{mount['name']}")
        source.mkdir(parents=True, exist_ok=True)
        if secret := volume.get("secret"):
            files = secrets[secret["secretName"]]
            for item in secret.get("items", [{"key": key, "path": key} for key in files]):
                (source / item["path"]).write_text(files[item["key"]])
                (source / item["path"]).chmod(secret.get("defaultMode", 0o644))
        assert target.startswith(("/etc/", "/run/", "/mnt/", "/dev/shm")), "it is the real host's"
        lines += [f"mkdir -p {target}", shlex.join(["mount", "--bind", str(source), target])]
    return ["unshare", "-m", "sh", "-c", "\n".join([*lines, 'exec "$@"']), "sh", *command]


def _variables(container: Object) -> dict[str, str]:
    given = {
        each["name"]: each.get("value") or FIELDS[each["valueFrom"]["fieldRef"]["fieldPath"]]
        for each in container.get("env", [])
    }
    return os.environ | {name: SMALL.get(name, value) for name, value in given.items()}


def _command(container: Object) -> list[str]:
    variables = _variables(container)
    words = [re.sub(r"\$\((\w+)\)", lambda name: variables[name[1]], w) for w in container["args"]]
    return [sys.executable, "-m", "kvstore", *words]


def _url(container: Object, port: str, path: str) -> str:
    return f"http://127.0.0.1:{_port(container, port)}{path}"


def _port(container: Object, name: str) -> int:
    [number] = [port["containerPort"] for port in container["ports"] if port["name"] == name]
    return int(number)


def _fetch(url: str, token: str = "") -> str:
    request = urllib.request.Request(url, None, {"Authorization": f"Bearer {token}"})
    with suppress(OSError), DIRECT.open(request, timeout=5) as answer:
        return str(answer.read().decode())
    time.sleep(0.05)
    return ""


def _passes(container: Object, probe: Object) -> bool:
    if get := probe.get("httpGet"):
        return bool(_fetch(_url(container, get["port"], get["path"])))
    with socket.socket() as peer:
        return peer.connect_ex(("127.0.0.1", _port(container, probe["tcpSocket"]["port"]))) == 0


def _host(pods: list[Object], secrets: dict[str, dict[str, str]], etcd: str) -> Object:
    script = """ip link set lo up; cp -a /etc . 2>/dev/null; set -e; mount --bind etc /etc
        mount -t tmpfs none /run; mount -t tmpfs none /mnt; rm -f /etc/hosts"""
    subprocess.run(["sh", "-c", script], check=True)
    Path("/etc/hosts").write_text(HOSTS)
    named = {pod["containers"][0]["name"]: pod for pod in pods}
    engine, holder = named.pop("vllm"), named.pop("holder", None)
    daemons = {name: pod["containers"][0] for name, pod in named.items()}
    [token] = [files["token"] for files in secrets.values() if "token" in files]
    processes = []

    def metrics(name: str) -> str:
        return _fetch(_url(daemons[name], "metrics", "/metrics"), token)

    def ready(name: str) -> bool:
        assert [process.args for process in processes if process.poll() is not None] == []
        probes = [probe for key, probe in daemons[name].items() if key.endswith("Probe")]
        return all(_passes(daemons[name], each) for each in probes) and AT_WORK[name] in metrics(
            name
        )

    with ExitStack() as stack:

        def start(name: str, command: list[str], variables: dict[str, str] | None = None) -> None:
            with Path(f"{name}.log").open("w") as log:
                processes.append(subprocess.Popen(command, env=variables, stdout=log, stderr=log))
            stack.callback(processes[-1].kill)

        if etcd:
            start("etcd", ["etcd", *etcd.split()])
        systemd = FakeFdStore("/run/notify")
        os.environ["NOTIFY_SOCKET"] = systemd.path
        if holder:
            command = _command(holder["containers"][0])
            start("holder", _in_pod(holder, secrets, command))
            until(lambda: "listening" in Path("holder.log").read_text(), START_S)
        # The conductor comes last, so that its first call finds the master.
        for names in ({"node", "master"}, daemons.keys() & {"conductor"}):
            for name in names:
                command = _command(daemons[name])
                start(name, _in_pod(named[name], secrets, command), _variables(daemons[name]))
            until(lambda names=names: all(map(ready, names)), START_S)
        # Both the node and the master must notify systemd that they are ready.
        until(lambda: systemd.ready == 2, START_S)
        client = _in_pod(engine, secrets, [sys.executable, __file__, "client"])
        variables = _variables(engine["containers"][0])
        with subprocess.Popen(
            client, env=variables, stdin=subprocess.PIPE, stdout=subprocess.PIPE
        ) as process:
            assert process.stdout is not None
            found = json.loads(process.stdout.readline())
            until(lambda: "kvstore_tenant_dram_bytes{" in metrics("master"), START_S)
            return {**found, "metrics": {name: metrics(name) for name in daemons}}


def _client() -> None:
    """Puts and gets a block, then stays connected until stdin closes."""
    spec, token = kvstore.BlockSpec("m", block_bytes=None), Path(os.environ["KVSTORE_TOKEN_FILE"])
    with kvstore.connect(os.environ["KVSTORE_ADDRESS"], spec, token=token, timeout_s=20) as store:
        block, back = os.urandom(1 << 16), bytearray(1 << 16)
        assert store.put(["a"], [block]).ok
        assert store.get(["a"], [back]).ok
        assert back == block
        mapped = "memfd:kvstore-data" in Path("/proc/self/maps").read_text()
        found = {"transport": "shm" if mapped else "tcp", "ssd_disks": store.usage().ssd_disks}
        print(json.dumps(found), flush=True)
        sys.stdin.read()


if __name__ == "__main__":
    if sys.argv[1] == "client":
        _client()
    else:
        print(json.dumps(_host(**json.loads(Path("plan.json").read_text()))))
