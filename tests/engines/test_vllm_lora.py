"""Tests that a LoRA adapter is identified by the weights the workers loaded, not by its path."""

import shutil
from functools import partial

import pytest
from nodes import NodeProcess, until
from vllm_engine import (
    MIB,
    NEEDS_VLLM,
    RELEASE,
    Engine,
    assert_same,
    connector,
    logits_differ_by,
    prompts,
    usage,
)

pytestmark = NEEDS_VLLM
# The small batch size makes a prefill take several steps.
LORA = {"enable_lora": True, "max_num_batched_tokens": 64}
OLD, NEW = 1, 2  # These seeds produce two versions of the adapter.
SHORT, OTHER = prompts(200, 200)
LONG = SHORT + prompts(100, seed=1)[0]


class Served:
    """An engine, and an adapter that is called `sql` in a folder of its own."""

    def __init__(self, engine, folder, **names):
        self.engine = engine
        self.adapter = {"lora_name": "sql", "lora_int_id": 1, "lora_path": str(folder), **names}

    def train(self, seed, **changes):
        self.engine.train(folder=self.adapter["lora_path"], seed=seed, **changes)

    def ask(self, prompt, *, reset=True, load_inplace=False, **more):
        adapter = self.adapter | {"load_inplace": load_inplace}
        answer = self.engine.generate([prompt], adapter=adapter, reset=reset, logits=16, **more)
        self.engine.settle()
        return answer

    def check(self, prompt, seed, cached, **more):
        """Asserts that `cached` tokens hit, and that the answer matches the adapter trained
        with `seed`.
        """
        answer = self.ask(prompt, **more)
        assert answer["cached"] == [cached]
        assert_same(answer, self.wanted[seed, tuple(prompt)], 1e-3)


@pytest.fixture(scope="module", autouse=True)
def _without_a_store(tmp_path_factory):
    folder, Served.wanted = tmp_path_factory.mktemp("lora"), {}
    with Engine(folder, **LORA) as engine:
        for seed in (OLD, NEW):
            served = Served(engine, folder / str(seed), lora_int_id=seed)
            served.train(seed)
            for prompt in (SHORT, LONG, OTHER):
                Served.wanted[seed, tuple(prompt)] = served.ask(prompt)
    assert logits_differ_by(*(Served.wanted[seed, tuple(SHORT)] for seed in (OLD, NEW))) > 0.5


@pytest.fixture(scope="module")
def engine_and_node(tmp_path_factory):
    folder = tmp_path_factory.mktemp("lora")
    with (
        NodeProcess(folder, dram=64 * MIB) as node,
        Engine(folder, node.address, disable_log_stats=False, **LORA) as engine,
    ):
        yield engine, node


@pytest.fixture
def sql(engine_and_node, tmp_path):
    """Returns the OLD adapter, written to disk but unknown to both the engine and the store."""
    engine, node = engine_and_node
    engine.remove_adapters()
    node.restart()
    until(lambda: engine.generate([SHORT], tokens=1, reset=True)["cached"] == [192], 60)
    served = Served(engine, tmp_path / "sql")
    served.train(OLD)
    return served


def test_equal_adapters_share_under_any_name_and_path(sql, tmp_path):
    sql.check(SHORT, OLD, 0)
    copy = shutil.copytree(sql.adapter["lora_path"], tmp_path / "copy")
    Served(sql.engine, copy, lora_name="other", lora_int_id=2).check(SHORT, OLD, 192)
    stronger = Served(sql.engine, tmp_path / "stronger", lora_int_id=3)
    stronger.train(OLD, lora_alpha=2)
    assert stronger.ask(SHORT)["cached"] == [0]


def test_files_that_are_rewritten_count_only_once_vllm_has_dropped_the_adapter(sql, tmp_path):
    sql.check(SHORT, OLD, 0)
    sql.train(NEW)
    sql.check(LONG, OLD, 192)
    other = Served(sql.engine, tmp_path / "other", lora_name="other", lora_int_id=2)
    other.train(3)
    other.ask(SHORT)  # This evicts `sql`, because vLLM has room for only one adapter.
    sql.check(LONG, NEW, 0)
    sql.check(LONG, NEW, 288)
    sql.train(OLD)
    sql.engine.remove_adapters()
    sql.check(LONG, OLD, 288)


def test_a_folder_whose_timestamps_are_trusted_may_be_rewritten_too(sql, request):
    trust_after = partial(sql.engine.check, function="trust_timestamps_after")
    request.addfinalizer(partial(trust_after, nanoseconds=trust_after(nanoseconds=0)))
    for seed, cached in ((OLD, 0), (None, 192), (NEW, 0)):
        if seed:
            sql.train(seed)
        sql.engine.remove_adapters()
        loads = sql.engine.check(function="adapter_loads")
        sql.check(SHORT, seed or OLD, cached)
        assert sql.engine.check(function="adapter_loads") - loads == (2 if seed else 1)


def test_a_request_with_load_inplace_gets_and_saves_the_new_adapters_kv(sql):
    sql.check(SHORT, OLD, 0)
    sql.train(NEW)
    sql.check(SHORT, NEW, 0, load_inplace=True)
    sql.check(SHORT, NEW, 192, load_inplace=True)
    sql.check(SHORT, NEW, 192)


def check_a_reload_during_a_request(sql):
    """The request starts with the old weights, runs one step with the new, and ends with
    the old.
    """
    sql.engine.reload_adapter_at(adapter=sql.adapter, seeds={128: NEW, 192: OLD})
    assert logits_differ_by(sql.ask(LONG), sql.wanted[OLD, tuple(LONG)]) > 0.01
    sql.check(LONG, OLD, 128)
    sql.train(NEW)
    sql.check(LONG, NEW, 0, load_inplace=True)


def test_nothing_is_saved_from_a_reload_during_a_request_on(sql):
    check_a_reload_during_a_request(sql)


def test_a_request_that_waits_during_a_reload_gets_none_of_the_old_kv(sql):
    sql.check(SHORT, OLD, 0)
    sql.engine.reload_adapter_while_waiting(adapter=sql.adapter, seed=NEW)
    assert_same(sql.ask(SHORT), sql.wanted[NEW, tuple(SHORT)], 1e-3)
    assert "its LoRA adapter has changed since it arrived" in sql.engine.log()
    sql.check(SHORT, NEW, 192, reset=False)


def test_what_a_cpu_computes_for_the_base_model_beside_an_adapter_is_not_saved(sql):
    """vLLM's CPU kernels mistake index -1, which means no adapter, for the last adapter slot."""
    engine, head = sql.engine, OTHER[:20]
    mixed = engine.generate([SHORT[:8], head], tokens=50, adapter=[sql.adapter, None])
    turn = head + mixed["tokens"][1] + OTHER[20:]
    wanted = engine.generate([turn], logits=16, salt="alone")
    # This request hits the corrupted KV in vLLM's own cache.
    spoiled = engine.generate([turn], logits=16)
    # vLLM 0.33 and later do not have the bug.
    assert logits_differ_by(spoiled, wanted) > 0.01 or RELEASE >= 33
    after_reset = engine.generate([turn], logits=16, reset=True)
    assert after_reset["cached"] == [0]
    assert_same(after_reset, wanted, 1e-3)


def test_nobody_waits_for_a_handover_of_other_bytes(sql):
    def missed(params):
        sql.engine.llm(call="reset_prefix_cache")
        before = sql.engine.metrics()["handovers_missed"]
        sql.engine.hand_over(SHORT, params, adapter=sql.adapter)
        return sql.engine.metrics()["handovers_missed"] - before

    params = sql.engine.hand_over(SHORT, {"do_remote_decode": True}, adapter=sql.adapter)
    assert (params["kvstore_tokens"], missed(params)) == (192, 0)
    sql.train(NEW)
    sql.engine.remove_adapters()
    assert missed(params) == 1
    assert "different bytes for the LoRA adapter" in sql.engine.log()


def test_a_prefix_from_another_connector_is_not_saved_for_an_adapter(tmp_path, node):
    """Most connectors identify an adapter only by name. A second kvstore acts as one here."""
    with NodeProcess(tmp_path, dram=64 * MIB) as other:
        both = connector(connectors=[connector(other.address), connector(node.address)])
        both["kv_connector"] = "MultiConnector"
        with Engine(tmp_path, kv_transfer_config=both, **LORA) as engine:
            sql = Served(engine, tmp_path / "sql")
            sql.train(OLD)
            sql.check(SHORT, OLD, 0)
            assert usage(node).commits == 6
            sql.check(LONG, OLD, 192)
        assert (usage(other).commits, usage(node).commits) == (9, 6)


def test_what_is_computed_on_a_hit_in_vllms_own_cache_from_before_is_not_saved(sql):
    sql.check(SHORT, OLD, 0)
    sql.train(NEW)
    mixed = sql.ask(LONG, reset=False, load_inplace=True)
    assert mixed["cached"] == [192]
    # vLLM gives this stale answer without a store too.
    assert logits_differ_by(mixed, sql.wanted[NEW, tuple(LONG)]) > 0.01
    assert "vLLM's own prefix cache may answer with its old KV" in sql.engine.log()
    # This prompt misses vLLM's own cache, so its KV is fresh and is saved.
    sql.check(OTHER, NEW, 0, reset=False)
    sql.check(OTHER, NEW, 192)

    # The previous check reset vLLM's cache, so hits in that cache are valid again.
    sql.check(SHORT, NEW, 0, reset=False)
    sql.check(LONG, NEW, 192, reset=False)
    sql.check(LONG, NEW, 288)


def test_a_request_that_does_not_wait_for_the_digest_saves_nothing(sql, engine_and_node):
    """vLLM schedules a request with `prompt_logprobs` without waiting for the connector."""
    before = usage(engine_and_node[1]).commits
    sql.ask(SHORT, prompt_logprobs=True)
    assert usage(engine_and_node[1]).commits == before
    sql.check(SHORT, OLD, 0)


@pytest.mark.parametrize(
    "mode",
    [
        pytest.param({"prepare": "allow_async_scheduling", "async_scheduling": True}, id="async"),
        pytest.param({"v2": True}, id="v2"),
        pytest.param({"extra": {"layerwise": True, "load": "sync"}}, id="layer-wise"),
    ],
)
def test_a_reload_during_a_request_and_a_restart(tmp_path, node, mode):
    with Engine(tmp_path, node.address, **LORA, **mode) as engine:
        sql = Served(engine, tmp_path / "sql")
        sql.train(OLD)
        sql.check(OTHER, OLD, 0)
        check_a_reload_during_a_request(sql)
    with Engine(tmp_path, node.address, **LORA, **mode) as engine:
        sql = Served(engine, tmp_path / "sql")
        sql.check(OTHER, NEW, 0)
        sql.check(SHORT, NEW, 192)


@pytest.mark.parametrize("parallel", ["tensor_parallel_size", "pipeline_parallel_size"])
def test_no_worker_saves_if_one_has_read_other_bytes(tmp_path, node, parallel):
    """Simulates two hosts, of which only the first has the new adapter files."""
    with Engine(tmp_path, node.address, **LORA, **{parallel: 2}) as engine:
        sql, new = Served(engine, tmp_path / "sql"), Served(engine, tmp_path / "new")
        sql.train(OLD)
        new.train(NEW)
        engine.add_adapter(adapter=sql.adapter)
        sql.check(OTHER, OLD, 0)
        sql.check(OTHER, OLD, 192)
        before = usage(node).commits
        engine.reload_adapter_at(
            adapter=sql.adapter, seeds={128: OLD}, on_first_worker=new.adapter["lora_path"]
        )
        sql.ask(LONG)
        assert usage(node).commits - before == 2 * 128 // 32
