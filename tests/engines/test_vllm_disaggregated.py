"""Tests disaggregated prefill and decode on real engines, and layer-wise KV transfer."""

import json
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from urllib.request import Request, urlopen

import openai
import pytest
from nodes import until
from vllm_engine import (
    NEEDS_VLLM,
    OLD_VLLM,
    PYTHON,
    Engine,
    assert_same,
    connector,
    packages_in,
    prompts,
    usage,
    vllm_environment,
)
from vllm_servers import NAME, complete, conducted, deployed, metric

pytestmark = NEEDS_VLLM
COMPUTED = r'vllm:prompt_tokens_by_source_total(?=[^ ]*source="local_compute")'


def pair(all_of):
    prefill, decode = all_of.servers
    return (
        f"--prefill={prefill.url}",
        f"--decode={decode.url}",
        f"--master={all_of.master.addresses[1]}",
    )


def ask_all(url, asked, **more):
    with ThreadPoolExecutor(4) as pool:
        return list(pool.map(lambda prompt: complete(url, prompt, **more), asked))


@pytest.mark.parametrize(
    ("model", "unit", "extra"),
    [
        pytest.param("llama", 32, {}, id="llama"),
        pytest.param("gemma3", 32, {}, id="gemma3", marks=pytest.mark.long),
        pytest.param("granite", 64, {}, id="granite", marks=pytest.mark.long),
        pytest.param("gemma3", 32, {"layerwise": True}, id="layerwise", marks=pytest.mark.long),
    ],
)
def test_two_engines_give_the_tokens_of_one_also_when_one_dies(tmp_path, model, unit, extra):
    # Some of these 50 prompts end exactly on a block boundary.
    asked = prompts(*range(260, 460, 4), seed=3)
    *later, last = prompts(*range(300, 430, 10), seed=4)
    with (
        deployed(tmp_path, model, extra=extra) as all_of,
        conducted(tmp_path, *pair(all_of)) as (url, figures),
    ):
        prefill, decode = all_of.servers
        answers = ask_all(url, asked)
        assert {(each["prefill"], each["decode"]) for each in answers} == {
            (prefill.url, decode.url)
        }
        until(lambda: metric(decode.url, "vllm:kvstore_handovers_total") == len(asked))
        assert metric(decode.url, "vllm:kvstore_handovers_missed_total") == 0
        assert 0 < metric(decode.url, COMPUTED) <= sum((len(p) - 1) % unit + 1 for p in asked)
        assert usage(all_of.nodes[0]).slots == 0 < usage(all_of.nodes[1]).slots

        again = complete(url, asked[-1])
        assert again["prefill"] == complete(url, asked[0][:100])["prefill"] == decode.url
        assert again["usage"]["prompt_tokens_details"]["cached_tokens"] == 448

        with ThreadPoolExecutor(4) as pool:
            running = [pool.submit(complete, url, prompt) for prompt in later]
            until(lambda: any(each.done() for each in running), 120)
            prefill.kill()
            answers += [each.result() for each in running]
        answers.append(complete(url, last))
        assert answers[-1]["prefill"] == decode.url
        assert metric(figures, "kvstore_conductor_failed_total") == 0

        alone = ask_all(decode.url, [*asked, *later, last], cache_salt="computed by one engine")
        assert not any(each["usage"]["prompt_tokens_details"]["cached_tokens"] for each in alone)
        assert [each["tokens"] for each in answers] == [each["tokens"] for each in alone]


def test_a_request_goes_on_when_blocks_a_node_or_the_decode_engine_are_missing(tmp_path):
    asked = prompts(300, 310, 320, 330, seed=5)
    with (
        deployed(tmp_path, "llama", extra={"handover_s": 1.5}) as all_of,
        conducted(tmp_path, *pair(all_of)) as (url, _),
    ):
        prefill, decode = all_of.servers
        wanted = [each["tokens"] for each in ask_all(prefill.url, asked, cache_salt="alone")]

        # Imitate a third-party router, with a handover that is announced before its blocks exist.
        body = {"model": NAME, "prompt": asked[0], "max_tokens": 1, "cache_salt": "other"}
        body["kv_transfer_params"] = {"do_remote_decode": True, "remote_engine_id": None}
        headers = {"Content-Type": "application/json"}
        with urlopen(
            Request(f"{prefill.url}/v1/completions", json.dumps(body).encode(), headers)
        ) as answer:
            params = json.load(answer)["kv_transfer_params"]
        with ThreadPoolExecutor(1) as pool:
            waiting = pool.submit(complete, decode.url, asked[0], kv_transfer_params=params)
            time.sleep(0.3)
            complete(prefill.url, asked[0], 1)
            assert waiting.result()["tokens"] == wanted[0]
        until(lambda: metric(decode.url, COMPUTED) > 0)
        assert metric(decode.url, COMPUTED) == 300 - 288

        never = complete(decode.url, asked[1], kv_transfer_params=params)
        assert never["tokens"] == wanted[1]
        assert never["seconds"][0] >= 1.5
        until(lambda: metric(decode.url, "vllm:kvstore_handovers_missed_total") == 1)
        complete(decode.url, asked[1], cache_salt="s", kv_transfer_params={"kvstore_tokens": 0})
        until(lambda: metric(decode.url, "vllm:kvstore_handovers_missed_total") == 2)
        for nonsense in (
            {"kvstore_tokens": "many"},
            {"kvstore_node": 7},
            {"kvstore_namespace": []},
        ):
            assert (
                complete(decode.url, asked[1], kv_transfer_params=params | nonsense)["tokens"]
                == wanted[1]
            )

        all_of.nodes[1].kill()
        assert complete(url, asked[2])["tokens"] == wanted[2]
        decode.kill()
        answer = complete(url, asked[3])
        assert (answer["tokens"], answer["decode"]) == (wanted[3], prefill.url)


def test_nobody_waits_for_blocks_of_a_private_node(tmp_path):
    first, second = prompts(300, 300)
    with Engine(tmp_path, kv_transfer_config=connector(dram="64MiB", handover_s=3600)) as engine:
        params = engine.hand_over(first, {"do_remote_decode": True})
        assert (params["kvstore_tokens"], params["kvstore_namespace"]) == (0, "")
        engine.hand_over(second, params | {"kvstore_tokens": 288})
        assert "computed again: this engine has a private node" in engine.log()


def test_an_engine_whose_saves_fail_announces_nothing_until_one_succeeds(tmp_path, node):
    asked, announced = iter(prompts(*[300] * 50)), []

    def announces():
        announced.append(engine.hand_over(next(asked), {"do_remote_decode": True}))
        engine.settle()
        return announced[-1]["kvstore_tokens"] == 288

    with Engine(tmp_path, node.address) as engine:
        assert announces()
        node.kill()
        announces()
        assert not announces()
        assert announced[-1]["kvstore_trouble"] == "its last save has failed"
        node.start()
        until(lambda: time.sleep(0.3) or announces(), 60)


@pytest.mark.long
# OpenAI's client warns that the completions route is deprecated.
@pytest.mark.filterwarnings("ignore:deprecated")
def test_openais_client_works_through_the_conductor(tmp_path):
    options = {
        "enable_auto_tool_choice": True,
        "tool_call_parser": "hermes",
        "kv_cache_memory_bytes": 256 << 20,
    }
    story = "The river runs past the mill, and the road follows it to the sea. " * 20
    city = {"type": "object", "properties": {"city": {"enum": ["Paris"]}}, "required": ["city"]}
    tool = {
        "type": "function",
        "function": {
            "name": "weather",
            "strict": True,
            "parameters": city | {"additionalProperties": False},
        },
    }
    with (
        deployed(tmp_path, "HuggingFaceTB/SmolLM2-135M-Instruct", **options) as all_of,
        conducted(tmp_path, *pair(all_of)) as (url, figures),
        openai.OpenAI(base_url=f"{url}/v1", api_key="none", max_retries=0) as client,
    ):
        how = {"model": NAME, "temperature": 0}

        def chat(text, **more):
            messages = [{"role": "user", "content": f"{text} {story}"}]
            return client.chat.completions.create(
                messages=messages, max_completion_tokens=80, **how, **more
            )

        assert [model.id for model in client.models.list()] == [NAME]
        first = chat("Where does the road go?")
        assert first.usage.prompt_tokens_details.cached_tokens == 0
        chunks = list(
            chat("Where does the road go?", stream=True, stream_options={"include_usage": True})
        )
        assert (
            "".join(c.choices[0].delta.content or "" for c in chunks[:-1])
            == first.choices[0].message.content
        )
        assert (
            chunks[-1].usage.prompt_tokens_details.cached_tokens
            == first.usage.prompt_tokens // 32 * 32
        )
        assert client.completions.create(prompt=story, max_tokens=4, **how).choices[0].text
        choice = {"type": "function", "function": {"name": "weather"}}
        called = chat("The weather?", tools=[tool], tool_choice=choice).choices[0]
        assert called.message.tool_calls, called
        (call,) = called.message.tool_calls
        assert (call.function.name, json.loads(call.function.arguments)) == (
            "weather",
            {"city": "Paris"},
        )
        assert client.responses.create(
            input=f"Go on. {story}", max_output_tokens=16, **how
        ).output_text
        streamed = client.responses.create(
            input=f"So? {story}", max_output_tokens=16, stream=True, **how
        )
        kinds = [event.type for event in streamed]
        assert kinds[:2] == ["response.created", "response.in_progress"]
        assert "response.output_text.delta" in kinds
        told = {
            "model": NAME,
            "max_tokens": 4,
            "messages": [{"role": "user", "content": f"Well? {story}"}],
        }
        assert client.post("/messages", body=told, cast_to=object)["content"][0]["text"]
        assert metric(figures, "kvstore_conductor_disaggregated_total") == 6
        until(lambda: metric(all_of.servers[1].url, "vllm:kvstore_handovers_total") == 6)
        assert metric(all_of.servers[1].url, "vllm:kvstore_handovers_missed_total") == 0


@pytest.mark.parametrize(
    ("model", "load", "cached"),
    [
        pytest.param("llama", "sync", 288, marks=OLD_VLLM),
        ("granite", "async", 256),
        pytest.param("gemma3", "async", 288, marks=pytest.mark.long),
        pytest.param("deepseek3", "sync", 288, marks=[pytest.mark.long, OLD_VLLM]),
    ],
)
def test_layers_move_while_the_step_computes(tmp_path, node, model, load, cached):
    asked = prompts(300)
    with Engine(
        tmp_path, node.address, model=model, extra={"layerwise": True, "load": load}
    ) as engine:
        engine.follow_layers()
        cold = engine.generate(asked, logits=True)
        saved = engine.layer_calls()
        warm = engine.generate(asked, logits=True, reset=True)
        loaded = engine.layer_calls()
        assert "does not wait for each layer" not in engine.log()
    assert warm["cached"] == [cached]
    assert_same(warm, cold)
    assert saved[0] == "layer"  # The first layer is saved before the step ends.
    assert "commit" in saved[saved.index("step ends") :]
    assert (loaded[0] == "wait_layer") == (load == "sync")


@pytest.mark.long
@pytest.mark.parametrize("stages", [1, 2])
def test_the_example_shows_where_each_turn_ran(tmp_path, stages):
    script = Path(__file__).parents[2] / "examples" / "disaggregated" / "run.py"
    environment = vllm_environment() | {
        "PYTHONPATH": str(packages_in(tmp_path)),
        "TMPDIR": str(tmp_path),
        "VLLM_RPC_BASE_PATH": tempfile.gettempdir(),  # A socket's path has at most 107 bytes.
    }
    done = subprocess.run(
        [sys.executable, script, f"--vllm-python={PYTHON}", f"--prefill-stages={stages}"],
        env=environment,
        capture_output=True,
        text=True,
    )
    assert done.returncode == 0, done.stderr
    print(done.stdout)
    rows = [line[18:].split() for line in done.stdout.splitlines()[1:]]
    assert [row[2] for row in rows] == ["prefill", "decode", "decode", "prefill", "decode"]
    assert [int(row[1]) > 0 for row in rows] == [False, True, True, False, False]
    (log,) = tmp_path.glob("kvstore-disaggregated-*/decode engine.log")
    assert "computed again" not in log.read_text()
