"""Tests that engines behind the conductor report the same `usage` as a single engine on
each route.
"""

import json
from urllib.request import Request, urlopen

import pytest
from test_vllm_disaggregated import pair
from vllm_engine import NEEDS_VLLM
from vllm_servers import NAME, conducted, deployed, metric

pytestmark = [*NEEDS_VLLM, pytest.mark.long]
STORY = "The river runs past the mill, and the road follows it to the sea. "
CASES = [
    (route, stream, n)
    for route in ("chat/completions", "completions", "responses", "messages")
    for stream in (False, True)
    # Only the completion routes take `n`.
    for n in ((1, 2) if route.endswith("completions") else (1,))
]


def body_of(route, stream, n, text):
    body = {"model": NAME, "stream": stream, "temperature": 0}
    if route == "responses":
        return body | {"input": text, "max_output_tokens": 4, "ignore_eos": True}
    body |= {"max_tokens": 4}
    body |= (
        {"prompt": text}
        if route == "completions"
        else {"messages": [{"role": "user", "content": text}]}
    )
    if route != "messages":
        body |= {"n": n, "temperature": n - 1, "ignore_eos": True}
        body |= {"stream_options": {"include_usage": True}} if stream else {}
    return body


def usages(url, route, body):
    """Sends a request, and returns all `usage` objects of the response in order."""
    headers = {"Content-Type": "application/json"}
    with urlopen(
        Request(f"{url}/v1/{route}", json.dumps(body).encode(), headers), timeout=600
    ) as answer:
        lines = answer.read().splitlines()
    events = [json.loads(line.removeprefix(b"data: ")) for line in lines if line.endswith(b"}")]
    holders = [event.get("response") or event.get("message") or event for event in events]
    found = [holder["usage"] for holder in holders if holder.get("usage")]
    assert found, lines
    return found


def all_usages(url, salt):
    """Returns each case's `usage` objects, for a new prompt and for one that extends it."""
    found = {
        (*case, turn): usages(
            url, case[0], body_of(*case, STORY * 7 * turn) | {"cache_salt": f"{salt} {number}"}
        )
        for number, case in enumerate(CASES)
        for turn in (1, 2)
    }
    # Without streaming, vLLM reports the cached tokens of whichever choice finishes last.
    # The second choice hits all of the first one's blocks, so substitute the first one's count.
    details = "prompt_tokens_details"
    for (route, stream, n, turn), (usage, *_) in found.items():
        whole = (usage.get("prompt_tokens", 0) - 1) // 32 * 32
        if n == 2 and not stream and usage[details]["cached_tokens"] == whole:
            usage[details] = found[route, stream, 1, turn][0][details]
    return found


def test_usage_is_that_of_one_engine_colocated_and_disaggregated(tmp_path):
    with deployed(tmp_path, "HuggingFaceTB/SmolLM2-135M-Instruct") as all_of:
        wanted = all_usages(all_of.servers[1].url, "alone")
        assert wanted["completions", False, 1, 2][0]["prompt_tokens_details"]["cached_tokens"] == 96
        with conducted(tmp_path, *(f"--engine={each.url}" for each in all_of.servers)) as (url, _):
            colocated = all_usages(url, "colocated")
        with conducted(tmp_path, *pair(all_of), "--local-tokens=32") as (url, figures):
            disaggregated = all_usages(url, "disaggregated")
            assert metric(figures, "kvstore_conductor_disaggregated_total") == len(wanted)
    for name, found in (("colocated", colocated), ("disaggregated", disaggregated)):
        wrong = {
            case: (found[case], wanted[case]) for case in wanted if found[case] != wanted[case]
        }
        print(name, *wrong.items(), sep="\n")
        assert not wrong, name
