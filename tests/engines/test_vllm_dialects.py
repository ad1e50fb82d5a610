"""Tests that the conductor tokenises an agent's request exactly as vLLM does."""

import json
from urllib.request import Request

import pytest
from agent_requests import REQUESTS
from nodes import NodeProcess, until
from vllm_engine import MIB, NEEDS_VLLM
from vllm_servers import NAME, Server, conducted, page

from kvstore.conductor.bodies import to_tokenize

pytestmark = [*NEEDS_VLLM, pytest.mark.long]
TEMPLATE = """{{ tools | tojson }} {{ reasoning_effort }} {{ enable_thinking }}
{% for m in messages %}<{{ m.role }} {{ m.tool_call_id }}> {{ m.reasoning }} {{ m.content }}
{% for call in m.tool_calls %}{{ call.id }} {{ call.function.name }} {{ call.function.arguments }}
{% endfor %}{% endfor %}"""


def post(url, body):
    text = json.dumps(body | {"model": NAME}).encode()
    return json.loads(page(Request(url, text, {"Content-Type": "application/json"})))


@pytest.fixture(scope="module")
def url(tmp_path_factory):
    folder = tmp_path_factory.mktemp("server")
    options = {"enable_scale_out": True, "chat_template": TEMPLATE}
    options |= {"enable_auto_tool_choice": True, "tool_call_parser": "hermes"}
    with NodeProcess(folder, dram=64 * MIB) as node:
        server = Server(folder, "HuggingFaceTB/SmolLM2-135M-Instruct", node.address, {}, **options)
        try:
            server.wait()
            yield server.url
        finally:
            server.kill()


@pytest.mark.parametrize("path", REQUESTS)
def test_a_converted_request_has_the_engines_tokens(url, path):
    ours = post(f"{url}/tokenize", to_tokenize(path, REQUESTS[path])[0])["tokens"]
    theirs = post(f"{url}{path}/render", REQUESTS[path])["token_ids"]
    texts = [post(f"{url}/detokenize", {"tokens": each})["prompt"] for each in (ours, theirs)]
    assert texts[0] == texts[1]
    assert all(f"in-{mark}" in texts[0] for mark in ("tool", "schema", "call", "result"))


def test_an_engine_that_can_renders_what_only_it_knows(tmp_path, url):
    """vLLM generates its own prompt text for a custom tool, which the conductor cannot
    reproduce.
    """
    path, tools = "/v1/responses", [{"type": "custom", "name": "patch"}]
    body = {"input": "Hello", "tools": tools, "max_output_tokens": 1}
    count = len(post(f"{url}{path}/render", body)["token_ids"])
    assert post(f"{url}/tokenize", to_tokenize(path, body)[0])["count"] != count
    with conducted(tmp_path, f"--engine={url}") as (front, _):
        log = tmp_path / "conductor0.log"
        until(lambda: post(front + path, body) and f"{count} tokens" in log.read_text(), 30)
