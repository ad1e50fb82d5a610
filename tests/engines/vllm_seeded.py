"""Sends random traffic through vLLM's real scheduler, with and without the connector.

    python vllm_seeded.py        (it takes the same input as vllm_rig.py)

A seed determines the requests, the weight updates, and how late each lookup, load and save ends or
whether it fails. The store is real, but its calls take effect at the step that the seed chooses,
and the scheduler's clock counts steps. So a seed repeats exactly. These outcomes are checked:

1. Each page that a request uses holds what the request would have computed. Only vLLM's own cache
   may break that rule, between a weight update and the next reset.
2. No request is overtaken, except while its own first lookup or its handover lasts.
3. Nothing beyond a request's `max_offload_tokens` reaches the store.
4. Every request ends, and leaves nothing behind.

The same traffic without the connector shows that vLLM alone keeps these rules.
"""

import contextlib
import gc
import itertools
import random
import sys
import time
import weakref
import zlib
from collections import Counter
from functools import partial
from types import SimpleNamespace
from unittest import mock

import vllm_rig as rig

# isort: split
import numpy as np
from vllm import SamplingParams, envs
from vllm.v1.core.sched.interface import PauseState
from vllm.v1.engine.core import EngineCore
from vllm.v1.kv_cache_interface import MambaSpec
from vllm.v1.outputs import ModelRunnerOutput
from vllm.v1.request import Request, RequestStatus
from vllm_shapes import CASES, FULL, QWEN3, QWEN35, WINDOW, Case, attention

import kvstore
from kvstore.integrations.vllm import internals
from kvstore.integrations.vllm.scheduler.lookups import Lookups
from kvstore.paged.group_match import GroupMatcher
from kvstore.paged.groups import GroupKeys

rig.RANKS = 2
STEPS, STEP_S, LATE_STEPS, HANDOVER_STEPS, ANSWER_MAX = 300, 0.125, 4, 6, 60
SMALL = {"num_hidden_layers": 2, **attention(256, 4, 2, 64)}
LINEAR = {"linear_num_key_heads": 2, "linear_num_value_heads": 2}
LINEAR |= {"linear_key_head_dim": 64, "linear_value_head_dim": 64}
WINDOWS = {"layer_types": [WINDOW, FULL], "sliding_window": 48, "num_local_experts": 8}
USUAL = {"max_model_len": 640, "max_num_batched_tokens": 256, "max_num_seqs": 8}
CASES |= {
    "full": Case(QWEN3 | SMALL, "full", USUAL | {"num_gpu_blocks_override": 44}),
    "window": Case(
        CASES["gpt-oss"].shape | SMALL | WINDOWS,
        "full window",
        USUAL | {"num_gpu_blocks_override": 72},
    ),
    "state": Case(
        QWEN35 | SMALL | LINEAR | {"layer_types": ["linear_attention", FULL]},
        "full state",
        USUAL | {"num_gpu_blocks_override": 20, "prefix_match_unit": 16},
    ),
}


# ---- a store that answers late, or fails ---------------------------------------------------------


class LateMatch:
    """A lookup whose result appears only at a later step."""

    def __init__(self, trial, pending):
        self._trial, self._match = trial, pending.wait()
        self._due, self._fails = trial.due(), trial.happens(0.05)

    def done(self):
        return self._trial.now >= self._due

    def wait(self):
        if self._fails:
            raise kvstore.NodeUnavailable("a lookup has failed")
        return self._match


class LateCache:
    """A worker's `GroupCache` that moves pages at a later step, or else when they are fenced."""

    def __init__(self, trial, cache, store):
        self._trial, self._cache, self._store, self.waiting = trial, cache, store, []

    def _later(self, spans, call):
        pages = {page for span in spans for page in span.pages}
        self.waiting.append((self._trial.due(), pages, call))
        return len(pages)

    def _run(self, chosen):
        for each in [each for each in self.waiting if chosen(*each[:2])]:
            self.waiting.remove(each)
            each[2]()
            self._cache.fence()

    def save(self, keys, spans, **named):
        return self._later(spans, partial(self._cache.save, keys, spans, **named))

    def load(self, keys, spans, **named):
        def load():
            if spans and self._trial.happens(0.08):
                self._lose_a_block(keys, self._trial.faults.choice(spans))
            self._cache.load(keys, spans, **named)

        return self._later(spans, load)

    def _lose_a_block(self, keys, span):
        size, block = span.writers[0], self._trial.faults.randrange(span.first, span.end)
        (shard,) = GroupKeys(self._store.spec).of(keys.array, span.group, [size - 1], size)
        self._trial.counts["failed loads"] += self._store.remove(shard[block : block + 1])

    def fence(self, pages):
        self._run(lambda _, used: pages is None or not used.isdisjoint(pages))

    def drain(self):
        self._run(lambda due, _: due <= self._trial.now)
        return self._cache.drain()

    def wait_for_load(self, _):
        pass


# ---- an engine that checks each step -------------------------------------------------------------


class Trial(rig.Engine):
    """An engine whose pages are stamped with the version of its weights too."""

    def __init__(self, case, address, seed, in_process=False):
        envs.VLLM_ENABLE_V1_MULTIPROCESSING = not in_process  # The connector batches by this.
        self.faults, self.faulty, self.now = random.Random(f"faults {seed}"), True, 0
        self.counts, self.alive, self.announced = Counter(), weakref.WeakSet(), []
        self.version, self.cache_is_stale, self.spoilt = 0, False, set()
        # Until these steps, a request may wait for its first lookup and for its handover.
        self.excused_until, self.first_tokens = {}, {}
        self.extra = {
            "run": f"seed {seed} {random.random()}",
            "handover_s": HANDOVER_STEPS * STEP_S,
        }
        start = GroupMatcher.start
        GroupMatcher.start = lambda *given, **named: LateMatch(self, start(*given, **named))
        super().__init__(case, address)
        self.core = mock.Mock(vllm_config=self.config, scheduler=self.scheduler)
        self.workers = [rank.connector._worker for rank in self.ranks if rank.connector]
        for worker in self.workers:
            assert {group.kind for group in worker._store.spec.groups} == set(case.groups.split())
            worker._cache = LateCache(self, worker._cache, worker._store)
        # A wait within a step ends after a few looks at the clock.
        clock = SimpleNamespace(monotonic=lambda: self.now * STEP_S, sleep=lambda _: None)
        clock.perf_counter = partial(next, itertools.count(1.0, 0.003))
        for name, module in list(sys.modules.items()):
            if name.startswith("kvstore.integrations.vllm.scheduler"):
                module.time = clock
        self.load_weights(0)
        self.reset()

    def happens(self, chance):
        return self.faulty and self.faults.random() < chance

    def due(self):
        return self.now + (self.faults.randint(1, LATE_STEPS) if self.happens(0.6) else 0)

    # ---- what a user does

    def send(self, prompt, tokens, params=None, priority=0, **how):
        self.count += 1
        how = SamplingParams(max_tokens=tokens, extra_args={"kv_transfer_params": params}, **how)
        name = str(self.count)
        request = Request(name, prompt, how, None, priority=priority, block_hasher=self.hasher)
        chain = itertools.accumulate([*prompt, *[7] * tokens], lambda *two: hash(two), initial=0)
        self.prefixes[request.request_id] = np.array(list(chain), np.int64).view(np.uint64)
        # The last lookup of a handover may begin after the deadline, when another one has ended.
        steps = HANDOVER_STEPS + 2 * LATE_STEPS + 2 if "kvstore_tokens" in (params or ()) else 0
        self.excused_until[request.request_id] = self.now + LATE_STEPS + steps
        self.alive.add(request)
        self.scheduler.add_request(request)
        return request.request_id

    def load_weights(self, version):
        self.version, self.cache_is_stale = version, True
        EngineCore.collective_rpc(self.core, "reload_weights")
        EngineCore.set_weight_version(self.core, str(version))
        for name, step in self.excused_until.items():  # A first lookup starts again.
            self.excused_until[name] = step + (LATE_STEPS if step >= self.now else 0)

    def reset(self):
        """Preempts all requests and empties vLLM's cache, which fails while a load holds pages."""
        with contextlib.suppress(RuntimeError):
            self.cache_is_stale &= not self.scheduler.reset_prefix_cache(True)

    def settle(self):
        for _ in range(20_000):
            if not self.scheduler.has_requests():
                return
            self.step()
        raise AssertionError("the requests never end")

    # ---- the checks of a step

    def step(self):
        queue = list(self.scheduler.waiting)
        step = self.scheduler.schedule()
        self.check_order(queue)
        self.counts["preemptions"] += len(step.preempted_req_ids or ())
        for new in step.scheduled_new_reqs:
            self.spoilt.discard(new.req_id)
            self.first_tokens[new.req_id] = new.num_computed_tokens
        if self.ranks[0].connector:
            plan = step.kv_connector_metadata
            self.counts["loads"] += len(plan.loads)
            self.counts["saves"] += len(plan.saves) + len(plan.early_saves)
            self.counts["early saves"] += len(plan.early_saves)
            results = self.execute(step)
        else:
            results = self.execute_alone(step)
        for outputs in results.values():
            self.announced += filter(None, (each.kv_transfer_params for each in outputs.outputs))
        self.now += 1

    def execute_alone(self, step):
        names = list(step.num_scheduled_tokens)
        work = [self.work_of(step, name) for name in names]
        for rank in self.ranks:
            self.prepare_pages(rank, step)
            for each in work:
                self.compute(rank, step, *each)
        sampled = [[7] * (end >= request.num_tokens) for request, _, end, _ in work]
        output = ModelRunnerOutput(req_ids=names, sampled_token_ids=sampled)
        return self.scheduler.update_from_output(step, output)

    def check_order(self, queue):
        left = set(queue) - set(self.scheduler.waiting)
        last = max((number for number, request in enumerate(queue) if request in left), default=0)
        for request in set(queue[:last]) - left:
            until = self.excused_until[request.request_id] if self.ranks[0].connector else -1
            assert self.now < until, (
                f"request {request.request_id} is overtaken at step {self.now}, "
                f"though its own wait has ended by step {until}"
            )

    def layers(self, rank, request, tables, version):
        for table, group in enumerate(self.worker_caches.kv_cache_groups):
            size = self.scheduler.kv_cache_manager.coordinator.group_block_sizes[table]
            for layer, spec in group.kv_cache_specs.items():
                salt = zlib.crc32(f"{layer} {rank.number} {version}".encode())
                prefixes = self.prefixes[request.request_id]
                pages = rig.Pages(rank.pages[layer], tables[table], size, prefixes, salt)
                yield table, group, isinstance(spec, MambaSpec), pages

    def compute(self, rank, step, request, first, end, tables):
        name = request.request_id
        for _, group, is_state, pages in self.layers(rank, request, tables, self.version):
            read = rig.first_read(group, request, first)
            if first and not (
                pages.has_state(first) if is_state else pages.has_tokens(read, first)
            ):
                assert self.cache_is_stale, f"request {name} reads a wrong page at step {self.now}"
                self.spoilt.add(name)
        # What is computed from wrong KV is wrong under any weights.
        version = "spoilt" if name in self.spoilt else self.version
        for table, _, is_state, pages in self.layers(rank, request, tables, version):
            if not is_state:
                pages.write_tokens(first, end)
                continue
            pages.write_state(tables[table][(end - 1) // pages.size], end)
            if found := (step.mamba_prefill_checkpoints or {}).get(table, {}).get(name):
                pages.write_state(found[1], first + found[0])

    def check_nothing_is_held(self):
        pool = self.scheduler.kv_cache_manager.block_pool
        assert pool.get_num_free_blocks() == pool.num_gpu_blocks - 1
        deadline = time.monotonic() + 10
        for worker in self.workers:
            assert not worker._cache.waiting
            # The node counts all ranks, and another rank's last release may still be in flight.
            while (usage := worker._store.usage()).leased_blocks or usage.granted_blocks:
                assert time.monotonic() < deadline, f"the node still holds blocks: {usage}"
                time.sleep(0.002)
        self.scheduler.structured_output_manager.reset_mock()  # It has recorded its calls.
        gc.collect()
        holders = [repr(gc.get_referrers(request))[:300] for request in self.alive]
        assert not holders, f"requests are still remembered by {holders}"


# ---- the traffic ---------------------------------------------------------------------------------


class Traffic:
    """Draws what users do. It never looks at the engine's state, except to abort a request."""

    def __init__(self, engine, seed):
        self.engine, self.chance = engine, random.Random(f"traffic {seed}")
        self.prompts = {0: []}  # These prompts were sent under each version of the weights.
        self.recent, self.limited, self.names = [], [], []

    def tokens(self, least, most):
        return self.chance.choices(range(10, 2000), k=self.chance.randint(least, most))

    def prompt(self):
        kind = self.chance.choices(("short", "long", "same", "fork", "turn"), (4, 1, 2, 2, 2))[0]
        if kind == "long":
            return self.tokens(480, 570)
        if kind == "short" or not self.recent:
            return self.tokens(1, 180)
        old = self.chance.choice(self.recent[-12:])
        if kind == "fork":
            old = old[: self.chance.randint(1, len(old))] + self.tokens(1, 100)
        elif kind == "turn":
            old = old + [7] * self.chance.randint(1, ANSWER_MAX) + self.tokens(1, 50)
        return old[:570]

    def request(self, kind=None, prompt=None):
        engine, chance = self.engine, self.chance
        kinds = ("plain", "score", "load limit", "save limit", "prefill", "decode")
        kind = kind or chance.choices(kinds, (8, 4, 1, 1, 1, 1))[0]
        prompt, answer, params, how = prompt or self.prompt(), chance.randint(1, ANSWER_MAX), {}, {}
        limit = chance.randint(0, len(prompt))
        if kind == "score":
            how = {"prompt_logprobs": 0, "prompt_logprob_start": len(prompt) - 1}
            how["skip_reading_prefix_cache"] = False
        elif kind == "load limit":
            params = {"max_load_tokens": limit}
        elif kind == "save limit":  # No other request shares this prompt, which is a secret.
            prompt = [2000 + len(self.limited), *prompt[1:]]
            params = {"max_offload_tokens": max(limit, len(prompt) - chance.randint(1, 40))}
            self.limited.append((engine.version, prompt, params["max_offload_tokens"]))
        elif kind == "prefill":
            params, answer = {"do_remote_decode": True}, 1
        elif kind == "decode" and engine.announced:  # Mostly, the announced blocks never come.
            params = engine.announced[-1] | {"kvstore_tokens": len(prompt)}
        if kind != "save limit":
            self.recent.append(prompt)
            self.prompts[engine.version].append(prompt)
        self.names.append(engine.send(prompt, answer, params, **how))

    def step(self, busy):
        engine, chance = self.engine, self.chance
        if chance.random() < (0.35 if busy else 0.08):
            self.request()
        if chance.random() < 0.04 and self.names:
            aborted = chance.choice(self.names[-8:])
            engine.scheduler.finish_requests(aborted, RequestStatus.FINISHED_ABORTED)
        if chance.random() < 0.015:
            engine.load_weights(engine.version + 1)
            self.prompts[engine.version] = self.recent[-12:]
            for prompt in chance.sample(self.recent[-6:], min(len(self.recent), 2)):
                self.request("score", prompt)  # A trainer scores its samples after an update.
        if chance.random() < 0.02:
            engine.reset()
        engine.step()

    def ask_the_store(self):
        """Sends every prompt again under its weights, so that all that is stored gets checked."""
        engine = self.engine
        engine.faulty = False

        def hit(prompt):
            engine.reset()
            assert not engine.cache_is_stale
            name = engine.send([*prompt, *[7] * ANSWER_MAX], 1, {"max_offload_tokens": 0})
            engine.settle()
            return engine.first_tokens[name]

        for version, prompts in self.prompts.items():
            engine.load_weights(version)
            for prompt in {tuple(each): each for each in prompts}.values():
                engine.counts["tokens found again"] += hit(prompt)
            for prompt, limit in (each[1:] for each in self.limited if each[0] == version):
                found = hit(prompt)
                assert found <= limit // engine.unit * engine.unit, f"{found} exceed {limit} tokens"


def trial(case, address, seed):
    """Runs one seed, and returns how often things happened. Without an address, vLLM is alone."""
    engine = Trial(case, address, seed)
    traffic = Traffic(engine, seed)
    for step in range(STEPS):
        traffic.step(busy=step % 100 < 50)
    engine.settle()
    if address:
        traffic.ask_the_store()
    engine.check_nothing_is_held()
    return engine.counts | Counter(requests=len(traffic.names), steps=engine.now)


def outdated_answers(case, address):
    """Returns where requests start whose first answers have become untrue, and the loads begun."""
    options = case.options | {"max_num_seqs": 40, "num_gpu_blocks_override": 400}
    engine = Trial(case._replace(options=options | {"max_num_batched_tokens": 4096}), address, 0)
    engine.faulty, found = False, {}
    sys.modules[Lookups.__module__]._STEP_WAIT_S = 3600
    prompts = [[number] * 70 for number in range(10, 50)]

    def starts(names):
        engine.counts.clear()
        engine.settle()
        return [sorted({engine.first_tokens[name] for name in names}), engine.counts["loads"]]

    names = [engine.send(prompt, 20) for prompt in prompts]
    for _ in range(10):
        engine.step()
    engine.reset()
    found["preempted by a reset"] = starts(names)

    engine.reset()
    names = [engine.send(prompt, 1) for prompt in prompts]
    engine.scheduler.set_pause_state(PauseState.PAUSED_NEW)
    engine.step()
    store = engine.workers[0]._store
    store.remove(kvstore.Keys(b"".join(bytes(each.key) for each in store.list())))
    for _ in range(30):
        engine.step()
    engine.scheduler.set_pause_state(PauseState.UNPAUSED)
    found["evicted in the queue"] = starts(names)

    engine.load_weights(1)
    engine.reset()
    names = [engine.send(prompt, 1) for prompt in prompts]
    engine.scheduler.set_pause_state(PauseState.PAUSED_NEW)
    engine.step()
    engine.load_weights(0)
    engine.scheduler.set_pause_state(PauseState.UNPAUSED)
    found["stored under new weights"] = starts(names)
    return found


def long_answers(case, address, in_process):
    """Returns the saves and early saves of an answer of 500 tokens, and the next turn's hit."""
    engine = Trial(case, address, 0, in_process=in_process)
    engine.faulty, found = False, {}
    ends = ("at its limit", "early", "early, and its pages are reused", "early, before a sleep")
    for number, end in enumerate(ends):
        engine.counts.clear()
        prompt, pool = [10 + number] * 40, engine.scheduler.kv_cache_manager.block_pool
        others = pool.get_new_blocks(pool.get_num_free_blocks() - 9)  # The request fills the rest.
        name = engine.send(prompt, 501 if end == "at its limit" else 590)
        request = engine.scheduler.requests[name]
        while request.num_output_tokens < 501:
            engine.step()
        engine.scheduler.finish_requests(name, RequestStatus.FINISHED_STOPPED)
        if end == "early, before a sleep":
            for rank in engine.ranks:
                rank.connector.unregister_kv_caches()
                for pages in rank.pages.values():
                    pages[:] = 0
        if "," in end:  # This request takes pages from the finished one, and saves nothing.
            engine.send([100 + number] * 250, 1, {"max_offload_tokens": 0})
            engine.step()
        pool.free_blocks(others)
        engine.settle()
        saves = [engine.counts["saves"], engine.counts["early saves"]]
        engine.reset()
        name = engine.send([*prompt, *[7] * 570], 1, {"max_offload_tokens": 0})
        engine.settle()
        found[end] = [*saves, engine.first_tokens[name]]
        engine.reset()
    return found


def crowded_loads(case, address, way, fewest_pages):
    """Lets two requests load at once, in rounds with ever more pages.

    Returns for each round how many loads were dropped, and where the requests started.
    """
    options = case.options | {"num_gpu_blocks_override": 100}
    if overtakes := way == "the second overtakes":
        options |= {"scheduling_policy": "priority", "scheduler_reserve_full_isl": False}
    engine = Trial(case._replace(options=options), address, 0)
    engine.check_order, engine.faulty, rounds = lambda _: None, False, []
    pool, unsaved = engine.scheduler.kv_cache_manager.block_pool, {"max_offload_tokens": 0}
    store, late = engine.workers[0]._store, lambda: engine.now + 2 * LATE_STEPS
    for pages in range(fewest_pages, fewest_pages + 14):
        first, second = [2 * pages] * 371, [2 * pages + 1] * 243
        engine.send(first, 1)
        engine.settle()
        earlier_keys = kvstore.Keys(b"".join(bytes(each.key) for each in store.list()))
        engine.send(second, 1)
        engine.settle()
        engine.reset()
        others = pool.get_new_blocks(pool.get_num_free_blocks() - pages)
        if fails := way == "the first fails":  # It begins with a hit in vLLM's own cache.
            engine.send(first[:115], 1, unsaved)
            engine.settle()
        names = [engine.send(first, 1, unsaved, priority=1)]
        with mock.patch.object(engine, "due", late):
            engine.step()
        names.append(engine.send(second + [9] * 200 * overtakes, 1, unsaved))
        with mock.patch.object(engine, "due", engine.due if overtakes else late):
            engine.step()
        if fails:
            store.remove(earlier_keys)
        with mock.patch.object(
            internals, "drop_loaded_pages", wraps=internals.drop_loaded_pages
        ) as drop:
            engine.settle()
        rounds.append([drop.call_count, [engine.first_tokens[name] for name in names]])
        drop.reset_mock()  # It has recorded the request.
        pool.free_blocks(others)
    engine.check_nothing_is_held()
    return rounds


def load_after_a_drop(case, address):
    """Offers a load to a request that has given up its pages, and returns the tokens accepted.

    The offer stands for that of the next connector in a MultiConnector.
    """
    options = case.options | {"scheduling_policy": "priority", "scheduler_reserve_full_isl": False}
    engine = Trial(case._replace(options=options), address, 0)
    engine.check_order, engine.faulty = lambda _: None, False
    first, second, scheduler = [10] * 371, [11] * 243, engine.scheduler
    engine.send(first, 1)
    engine.send(second, 1)
    engine.settle()
    engine.reset()
    pool = scheduler.kv_cache_manager.block_pool
    pool.get_new_blocks(pool.get_num_free_blocks() - 9)
    request = scheduler.requests[engine.send(first, 1, priority=1)]
    with mock.patch.object(engine, "due", return_value=engine.now + 2 * LATE_STEPS):
        engine.step()
    engine.send(second + [9] * 200, 1)
    for _ in range(100):
        if request.num_computed_tokens:
            engine.step()
    scheduler.connector.get_num_new_matched_tokens = lambda *_: (320, True)
    scheduler.connector.update_state_after_alloc = accepted = mock.Mock()
    for _ in range(20):
        engine.step()
    return [call.args[2] for call in accepted.call_args_list if call.args[0] is request]


if __name__ == "__main__":
    rig.main(globals())
