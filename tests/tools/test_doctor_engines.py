"""Tests `kvstore doctor --engine` against servers that are no engine, and its rule for a verdict.

tests/engines/test_vllm_doctor.py and test_peers_sglang.py run it on real engines.
"""

import json
import threading
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest
from builders import write_private
from command import run_process
from ports import free_port

from kvstore import InvalidArgument
from kvstore.cli.doctor_engines import examine_engines
from kvstore.qualify import engine_api, engine_hits
from kvstore.qualify.engine_hits import Result, judge

MODELS = json.dumps({"data": [{"id": "m", "owned_by": "vllm", "max_model_len": 4096}]})


@contextmanager
def fake_server(pages):
    """Serves `pages`, which maps a route to (status, body). Yields its URL and the routes asked."""
    asked, ended = [], threading.Event()

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            asked.append(self.path)
            self.rfile.read(int(self.headers.get("Content-Length", 0)))
            status, body = pages.get(self.path, (404, "no such page"))
            if status is None:
                ended.wait(60)
                return
            self.send_response(status)
            self.send_header("Location", "/elsewhere")
            self.end_headers()
            self.wfile.write(body.encode())

        do_POST = do_GET  # noqa: N815 - the name is the standard library's

        def log_message(self, *_):
            pass

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=[0.01]).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}", asked
        finally:
            ended.set()
            server.shutdown()


@pytest.mark.parametrize(
    ("page", "words"),
    [
        ((404, "\x1b[2Jnot here"), r"HTTP 404: \?\[2Jnot here"),
        ((302, ""), "HTTP 302"),
        ((401, ""), "--api-key-file"),
        ((200, "<html>"), "not that of vLLM or SGLang"),
        ((200, '{"data": [{"id": "m", "owned_by": "a router"}]}'), "not a router"),
    ],
)
def test_a_server_that_is_no_engine_is_refused_after_one_request(page, words):
    with fake_server({"/v1/models": page}) as (url, asked):
        with pytest.raises(InvalidArgument, match=f"--engine {url}: .*{words}"):
            examine_engines([f"{url}/v1/"], None, may_reset=True)
        assert asked == ["/v1/models"]


def test_a_silent_server_is_given_up(monkeypatch):
    monkeypatch.setattr(engine_api, "_PROBE_S", 0.1)
    with (
        fake_server({"/v1/models": (None, "")}) as (url, _),
        pytest.raises(InvalidArgument, match="timed out"),
    ):
        examine_engines([url], None, may_reset=False)


@pytest.mark.parametrize("url", ["", "ftp://127.0.0.1", "127.0.0.1:port", "http://[::1", "a:b@c"])
def test_a_malformed_url_is_refused(url):
    with pytest.raises(InvalidArgument, match=r"no URL such as|no password"):
        examine_engines([url], None, may_reset=False)


def test_no_cache_is_reset_without_the_flag_and_a_strange_answer_is_no_verdict(tmp_path):
    pages = {"/v1/models": (200, MODELS), "/v1/completions": (200, '{"choices": []}')}
    with fake_server(pages) as (url, asked):
        (alone,) = examine_engines([url], None, may_reset=False)
        assert (alone.verdict, asked) == ("cannot tell", ["/v1/models"])
        assert "--reset-cache" in alone.why
        (strange,) = examine_engines([url], None, may_reset=True)
        assert strange.verdict == "cannot tell"
        assert "gives no log-probabilities" in strange.why
        with pytest.raises(InvalidArgument, match="given twice"):
            examine_engines([url, f"{url}/"], None, may_reset=False)
        with pytest.raises(InvalidArgument, match="one line"):
            examine_engines([url], write_private(tmp_path / "key", "a\nb"), may_reset=False)


def test_a_vllm_without_counters_cannot_agree(monkeypatch):
    monkeypatch.setattr(engine_hits, "_SAVE_WAITS_S", (0, 0))
    answer = {"usage": {}, "choices": [{"logprobs": {"top_logprobs": [{"token_id:1": -0.5}]}}]}
    pages = {"/v1/models": (200, MODELS), "/v1/completions": (200, json.dumps(answer))}
    with fake_server(pages | {"/metrics": (200, ""), "/reset_prefix_cache": (200, "")}) as (url, _):
        (result,) = examine_engines([url], None, may_reset=True)
    assert result.verdict == "cannot tell"
    assert "--disable-log-stats" in result.why


def test_a_short_hit_can_differ_but_not_agree():
    short = Result("a", "b", "cannot tell", prompt_tokens=2612, hit_tokens=1024)
    assert [judge(short, x, 0.01, 3.0).verdict for x in (0.01, 1.0)] == ["cannot tell", "differs"]


@pytest.mark.slow
def test_the_exit_code_gates_a_rollout():
    nobody = run_process("doctor", "--json", "--engine", f"127.0.0.1:{free_port()}")
    assert nobody.returncode == 2
    assert "Connection refused" in json.loads(nobody.stdout)["error"]
    with fake_server({"/v1/models": (200, MODELS)}) as (url, _):
        unproven = run_process("doctor", "--engine", url)
        mixed = run_process("doctor", "--engine", url, "--gpu")
    assert (unproven.returncode, mixed.returncode) == (1, 2)
    assert unproven.stdout.startswith(f"{url}: cannot tell\n")


@pytest.mark.parametrize(
    ("distance", "noise", "unrelated", "verdict"),
    [
        (0.1, 0.05, 3.0, "agrees"),
        (0.3, 0.05, 3.0, "differs"),
        (0.05, 0.0, 3.0, "agrees"),
        (0.1, 0.0, 3.0, "differs"),
        (1.0, 0.5, 3.0, "cannot tell"),
        (0.06, 0.18, 0.96, "agrees"),
        (0.13, 0.18, 0.96, "cannot tell"),
        (0.0, 0.0, 0.0, "cannot tell"),
    ],
)
def test_the_tolerance_follows_the_noise(distance, noise, unrelated, verdict):
    assert judge(Result("a", "b", "cannot tell"), distance, noise, unrelated).verdict == verdict
