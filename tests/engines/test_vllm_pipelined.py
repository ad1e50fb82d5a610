"""Tests that real engines with different pipeline splits hand over prompts and share chat turns."""

from contextlib import ExitStack

import pytest
from nodes import MasterProcess, NodeProcess, until
from vllm_engine import MIB, NEEDS_VLLM, Engine, assert_same, prompts
from vllm_servers import Server, complete, conducted, metric

from kvstore.conductor.usage import REMOTE_CACHED

pytestmark = [*NEEDS_VLLM, pytest.mark.long]
BOTH = {"pipeline_splits": [1, 2]}


def cached(answer):
    return answer["usage"]["prompt_tokens_details"]["cached_tokens"]


def computed(server):
    return metric(server.url, r'vllm:prompt_tokens_by_source_total(?=[^ ]*source="local_compute")')


@pytest.mark.parametrize("model", ["llama", "gemma3"])
def test_two_stages_and_one_hand_over_in_both_directions(tmp_path, model):
    with ExitStack() as stack:
        master, servers = MasterProcess(tmp_path), []
        stack.callback(master.kill)
        for stages in (2, 1):
            node = stack.enter_context(NodeProcess(tmp_path, dram=256 * MIB, master=master.address))
            options = {"pipeline_parallel_size": stages, "max_num_batched_tokens": 128}
            extra = BOTH | {"node": node.address, "handover_s": 60}
            servers.append(Server(tmp_path, model, master.address, extra, **options))
            stack.callback(servers[-1].kill)
        for server in servers:
            server.wait()
            complete(server.url, [9] * 40)  # The master learns a namespace with its first block.
        for seed, (prefill, decode) in enumerate((servers, servers[::-1])):
            flags = [f"--prefill={prefill.url}", f"--decode={decode.url}"]
            with conducted(tmp_path, *flags, f"--master={master.addresses[1]}") as (url, _):
                check_handovers(url, prefill, decode, servers[1], seed)
            assert "hands no KV over" not in (tmp_path / f"conductor{seed}.log").read_text()


def check_handovers(url, prefill, decode, single, seed):
    *asked, reply = prompts(300, 320, 417, 330, 310, seed=seed)
    before = computed(decode)
    answers = [complete(url, prompt, 70) for prompt in asked]
    assert {(each["prefill"], each["decode"]) for each in answers} == {(prefill.url, decode.url)}
    until(lambda: metric(decode.url, "vllm:kvstore_handovers_total") == len(asked))
    assert computed(decode) - before <= sum((len(each) - 1) % 32 + 1 for each in asked)

    # The prefill engine has the first turn's prompt, and loads its answer from the other split.
    asked.append(asked[0] + answers[0]["tokens"] + reply)
    answers.append(complete(url, asked[-1], 70))
    assert (answers[-1]["prefill"], cached(answers[-1])) == (prefill.url, 352)
    until(lambda: metric(decode.url, "vllm:kvstore_handovers_total") == len(asked))
    # The conductor matches blocks of both splits, so a short turn skips the prefill engine.
    asked.append(asked[-1] + answers[-1]["tokens"] + reply[:200])
    answers.append(complete(url, asked[-1], 70))
    assert (answers[-1]["prefill"], cached(answers[-1])) == (decode.url, 736)

    for name in ("handovers_missed", "blocks_lost", "saves_failed"):
        assert [metric(e.url, f"vllm:kvstore_{name}_total") for e in (prefill, decode)] == [0, 0]
    alone = [complete(single.url, p, 70, cache_salt=f"{seed} {i}") for i, p in enumerate(asked)]
    assert not any(map(cached, alone))
    assert [each["tokens"] for each in answers] == [each["tokens"] for each in alone]


@pytest.mark.parametrize("model", ["llama", "gemma3"])
@pytest.mark.parametrize(("writer", "reader"), [(2, 1), (1, 2)])
def test_another_tenants_or_weights_namespace_is_a_miss(tmp_path, node, model, writer, reader):
    """Two incompatible engines hand over the same prompt, and then a compatible one does."""
    (prompt,) = prompts(300)
    own = BOTH | {"tenant": "alice", "weights": "first", "handover_s": 3600}

    def start(stages, role="kv_both", **other):
        options = {"model": model, "extra": own | other, "pipeline_parallel_size": stages}
        return Engine(tmp_path, node.address, role=role, **options)

    with start(reader, role="kv_consumer") as engine:
        for other in ({"tenant": "bob"}, {"weights": "second"}, {}):
            with start(writer, **other) as prefill:
                params = prefill.hand_over(prompt, {"do_remote_decode": True})
                prefill.settle()
            assert params["kvstore_tokens"] == 288
            # vLLM would report the prefill engine's cached count instead of its own.
            del params[REMOTE_CACHED]
            answer = engine.generate([prompt], params=params, reset=True)
            assert answer["cached"] == [0 if other else 288]
        assert "the engines have different namespaces" in engine.log()


TWO, RANKS = {"pipeline_parallel_size": 2}, {"tensor_parallel_size": 2}
UNEVEN = TWO | {"environment": {"VLLM_PP_LAYER_PARTITION": "1,5"}}
IN_STEP = {"extra": BOTH | {"load": "sync", "layerwise": True}}


@pytest.mark.parametrize(
    ("model", "first", "second", "splits", "hits"),
    [
        pytest.param("deepseek3", TWO, {}, [1, 2], (288, 352), id="latent"),
        pytest.param("gemma3", UNEVEN, RANKS, [1, [1, 5]], (288, 352), id="uneven, ranks"),
        pytest.param("llama", TWO | RANKS, IN_STEP, [1, 2], (288, 352), id="heads, in step"),
    ],
)
def test_turns_that_alternate_between_splits_have_the_logits_of_a_cold_run(
    tmp_path, node, model, first, second, splits, hits
):
    (chat,) = prompts(420)
    with ExitStack() as stack:
        usual = {"model": model, "extra": {"pipeline_splits": splits}}
        engines = [
            stack.enter_context(Engine(tmp_path, node.address, **usual | options))
            for options in (first, second)
        ]
        for engine, length, hit in zip(
            [*engines, engines[0]], (300, 360, 420), (0, *hits), strict=True
        ):
            cold = engine.generate([chat[:length]], logits=True, salt=str(length))
            warm = engine.generate([chat[:length]], logits=True, reset=True)
            engine.settle()
            assert (cold["cached"], warm["cached"]) == ([0], [hit])
            assert_same(warm, cold)
