"""Tests that the files in deploy/ are valid, and that the daemons start with their arguments.

These tests read the rendered manifests and need no Helm. test_helm.py tests the chart itself.
"""

import json
import re
import shlex
import shutil
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest
import yaml
from fake_host import Object, certificate, run_pods

import kvstore

ROOT = Path(__file__).parents[2]
DEPLOY = ROOT / "deploy"
OBJECTS = [
    each
    for file in sorted(DEPLOY.glob("kubernetes/*.yaml"))
    for each in yaml.safe_load_all(file.read_text())
]
TEMPLATES = [each["spec"]["template"] for each in OBJECTS if "template" in each["spec"]]
PODS = {each["spec"]["containers"][0]["name"]: each["spec"] for each in TEMPLATES}


def need(program: str, package: str) -> None:
    if shutil.which(program) is None:
        pytest.skip(f"{program} is not installed: apt install {package}")


def unit(name: str) -> str:
    return (DEPLOY / "systemd" / f"kvstore-{name}.service").read_text().replace("\\\n", "")


def setting(name: str, key: str) -> str:
    [value] = re.findall(rf"^{key}=(.*)", unit(name), re.MULTILINE)
    return str(value)


def unit_as_pod(name: str) -> Object:
    """Returns the pod `name`, with the command and environment of the matching systemd unit."""
    file = DEPLOY / "systemd" / Path(setting(name, "EnvironmentFile")).name
    variables = dict(re.findall(r"^(\w+)=(.*)", file.read_text(), re.MULTILINE))
    command = re.sub(r"\$(\w+)", lambda word: variables[word[1]], setting(name, "ExecStart"))
    folders = variables.get("KVSTORE_SSD", "").split()
    if name == "node":
        folders.append(f"/run/{setting(name, 'RuntimeDirectory')}")
    container = PODS[name]["containers"][0] | {
        "args": shlex.split(command)[1:],
        "env": [{"name": key, "value": value} for key, value in variables.items()],
        "volumeMounts": [{"name": "token", "mountPath": "/etc/kvstore"}]
        + [{"name": folder, "mountPath": folder} for folder in folders],
    }
    volumes = [{"name": folder, "hostPath": {"path": folder}} for folder in folders]
    return {"containers": [container], "volumes": [PODS[name]["volumes"][0], *volumes]}


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["kubernetes", "systemd"])
def test_the_programs_start_with_the_files_arguments_and_serve_the_metrics_in_use(
    kind: str, tmp_path: Path
) -> None:
    need("etcd", "etcd-server")
    daemons = [
        PODS[name] if kind == "kubernetes" else unit_as_pod(name) for name in ("node", "master")
    ]
    daemons += [PODS["holder"]] if kind == "kubernetes" else []
    secrets = {"kvstore-token": {"token": "secret"}, "kvstore-tls": certificate(tmp_path)}
    found = run_pods(tmp_path, [*daemons, PODS["vllm"]], secrets, etcd="--data-dir etcd")
    assert (found["transport"], found["ssd_disks"]) == ("shm", 1 if kind == "kubernetes" else 2)
    # The node has connected to the pool holder process.
    assert "no pool claimed" not in found["logs"]["node"]
    served = "".join(found["metrics"].values())
    assert json.loads((DEPLOY / "grafana.json").read_text())["panels"]
    asked = (DEPLOY / "alerts.yaml").read_text() + (DEPLOY / "grafana.json").read_text()
    names = re.findall(r"kvstore_(?!conductor)\w+", asked)  # No conductor runs here.
    assert [name for name in names if name not in served] == []
    if kind == "kubernetes":  # The master knows the node by its host's address.
        assert 'kvstore_member_suspect{node="127.0.0.9:7400"}' in served
    # All the master addresses resolve to the same master.
    assert "kvstore_node_masters_up 1" in served


def test_the_manifests_agree_with_themselves() -> None:
    labels = [{"app": each["metadata"]["labels"]["app"]} for each in TEMPLATES]
    for each in OBJECTS:
        selector = each["spec"]["selector"]
        assert selector.get("matchLabels", selector) in labels
    for pod in PODS.values():
        [one], volumes = pod["containers"], pod["volumes"]
        assert one["image"].endswith(f":{kvstore.__version__}")
        assert [mount["name"] for mount in one["volumeMounts"]] == [v["name"] for v in volumes]
        ports = {port["name"]: port["containerPort"] for port in one.get("ports", [])}
        assert {one[key]["httpGet"]["port"] for key in one if key.endswith("Probe")} <= set(ports)
        mounts = tuple(mount["mountPath"] for mount in one["volumeMounts"])
        assert all(
            path.startswith(mounts)
            for path in re.findall(r"(?<!prefix)=(/\S+)", " ".join(one["args"]))
        )
        listens = {int(port) for port in re.findall(r"0\.0\.0\.0:(\d+)", " ".join(one["args"]))}
        assert listens <= set(ports.values())
    option = PODS["vllm"]["containers"][0]["args"][1]
    connector = json.loads(option.partition("=")[2])["kv_connector"]
    assert connector in (ROOT / "kvstore" / "integrations" / "vllm" / "plugin.py").read_text()


def test_the_chart_has_the_version_of_the_package() -> None:
    chart = yaml.safe_load((DEPLOY / "helm" / "kvstore" / "Chart.yaml").read_text())
    assert chart["version"] == chart["appVersion"] == kvstore.__version__


def test_an_engine_has_the_group_of_the_nodes_socket_and_requests_memory() -> None:
    groups = {pod["securityContext"]["fsGroup"] for pod in PODS.values()}
    assert groups == {PODS["node"]["securityContext"]["runAsGroup"]}
    assert "memory" in PODS["vllm"]["containers"][0]["resources"]["requests"]


def test_a_stopped_node_has_time_to_drain_and_a_hung_one_does_not() -> None:
    [node] = PODS["node"]["containers"]
    [stop_s] = [int(word.partition("=")[2]) for word in node["args"] if "--stop-s=" in word]
    assert PODS["node"]["terminationGracePeriodSeconds"] > 2 * stop_s
    for probe in ("startupProbe", "livenessProbe"):
        assert node[probe]["terminationGracePeriodSeconds"] <= 60


def test_systemd_keeps_the_sockets_folder_when_the_node_stops() -> None:
    assert f"--socket /run/{setting('node', 'RuntimeDirectory')}/" in setting("node", "ExecStart")
    assert setting("node", "RuntimeDirectoryPreserve") == "yes"


def test_systemd_waits_for_the_daemons_and_counts_a_kept_pool_in_a_slice_of_its_own() -> None:
    assert setting("node", "Type") == setting("master", "Type") == "notify"
    assert setting("node", "Slice") == "system-kvstore.slice"


def test_the_dockerfile_copies_files_and_installs_extras_that_exist() -> None:
    text = (DEPLOY / "Dockerfile").read_text()
    copied = re.findall(r"^!([\w.]+)$", (ROOT / ".dockerignore").read_text(), re.MULTILINE)
    assert len(copied) == 10
    assert [name for name in copied if not (ROOT / name).exists()] == []
    [extras] = re.findall(r"whl\)\[(.*)\]", text)
    for extra in extras.split(","):
        assert f"\n{extra} = [" in (ROOT / "pyproject.toml").read_text()


@pytest.mark.slow
def test_an_engines_image_keeps_the_versions_of_its_packages(tmp_path: Path) -> None:
    """Runs the Docker stage's install command on fake wheels, the newest needing a newer pytest."""

    def wheel(folder: str, name: str, version: int, needs: str) -> None:
        (tmp_path / folder).mkdir(exist_ok=True)
        with zipfile.ZipFile(tmp_path / folder / f"{name}-{version}-py3-none-any.whl", "w") as file:
            about = (
                f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\nRequires-Dist: {needs}\n"
            )
            file.writestr(f"{name}-{version}.dist-info/METADATA", about)
            file.writestr(f"{name}-{version}.dist-info/WHEEL", "Wheel-Version: 1.0\n")

    wheel("wheels", "llm_kvstore", 99, "health")
    wheel("index", "health", 1, "pytest")
    wheel("index", "health", 2, "pytest>=99")
    wheel("index", "pytest", 99, "pip")
    [run] = re.findall(
        r"AS installed.*?RUN (.*?)\nUSER", (DEPLOY / "Dockerfile").read_text(), re.DOTALL
    )
    run = run.replace("/wheels", "wheels").replace("python3", '"$0"')
    command = ["sh", "-c", f"{run} --dry-run --no-index --find-links index", sys.executable]
    said = subprocess.check_output(
        command, cwd=tmp_path, env={"PIP_CONFIG_FILE": "/dev/null"}, text=True
    )
    assert re.search(r"Would install health-1 llm.kvstore-99\n", said)


def test_systemd_accepts_the_units(tmp_path: Path) -> None:
    need("systemd-analyze", "systemd")
    # systemd-analyze requires each unit's executable to exist.
    for file in DEPLOY.glob("systemd/*.service"):
        text = file.read_text().replace("/opt/kvstore/bin/kvstore", "/bin/true")
        (tmp_path / file.name).write_text(text)
    verify = ["systemd-analyze", "verify", *tmp_path.glob("*.service")]
    done = subprocess.run(verify, capture_output=True, text=True)
    assert (done.returncode, "kvstore-" in done.stderr) == (0, False), done.stderr
