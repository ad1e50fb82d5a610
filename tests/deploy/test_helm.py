"""Tests with Helm and a real API server that the chart's pods are admitted and their
daemons work.
"""

import json
import os
import re
import shutil
import subprocess
from base64 import b64decode
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml
from control_plane import ControlPlane, control_plane, tool
from fake_host import Object, certificate, run_pods
from nodes import until
from releases import COMMITS, ROOT

from kvstore import sizing

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]

DEPLOY = Path(__file__).parents[2] / "deploy"
CHART = str(DEPLOY / "helm" / "kvstore")
CREATE_S = 120
WAIT = ("--wait", f"--timeout={CREATE_S}s")
DIGEST = "sha256:" + "ab" * 32

# Together, the next two sets of values enable every feature of the chart.
HOST = """
profile: host
token: {existingSecret: own-token}
commonLabels: {team: serving}
serviceAccount: {create: true, annotations: {role: cache}}
node:
  dram: 200Gi
  hugePages: true
  ssd: {disks: [{hostPath: /mnt/nvme0/kvstore}, {hostPath: /mnt/nvme1/kvstore}]}
  port: 7410
  metricsPort: 9410
  capabilities: [IPC_LOCK]
  extraResources: {rdma/hca: 1}
  extraArgs: [--policy=2q]
  extraEnv: [{name: KVSTORE_LOG_FORMAT, value: json}]
  nodeSelector: {gpus: "yes"}
  tolerations: [{key: gpus, operator: Exists}]
master: {replicas: 3, grpcTlsSecret: certificate, extraArgs: [--grpc-auth-loopback]}
etcd: {endpoints: ["https://etcd:2379"], tlsSecret: certificate, clientCertificate: true}
conductor: {enabled: true}
monitoring: {podMonitor: true, prometheusRule: true, dashboard: true, labels: {release: prom}}
exampleEngine: {enabled: true}
"""
BASELINE = """
profile: baseline
image: {repository: registry.example/kvstore, tag: "1", pullSecrets: [registry]}
node:
  ssd: {disks: [{storageClass: nvme}, {size: 2TiB}, {}]}
  podAnnotations: {owner: serving}
  podLabels: {tier: cache}
  podSecurityContext: {seccompProfile: {type: RuntimeDefault}}
  securityContext: {readOnlyRootFilesystem: true}
master: {persistence: {enabled: true, storageClass: nvme}}
conductor:
  enabled: true
  prefill: ["dns+http://kvstore-engine:8000"]
  decode: ["http://kvstore-engine:8001"]
  extraArgs: [--admission=early]
monitoring: {tenants: true}
exampleEngine: {enabled: true}
"""
ETCD_WITH_TLS = """--data-dir etcd --listen-client-urls https://127.0.0.1:2379
--advertise-client-urls https://etcd:2379 --cert-file tls.crt --key-file tls.key
--client-cert-auth --trusted-ca-file tls.crt"""


@pytest.fixture(scope="module")
def plane(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ControlPlane]:
    """Yields a control plane with two GPU hosts, one other host, and fake Prometheus
    operator CRDs.
    """
    with control_plane(tmp_path_factory.mktemp("plane")) as plane:
        for name, gpus in (("a", "yes"), ("b", "yes"), ("c", "no")):
            taints = [{"key": "gpus", "effect": "NoSchedule"}] if gpus == "yes" else []
            plane.create("Node", {"name": name, "labels": {"gpus": gpus}}, spec={"taints": taints})
        plane.run("kubectl", "taint", "nodes", "--all", "node.kubernetes.io/not-ready-")
        anything = {"type": "object", "x-kubernetes-preserve-unknown-fields": True}
        version = {"name": "v1", "served": True, "storage": True}
        for kind in ("PodMonitor", "PrometheusRule"):
            group, plural = "monitoring.coreos.com", f"{kind.lower()}s"
            spec = {
                "group": group,
                "scope": "Namespaced",
                "names": {"kind": kind, "plural": plural},
                "versions": [version | {"schema": {"openAPIV3Schema": anything}}],
            }
            name = {"name": f"{plural}.{group}"}
            plane.create("CustomResourceDefinition", name, "apiextensions.k8s.io/v1", spec=spec)
        plane.run("kubectl", "wait", "--for=condition=established", "crd", "--all")
        yield plane


def install(plane: ControlPlane, namespace: str, level: str, values: str) -> str:
    """Installs the chart in a new namespace at this Pod Security level. Returns Helm's warnings."""
    labels = {f"pod-security.kubernetes.io/{mode}": level for mode in ("enforce", "warn")}
    plane.create("Namespace", {"name": namespace, "labels": labels})
    return plane.run(
        "helm", "install", "kvstore", CHART, "-n", namespace, "-f-", text=values
    ).stderr


def component(each: Object) -> str:
    return str(each["metadata"]["labels"]["app.kubernetes.io/component"])


def created(plane: ControlPlane, namespace: str, **counts: int) -> list[Object]:
    """Waits for the given number of pods per component. Returns one pod spec per component."""
    until(lambda: Counter(map(component, plane.get("pods", namespace))) == counts, CREATE_S)
    return list({component(pod): pod["spec"] for pod in plane.get("pods", namespace)}.values())


def made_token(plane: ControlPlane, namespace: str) -> dict[str, str]:
    [secret] = [each for each in plane.get("secrets", namespace) if each["type"] == "Opaque"]
    assert secret["metadata"]["name"] == "kvstore-token"
    return {key: b64decode(value).decode() for key, value in secret["data"].items()}


def template(values: str, release: str = "kvstore") -> subprocess.CompletedProcess[str]:
    command = [str(tool("helm")), "template", release, CHART, "-f-"]
    return subprocess.run(command, input=values, capture_output=True, text=True)


def rendered(values: str, kind: str) -> Object:
    done = template(values)
    assert done.returncode == 0, done.stderr
    objects = [each for each in yaml.safe_load_all(done.stdout) if each["kind"] == kind]
    [found] = [each for each in objects if not each["metadata"]["name"].endswith("-holder")]
    return dict(found)


def test_the_profile_host_is_admitted_and_shares_a_nodes_memory(
    plane: ControlPlane, tmp_path: Path
) -> None:
    assert install(plane, "host", "privileged", HOST) == ""
    pods = created(plane, "host", master=3, node=2, holder=2, conductor=1, engine=1)
    secrets = {"own-token": {"token": "secret"}, "certificate": certificate(tmp_path)}
    found = run_pods(tmp_path, pods, secrets, etcd=ETCD_WITH_TLS)
    assert (found["transport"], found["ssd_disks"]) == ("shm", 2)
    assert "no pool claimed" not in found["logs"]["node"]
    assert '"policy": "2q"' in found["logs"]["node"]
    assert 'kvstore_member_suspect{node="127.0.0.9:7410"}' in found["metrics"]["master"]
    # A nonzero term shows that the master was elected through etcd.
    assert "kvstore_master_term 0" not in found["metrics"]["master"]
    assert "kvcache_centric" in found["logs"]["conductor"]
    # Ignore timeouts from a busy machine, because a wrong name, CA or token fails at once.
    refused = "master does not answer(?!.*(Deadline Exceeded|took too long))"
    assert not re.search(refused, found["logs"]["conductor"])


def test_the_profile_baseline_is_admitted_under_baseline_and_serves_over_tcp(
    plane: ControlPlane, tmp_path: Path
) -> None:
    assert install(plane, "baseline", "baseline", BASELINE) == ""
    pods = created(plane, "baseline", master=1, node=2, conductor=1, engine=1)
    claims = [each["spec"] for each in plane.get("persistentvolumeclaims", "baseline")]
    assert Counter(
        (claim.get("storageClassName"), claim["resources"]["requests"]["storage"])
        for claim in claims
    ) == {("nvme", "1Gi"): 1, ("nvme", "1069611Mi"): 2, (None, "2Ti"): 2, (None, "1069611Mi"): 2}
    found = run_pods(tmp_path, pods, {"kvstore-token": made_token(plane, "baseline")})
    assert (found["transport"], found["ssd_disks"]) == ("tcp", 3)
    assert "engines=2" in found["logs"]["conductor"]


def test_the_profile_host_is_refused_under_baseline(plane: ControlPlane) -> None:
    assert "would violate PodSecurity" in install(plane, "refused", "baseline", HOST)

    def refusals() -> dict[str, str]:
        events = [each for each in plane.get("events", "refused") if "forbidden" in each["message"]]
        return {
            each["involvedObject"]["name"].split("-")[1]: each["message"]
            for each in events
            if "violates PodSecurity" in each["message"]
        }

    until(lambda: set(refusals()) == {"node", "holder", "engine"}, CREATE_S)
    assert "hostNetwork=true, hostPID=true" in refusals()["node"]
    assert "hostPath volumes" in refusals()["engine"]
    created(plane, "refused", master=3, conductor=1)


def test_the_defaults_install_and_an_upgrade_keeps_the_tokens(plane: ControlPlane) -> None:
    install(plane, "defaults", "privileged", "{}")
    # By default the pods do not tolerate the GPU hosts' taint, which leaves one host.
    created(plane, "defaults", master=1, node=1, holder=1)
    rotating = json.dumps({"stringData": {"token.also": "next"}})
    plane.run("kubectl", "patch", "secret", "kvstore-token", "-n", "defaults", "-p", rotating)
    before = made_token(plane, "defaults")
    assert len(before["token"]) == 64
    several = "{master: {replicas: 2}, etcd: {endpoints: ['http://etcd:2379']}}"
    for values in (several, "{}"):
        words = ["upgrade", "kvstore", CHART, "-n", "defaults", "--reset-values", "-f-"]
        plane.run("helm", *words, text=values)
        assert made_token(plane, "defaults") == before


def rotate(plane: ControlPlane, namespace: str, token: str) -> None:
    patch = json.dumps({"stringData": {"token": token}})
    plane.run("kubectl", "patch", "secret", "kvstore-token", "-n", namespace, "-p", patch)


def running(plane: ControlPlane, namespace: str, kind: str) -> Object:
    [pod] = [each for each in plane.get("pods", namespace) if component(each) == kind]
    return pod


def image(pod: Object) -> str:
    return str(pod["spec"]["containers"][0]["image"])


def test_upgrades_and_rollbacks_that_wait_keep_the_holders_and_a_rotated_token(
    plane: ControlPlane,
) -> None:
    def helm(*words: str) -> None:
        plane.with_ready_pods("days", *words, *WAIT)

    helm("install", "kvstore", CHART, "--create-namespace", "--set=image.tag=first")
    holder = running(plane, "days", "holder")["metadata"]["uid"]
    rotate(plane, "days", "rotated")
    changes = "--set=image.tag=next,node.podAnnotations.restart=now,commonLabels.version=next"
    for words, tag in (
        (["upgrade", "kvstore", CHART, changes], "next"),
        (["rollback", "kvstore"], "first"),
    ):
        helm(*words)
        assert image(running(plane, "days", "node")) == f"kvstore:{tag}"
        assert running(plane, "days", "holder")["metadata"]["uid"] == holder
        assert made_token(plane, "days") == {"token": "rotated"}
    helm("upgrade", "kvstore", CHART, "--set=image.tag=last,node.replaceHolders=true")
    assert image(running(plane, "days", "holder")) == "kvstore:last"
    helm("rollback", "kvstore", "1")
    assert image(running(plane, "days", "holder")) == "kvstore:first"
    helm("upgrade", "kvstore", CHART, "--set=node.nodeSelector.gpus=no")
    assert running(plane, "days", "holder")["spec"]["nodeSelector"] == {"gpus": "no"}


def test_holders_that_never_started_get_the_corrected_image(plane: ControlPlane) -> None:
    install(plane, "typo", "privileged", "image: {tag: typo}")
    created(plane, "typo", master=1, node=1, holder=1)
    plane.run("helm", "upgrade", "kvstore", CHART, "-n", "typo", "--set=image.tag=right")
    until(lambda: {*map(image, plane.get("pods", "typo"))} == {"kvstore:right"}, CREATE_S)


def test_the_chart_of_0_3_upgrades_to_this_one_and_keeps_its_token_and_holders(
    plane: ControlPlane, tmp_path: Path
) -> None:
    def helm(*words: str) -> None:
        plane.with_ready_pods("released", *words, *WAIT)

    archive = ["git", "-C", ROOT, "archive", f"{COMMITS['0.3.0']}:deploy/helm/kvstore"]
    subprocess.run(
        ["tar", "-x", "-C", tmp_path], input=subprocess.check_output(archive), check=True
    )
    helm("install", "kvstore", str(tmp_path), "--create-namespace")
    token, holder = made_token(plane, "released"), running(plane, "released", "holder")
    # With --reuse-values, values added since the old chart do not get their defaults.
    upgrade = ["upgrade", "kvstore", CHART, "--reuse-values"]
    for words in (upgrade, ["rollback", "kvstore"], upgrade):
        helm(*words)
        assert made_token(plane, "released") == token
        assert running(plane, "released", "holder")["metadata"]["uid"] == holder["metadata"]["uid"]
    assert image(running(plane, "released", "node")) != image(holder)
    rotate(plane, "released", "rotated")
    helm(*upgrade, "--set=image.tag=next")
    helm("rollback", "kvstore")
    assert made_token(plane, "released") == {"token": "rotated"}


def test_other_claims_are_refused_before_anything_changes_and_the_named_steps_work(
    plane: ControlPlane,
) -> None:
    values = "{profile: baseline, node: {ssd: {disks: [{storageClass: nvme}, {size: 4096GiB}]}}}"
    install(plane, "claims", "baseline", values)
    upgrade = ["upgrade", "kvstore", CHART, "-n", "claims", "--reuse-values"]
    plane.run("helm", *upgrade, "--set=image.tag=same")
    larger = "--set=image.tag=next,node.ssd.capacity=2TiB"
    for change in ("--set-json=node.ssd.disks=[]", "--set-json=node.ssd.disks=[{},{}]", larger):
        refusal = plane.attempt("helm", *upgrade, change).stderr
        assert "from (1069611Mi of nvme, 4194304Mi of the default class)" in refusal
    [masters] = plane.get("deployments", "claims")
    assert image(masters["spec"]["template"]) == "kvstore:same"
    [step] = re.findall(r"`(kubectl .*)`", refusal)
    plane.run(*step.split())
    plane.run("helm", *upgrade, larger)
    [nodes] = plane.get("statefulsets", "claims")
    first = nodes["spec"]["volumeClaimTemplates"][0]
    assert first["spec"]["resources"]["requests"] == {"storage": "2139159Mi"}


def test_the_chart_is_a_dependency_that_a_condition_switches(tmp_path: Path) -> None:
    shutil.copytree(CHART, tmp_path / "charts" / "kvstore")
    needs = {"name": "kvstore", "version": "*", "condition": "kvstore.enabled"}
    stack = {"apiVersion": "v2", "name": "stack", "version": "1.0.0", "dependencies": [needs]}
    (tmp_path / "Chart.yaml").write_text(json.dumps(stack))
    for enabled in (True, False):
        command = [tool("helm"), "template", "stack", tmp_path, f"--set=kvstore.enabled={enabled}"]
        assert ("stack-kvstore-node" in subprocess.check_output(command, text=True)) == enabled


def test_the_usual_values_reach_every_pod() -> None:
    own = {
        "podLabels": {"tier": "cache"},
        "podSecurityContext": {"runAsNonRoot": False, "seccompProfile": {"type": "RuntimeDefault"}},
        "securityContext": {"readOnlyRootFilesystem": True},
    }
    values = yaml.safe_load(HOST) | {"image": {"tag": 20240101, "digest": DIGEST}}
    for name in ("node", "master", "conductor", "exampleEngine"):
        values[name] |= own
    objects = list(yaml.safe_load_all(template(json.dumps(values)).stdout))
    assert {each["metadata"]["labels"]["team"] for each in objects} == {"serving"}
    [account] = [each["metadata"] for each in objects if each["kind"] == "ServiceAccount"]
    assert account["annotations"] == {"role": "cache"}
    pods = [each["spec"]["template"] for each in objects if "template" in each.get("spec", {})]
    assert Counter(map(image, pods)) == {
        f"kvstore:20240101@{DIGEST}": 4,
        "vllm-with-kvstore:20240101": 1,
    }
    for pod in pods:
        spec, labels = pod["spec"], pod["metadata"]["labels"]
        assert (labels["team"], labels["tier"]) == ("serving", "cache")
        assert spec["serviceAccountName"] == account["name"]
        assert spec["securityContext"] | own["podSecurityContext"] == spec["securityContext"]
        assert spec["securityContext"]["fsGroup"] == 7400
        context = spec["containers"][0]["securityContext"]
        assert context["readOnlyRootFilesystem"]
        assert component(pod) == "engine" or context["capabilities"]["drop"] == ["ALL"]


@pytest.mark.parametrize(
    "node",
    [
        "{extraEnv: [{name: KVSTORE_ADVERTISE, value: 'a:7400'}]}",
        "{extraArgs: ['--listen=a:7401']}",
        "{extraArgs: [--advertise, 'a:7400']}",
    ],
)
def test_a_node_with_addresses_of_the_users_does_not_advertise_the_hosts(node: str) -> None:
    assert "ADVERTISED_IP" not in json.dumps(rendered(f"node: {node}", "DaemonSet"))


def test_a_node_advertises_further_nics_after_the_hosts_address() -> None:
    said = json.dumps(rendered("node: {nics: [eth1, 10.2.0.0/16]}", "DaemonSet"))
    assert '"--advertise=$(ADVERTISED_IP):7400,eth1,10.2.0.0/16"' in said


def test_the_rendered_manifests_are_current_and_accepted(
    plane: ControlPlane, tmp_path: Path
) -> None:
    """If the manifests are out of date, run `bash deploy/helm/render.sh`."""
    path = {"PATH": f"{tool('helm').parent}:{os.environ['PATH']}"}
    subprocess.run(["bash", DEPLOY / "helm/render.sh", tmp_path], env=os.environ | path, check=True)
    kept = {file.name: file.read_text() for file in (DEPLOY / "kubernetes").iterdir()}
    assert kept == {file.name: file.read_text() for file in tmp_path.iterdir()}
    plane.create("Namespace", {"name": "plain"})
    plane.run("kubectl", "apply", "--validate=strict", "-n", "plain", "-f", str(tmp_path))
    created(plane, "plain", master=3, node=1, holder=1, engine=1)


def test_helm_finds_no_fault_in_the_chart() -> None:
    subprocess.run([tool("helm"), "lint", "--strict", CHART], check=True)


@pytest.mark.parametrize(
    ("node", "limits"),
    [
        ("{dram: 50GiB}", {"memory": f"{(50 + 1 + 1) * 1024}Mi"}),
        ("{dram: 50Ti}", {"memory": f"{(51 * 1024 + 1) * 1024}Mi"}),
        ("{dram: 50GiB, memoryOverhead: 7Gi}", {"memory": f"{57 * 1024}Mi"}),
        (
            "{dram: 500GiB, ssd: {capacity: 2TiB, disks: [{hostPath: /a}, {hostPath: /b}]}}",
            {"memory": f"{511 * 1024 + 2 * (256 + 2048)}Mi"},
        ),
        ("{dram: 99MiB, hugePages: true}", {"memory": "1026Mi", "hugepages-2Mi": "100Mi"}),
    ],
)
def test_a_nodes_limit_follows_from_its_sizes(node: str, limits: dict[str, str]) -> None:
    [container] = rendered(f"node: {node}", "DaemonSet")["spec"]["template"]["spec"]["containers"]
    assert container["resources"] == {"limits": limits, "requests": {"cpu": "4", **limits}}


@pytest.mark.parametrize("gib", [128, 4096])
def test_a_node_gets_the_larger_of_the_formula_and_what_earlier_charts_gave(gib: int) -> None:
    disks = "[{hostPath: /a}, {hostPath: /b}]"
    node = f"node: {{dram: 16GiB, ssd: {{capacity: {gib}GiB, disks: {disks}}}}}"
    [container] = rendered(node, "DaemonSet")["spec"]["template"]["spec"]["containers"]
    overhead = int(container["resources"]["limits"]["memory"][:-2]) - 16 * 1024
    formula = sizing.node_bytes(sizing.reference_shape(), 16 << 30, 2 * gib << 30, disks=2) >> 20
    earlier = 1024 + 16 * 1024 // 50 + 2 * (256 + gib)
    assert (formula > earlier) == (gib == 128)
    assert 0 <= overhead - max(formula, earlier) < 16


def test_monitoring_has_the_rules_and_the_dashboard_and_selects_each_daemon() -> None:
    rules, dashboard = rendered(HOST, "PrometheusRule"), rendered(HOST, "ConfigMap")
    assert rules["spec"] == yaml.safe_load((DEPLOY / "alerts.yaml").read_text())
    assert rules["metadata"]["labels"]["release"] == "prom"
    assert dashboard["data"] == {"kvstore.json": (DEPLOY / "grafana.json").read_text()}
    assert dashboard["metadata"]["labels"]["grafana_dashboard"] == "1"
    monitor = rendered(HOST, "PodMonitor")["spec"]
    [selector], [endpoint] = monitor["selector"]["matchExpressions"], monitor["podMetricsEndpoints"]
    pods = [
        each.get("spec", {}).get("template") for each in yaml.safe_load_all(template(HOST).stdout)
    ]
    assert set(selector["values"]) == {
        pod["metadata"]["labels"][selector["key"]]
        for pod in filter(None, pods)
        if endpoint["port"]
        in [port["name"] for port in pod["spec"]["containers"][0].get("ports", [])]
    }


@pytest.mark.parametrize(
    ("values", "words"),
    [
        ("profile: restricted", "profile.*host.*baseline"),
        ("nodes: {dram: 1GiB}", "nodes.* not allowed"),
        ("node: {dram: 200GB}", "node.dram.*GiB"),
        ("node: {dram: 200}", "node.dram.*string"),
        ("node: {dram: null}", "dram"),
        ("node: {extraArgs: --grow}", "node.extraArgs.*array"),
        ("node: {port: 9400}", "must differ"),
        ("node: {ssd: {capacity: 1MiB}}", "at least 16MiB"),
        ("node: {ssd: {disks: [{storageClass: a}]}}", "is {hostPath: FOLDER}"),
        ("node: {ssd: {disks: [{hostPath: /a}, {hostPath: /a}]}}", "twice"),
        ("{profile: baseline, node: {ssd: {disks: [{hostPath: /a}]}}}", "allows no hostPath"),
        ("{profile: baseline, node: {ssd: {disks: [{size: 1TiB}]}}}", "must be above"),
        ("{profile: baseline, node: {capabilities: [IPC_LOCK]}}", "needs the profile host"),
        ("image: {tag: 1.10}", "image.tag.*string"),
        ("image: {digest: latest}", "image.digest.*sha256"),
        ("commonLabels: {app: mine}", "commonLabels has the label app,"),
        ("node: {podLabels: {app: mine}}", "node.podLabels has the label app,"),
        ("master: {replicas: 3}", "give etcd.endpoints"),
        ("master: {replicas: 7}", "master.replicas.*6"),
        (
            "{master: {persistence: {enabled: true}}, etcd: {endpoints: ['http://e']}}",
            "without etcd",
        ),
        ("etcd: {endpoints: ['etcd:2379']}", "etcd.endpoints.*http"),
        ("etcd: {endpoints: ['http://e'], tlsSecret: a}", "begin with https"),
        ("etcd: {endpoints: ['https://e'], clientCertificate: true}", "needs etcd.tlsSecret"),
        ("conductor: {enabled: true}", "has no engine"),
        ("conductor: {enabled: true, prefill: ['http://e']}", "needs conductor.decode"),
        ("conductor: {enabled: true, decode: ['http://e']}", "needs conductor.prefill"),
    ],
)
def test_bad_values_are_refused_by_name(values: str, words: str) -> None:
    done = template(values)
    assert done.returncode != 0
    assert re.search(words, done.stderr), done.stderr


def test_a_release_whose_name_no_service_can_have_is_refused() -> None:
    assert "name: blue-kvstore-master" in template("{}", "blue").stdout
    for release in ("a" * 50, "1st", "a.b"):
        assert "give the release a short name" in template("{}", release).stderr
