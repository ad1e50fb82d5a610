"""Runs the Kubernetes API server and controllers on loopback.

They admit and create pods, which stay pending because there is no kubelet. KVSTORE_KUBERNETES names
a conda environment with kubernetes-server, kubernetes-client, kubernetes-helm and etcd. A test
fails if one of these programs is missing.
"""

import json
import os
import secrets
import subprocess
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest
from fake_host import Object
from nodes import until
from ports import free_port

START_S = 180
CONTROLLERS = "deployment,replicaset,daemonset,statefulset,serviceaccount,garbagecollector"


def tool(name: str) -> Path:
    path = Path(os.environ.get("KVSTORE_KUBERNETES", ""), "bin", name)
    if "KVSTORE_KUBERNETES" not in os.environ or not path.exists():
        pytest.fail(f"no {name} in $KVSTORE_KUBERNETES/bin; `bash .ci/long kubernetes` installs it")
    return path


class ControlPlane:
    """Runs kubectl and Helm with the test's kubeconfig, never with the user's own."""

    def __init__(self, kubeconfig: Path) -> None:
        self._kubeconfig = kubeconfig

    def attempt(
        self, program: str, *words: str, text: str = ""
    ) -> subprocess.CompletedProcess[str]:
        command = [str(tool(program)), f"--kubeconfig={self._kubeconfig}", *words]
        variables = {"HOME": str(self._kubeconfig.parent)}
        return subprocess.run(command, input=text, env=variables, capture_output=True, text=True)

    def run(self, program: str, *words: str, text: str = "") -> subprocess.CompletedProcess[str]:
        done = self.attempt(program, *words, text=text)
        assert done.returncode == 0, done.stderr
        return done

    def create(self, kind: str, metadata: Object, api: str = "v1", **fields: object) -> None:
        whole = {"apiVersion": api, "kind": kind, "metadata": metadata, **fields}
        self.run("kubectl", "create", "-f", "-", text=json.dumps(whole))

    def with_ready_pods(self, namespace: str, *words: str, text: str = "") -> None:
        """Runs Helm, and meanwhile marks the namespace's pods ready, as a kubelet would."""
        status = {"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]}
        patch = ["--subresource=status", "--type=merge", "-p", json.dumps({"status": status})]
        with ThreadPoolExecutor(1) as thread:
            helm = thread.submit(self.run, "helm", *words, "-n", namespace, text=text)
            while not wait([helm], timeout=1).done:
                for pod in self.get("pods", namespace):
                    if pod["status"]["phase"] == "Pending":
                        # The patch may fail, because the pod may have been deleted by now.
                        name = pod["metadata"]["name"]
                        self.attempt("kubectl", "patch", "pod", name, "-n", namespace, *patch)
            helm.result()

    def get(self, kind: str, namespace: str) -> list[Object]:
        time.sleep(0.2)  # Callers poll, and the controllers need the CPU.
        answer = self.run("kubectl", "get", kind, "-n", namespace, "-o", "json")
        return list(json.loads(answer.stdout)["items"])


@contextmanager
def control_plane(folder: Path) -> Iterator[ControlPlane]:
    etcd, port, token = f"http://127.0.0.1:{free_port()}", free_port(), secrets.token_hex(16)
    (folder / "tokens.csv").write_text(f"{token},admin,admin,system:masters\n")
    subprocess.run(["openssl", "genrsa", "-out", folder / "accounts.key", "2048"], check=True)
    server = {"server": f"https://127.0.0.1:{port}", "certificate-authority": "tls/apiserver.crt"}
    kubeconfig = {
        "apiVersion": "v1",
        "kind": "Config",
        "clusters": [{"name": "test", "cluster": server}],
        "users": [{"name": "admin", "user": {"token": token}}],
        "contexts": [{"name": "test", "context": {"cluster": "test", "user": "admin"}}],
        "current-context": "test",
    }
    (folder / "kubeconfig").touch(0o600)
    (folder / "kubeconfig").write_text(json.dumps(kubeconfig))
    plane = ControlPlane(folder / "kubeconfig")
    with ExitStack() as stack:

        def start(program: str, flags: str) -> subprocess.Popen[bytes]:
            with (folder / f"{program}.log").open("w") as log:
                process = subprocess.Popen([tool(program), *flags.split()], cwd=folder, stderr=log)
            stack.callback(process.wait)
            stack.callback(process.kill)
            return process

        def ready() -> bool:
            time.sleep(0.5)
            assert api.poll() is None, (folder / "kube-apiserver.log").read_text()
            return plane.attempt("kubectl", "get", "--raw", "/readyz").returncode == 0

        start(
            "etcd",
            f"""--listen-client-urls {etcd} --advertise-client-urls {etcd}
            --listen-peer-urls http://127.0.0.1:0 --data-dir etcd""",
        )
        api = start(
            "kube-apiserver",
            f"""--etcd-servers {etcd} --bind-address 127.0.0.1 --secure-port {port} --cert-dir tls
            --advertise-address 127.0.0.1 --endpoint-reconciler-type none
            --token-auth-file tokens.csv --authorization-mode RBAC
            --service-account-key-file accounts.key --service-account-signing-key-file accounts.key
            --service-account-issuer test --service-cluster-ip-range 10.96.0.0/24""",
        )
        until(ready, START_S)
        start(
            "kube-controller-manager",
            f"""--kubeconfig kubeconfig --secure-port 0 --leader-elect=false
            --controllers {CONTROLLERS}""",
        )
        yield plane
