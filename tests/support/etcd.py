"""Runs a real etcd server on loopback."""

import json
import shutil
import subprocess
import urllib.request
import weakref
from contextlib import suppress
from pathlib import Path

import pytest
from nodes import Server, until
from ports import free_port

DIRECT = urllib.request.build_opener(urllib.request.ProxyHandler({}))


class EtcdProcess(Server):
    """Runs etcd, whose data survives restarts. Skips the test if etcd is not installed."""

    def __init__(self, folder: Path, *flags: str) -> None:
        if shutil.which("etcd") is None:
            pytest.skip("etcd is not installed: apt install etcd-server")
        self._folder = folder
        self.address = f"127.0.0.1:{free_port()}"
        self.url = f"http://{self.address}"
        self.start(*flags)

    def start(self, *more: str) -> None:
        flags = [*more, "--listen-client-urls", self.url, "--advertise-client-urls", self.url]
        flags += ["--listen-peer-urls", "http://127.0.0.1:0", "--data-dir", "etcd"]
        with (self._folder / "etcd.log").open("ab") as log:
            self.process = subprocess.Popen(["etcd", *flags], cwd=self._folder, stderr=log)
        self._end = weakref.finalize(self, self.process.kill)
        until(self._healthy, 60)

    def _healthy(self) -> bool:
        assert self.running(), (self._folder / "etcd.log").read_text()
        with suppress(OSError), DIRECT.open(f"{self.url}/health", timeout=5) as answer:
            return b'"true"' in answer.read()
        return False

    def post(self, path: str, **request: object) -> dict:
        with DIRECT.open(f"{self.url}/v3/{path}", json.dumps(request).encode(), 30) as answer:
            return json.load(answer)

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()
        self._end.detach()
