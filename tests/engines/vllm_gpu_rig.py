"""Extends vllm_rig.py with pages on the fake GPU, and an engine that queues steps on that GPU."""

import time
from collections import deque
from types import SimpleNamespace
from unittest import mock

import vllm_rig as rig  # The rig must be imported before vLLM.

# isort: split
import vllm_on_fake_gpu as gpu
from vllm.distributed import get_tp_group
from vllm.v1.outputs import ModelRunnerOutput
from vllm.v1.request import RequestStatus
from vllm.v1.worker.gpu import kv_connector

from kvstore import GroupCache, _core
from kvstore.integrations.vllm import KvstoreConnector, internals

PATIENCE_S = 60
PROMPT = list(range(10, 267))
UNSHARED = {"max_load_tokens": 0, "max_offload_tokens": 0}


class BusyEngine(rig.Engine):
    """An engine whose ranks call the connector through the code of vLLM's GPU model runner.

    A step's writes stay pending in the fake CUDA stream until the step queue is full. A copy takes
    less time than a step.
    """

    def __init__(self, case, address, **options):
        self.queue, self.runners, self.loads = deque(), [], []
        self.num_queued = self.num_run = self.steps_ended = 0
        # Both dicts map a request to the number of steps completed at that moment.
        self.loaded_at, self.computed_at = {}, {}
        plain = GroupCache.load

        def load(cache, *given, ordered, **named):
            blocks = plain(cache, *given, ordered=ordered, **named)
            self.loads.append((self.num_queued * ordered, cache._under_way[-1].transfer))
            return blocks

        GroupCache.load = load
        super().__init__(case._replace(options=options | {"async_scheduling": True}), address)

    def runner_of(self, rank):
        with (
            mock.patch.object(kv_connector, "get_kv_transfer_group", return_value=rank.connector),
            mock.patch.object(rank.connector, "register_kv_caches"),
        ):
            return kv_connector.ActiveKVConnector(self.config, self.worker_caches, {}, None)

    def step(self):
        self.runners = self.runners or [self.runner_of(rank) for rank in self.ranks]
        for tracked in self.scheduler.connector._scheduler._tracked.values():
            while tracked.lookup.pending and not tracked.lookup.pending.done():
                # Wait here, as a real match takes less than a step and can time out.
                time.sleep(0.001)
        self.queue.append(self.launch(self.scheduler.schedule()))
        if len(self.queue) == self.config.max_concurrent_batches:
            self.end(self.queue.popleft())

    def run_until(self, condition):
        deadline = time.monotonic() + PATIENCE_S
        while not condition():
            assert time.monotonic() < deadline
            self.step()

    def launch(self, step):
        names = list(step.num_scheduled_tokens)
        work = [self.work_of(step, name) for name in names]
        for load in step.kv_connector_metadata.loads:
            self.loaded_at[load.request] = self.steps_ended
        for name in names:
            self.computed_at.setdefault(name, self.steps_ended)
        for rank, runner in zip(self.ranks, self.runners, strict=True):
            get_tp_group().rank_in_group = rank.number
            runner.handle_preemptions(step)
            runner.pre_forward(step)
            for each in work:
                self.compute(rank, step, *each)
        launched = SimpleNamespace(step=step, outputs=[], forward=self.queue_writes(work, 0))
        launched.takers = [runner.transfer_results_taker() for runner in self.runners]
        for runner in self.runners:
            told = runner.post_forward(step.finished_req_ids, defer_finalize=True)
            sampled = [[7] * (end >= request.num_prompt_tokens) for request, _, end, _ in work]
            launched.outputs.append(
                ModelRunnerOutput(
                    req_ids=names, sampled_token_ids=sampled, kv_connector_output=told
                )
            )
        launched.drafter = self.queue_writes(work, -1)
        for runner in self.runners:
            runner.finalize_step()
        return launched

    def queue_writes(self, work, layer):
        """Queues one write to each page that the step computes, in place of all its real writes."""
        pages = list(self.ranks[0].connector._worker.pages.values())[layer]
        for _, first, end, (table,) in work:
            for page in table[first // self.unit : -(-end // self.unit)]:
                gpu.queue_write(pages[page, 0, 0])
                self.num_queued += 1
        return self.num_queued

    def end(self, launched):
        for behind, transfer in self.loads:
            if behind <= self.num_run:
                transfer.wait(PATIENCE_S)
        for take, output in zip(launched.takers, launched.outputs, strict=True):
            if take is not None:
                # Taking the output polls for transfers first.
                take(output)
        # As in vLLM's runner, an output waits for the drafter only if the connector requires that.
        waits = self.runners[0].requires_step_completion
        last = launched.drafter if waits else launched.forward
        gpu.finish(last - self.num_run)
        self.num_run, self.steps_ended = last, self.steps_ended + 1
        self.scheduler.update_from_output(launched.step, self.outputs.aggregate(launched.outputs))


def with_a_stored_prompt(case, address, **options):
    engine = BusyEngine(case, address, **options)
    engine.add(PROMPT, tokens=1)
    engine.settle()
    engine.forget()
    return engine


# ---- functions that the tests call ---------------------------------------------------------------


def round_trip(case, address):
    """Saves a prompt and loads it again. The engine verifies each loaded page."""
    engine = rig.Engine(case, address)
    pinned, prompt = _core.pin_totals()[1], list(range(10, 11 + 2 * engine.unit))
    gpu.observed()
    engine.ask(prompt)
    engine.forget()
    blocks = engine.ask(prompt) / engine.unit
    layer = list(engine.ranks[0].pages)[-1]
    found = {"backend": internals.attention_backend(engine.config, layer), "tokens": engine.unit}
    found["access"] = engine.config.kv_transfer_config.kv_cache_access().name
    found["cache bytes"] = internals.cache_bytes(engine.config, engine.caches)
    return gpu.observed() | found | {"blocks": blocks, "pinned": pinned}


def steps_of_a_hit(case, address, polls, passes):
    """Returns how many steps pass between vLLM accepting a match and scheduling the first token.

    Five other prefills run meanwhile, and save blocks in every step.
    """
    if not polls:
        KvstoreConnector.supports_transfer_polling = False
    if not passes:
        internals.promised_depth = lambda _: 0
    engine = with_a_stored_prompt(case, address, long_prefill_token_threshold=64, max_num_seqs=8)
    others = [engine.add([number] * 1024) for number in range(5)]
    engine.run_until(lambda: others[-1].num_computed_tokens >= 192)
    hit = engine.add(PROMPT).request_id
    engine.run_until(lambda: hit in engine.computed_at)
    assert (engine.started_at, gpu.observed()["faults"]) == (256, "")
    return engine.computed_at[hit] - engine.loaded_at[hit]


def loads_beside_a_full_batch(case, address):
    engine = with_a_stored_prompt(case, address, max_num_seqs=1, max_num_inflight_kv_loads=1)
    running = engine.add([1] * 10)
    engine.run_until(lambda: running.num_output_tokens)
    engine.add([2] * 10)  # This request is too short to hit, and must not delay the next one.
    hit = engine.add(PROMPT).request_id
    engine.run_until(lambda: hit in engine.loaded_at)
    return not running.is_finished()


def faults_with_a_late_drafter(case, address, release, waits_for_drafter):
    """A hit gets the pages of a request that is aborted while its step is queued."""
    as_release = mock.patch.object(internals, "version", mock.Mock(return_value=release))
    internals.promised_depth = as_release(internals.promised_depth)
    engine = with_a_stored_prompt(case, address)
    engine.runners[0].requires_step_completion &= waits_for_drafter
    decoding = engine.add([1] * 10, **UNSHARED)
    engine.run_until(lambda: decoding.num_output_tokens > 2)
    aborted = engine.add([2] * 384, **UNSHARED)
    engine.run_until(lambda: aborted.num_computed_tokens)
    pool = engine.scheduler.kv_cache_manager.block_pool
    pool.get_new_blocks(pool.get_num_free_blocks())
    engine.scheduler.finish_requests(aborted.request_id, RequestStatus.FINISHED_ABORTED)
    hit = engine.add(PROMPT).request_id
    engine.run_until(lambda: hit in engine.loaded_at)
    if faults := gpu.observed()["faults"]:
        return faults
    engine.run_until(lambda: hit in engine.computed_at)
    assert engine.started_at == 256
    return gpu.observed()["faults"]


if __name__ == "__main__":
    gpu.move_pages()
    kv_connector.is_forward_context_available = kv_connector.get_forward_context = lambda: True
    # A long window keeps a slow test machine from ending the polling early.
    kv_connector._POLL_ACTIVE_WINDOW_S = PATIENCE_S
    rig.main(globals())
