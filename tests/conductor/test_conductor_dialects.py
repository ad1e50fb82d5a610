"""Tests that the conductor reads an agent's whole prompt in every API format.

engines/test_vllm_dialects.py compares the results with vLLM.
"""

import json

import pytest
from agent_requests import REQUESTS

from kvstore.conductor.bodies import to_tokenize, untokenized


@pytest.mark.parametrize("path", REQUESTS)
def test_tools_calls_results_and_formats_count_with_and_without_a_tokenizer(path):
    asked, tail = to_tokenize(path, REQUESTS[path])
    marks = ["in-tool", "in-schema", "in-call", "in-result", "in-format"]
    for text in (json.dumps(asked), "".join(untokenized(asked))):
        assert [mark in text for mark in marks] == [mark in str(REQUESTS[path]) for mark in marks]
        assert "billing" not in text
    roles = [message["role"] for message in asked["messages"] if message["role"] != "system"]
    assert (roles[:3], tail) == (["user", "assistant", "tool"], [])


def damaged(value):
    """Yields copies of a JSON value, each with one element replaced by an invalid one."""
    yield from (None, 7, "text", [[]], {"type": []})
    if isinstance(value, dict):
        yield from (value | {name: bad} for name in value for bad in damaged(value[name]))
    elif isinstance(value, list):
        for at, item in enumerate(value):
            yield from ([*value[:at], bad, *value[at + 1 :]] for bad in damaged(item))


@pytest.mark.parametrize("path", ["/v1/messages", "/v1/responses"])
def test_a_malformed_request_still_becomes_a_chat_for_the_engine_to_judge(path):
    for body in damaged(REQUESTS[path]):
        if isinstance(body, dict):
            assert all("role" in message for message in to_tokenize(path, body)[0]["messages"])
