"""Tests how the conductor estimates engines' queues and latencies, on virtual time."""

import random
import statistics
from dataclasses import replace

import pytest

from kvstore.conductor.conductor import STORE, Conductor, ConductorOptions, Outlook
from kvstore.conductor.cost import A800_LLAMA_70B_SERVED, CostModel
from kvstore.conductor.learn import UNKNOWN, Learner
from kvstore.conductor.queues import LATE_S, Flight, Queue

SLOW = replace(UNKNOWN, prefill_s=0.05, prefill_token_s=2e-3, prefill_pair_s=4e-7)
FAST = replace(UNKNOWN, prefill_s=0.004, prefill_token_s=5e-6, load_bytes_per_s=1e12)


def flight_of(learner: Learner, now: float, tokens: int = 100, cached: int = 0) -> Flight:
    due_s = now + learner.cost().prefill(tokens, cached)
    return Flight(
        learner=learner, tokens=tokens, cached=cached, sent_s=now, due_s=due_s, timed=True
    )


def errors_of(learner: Learner, truth: CostModel, count: int, batch: int, seed: int) -> list[float]:
    """Returns the error of each TTFT prediction for a simulated engine.

    The engine is busy 70% of the time and computes up to `batch` prompts per step. Step times vary
    by 10%, and the first step takes ten times as long.
    """
    rng, queue, errors = random.Random(seed), Queue(), []
    waiting: list[tuple[Flight, float]] = []
    computing: list[tuple[Flight, float]] = []
    now, arrival_s, done_s, warm = 0.0, 0.0, 0.0, False
    while len(errors) < count:
        if computing and done_s <= arrival_s:
            now = done_s
            for flight, expected_s in computing:
                queue.first_token(now, flight)
                queue.ended(now, flight)
                errors.append(abs(expected_s / (now - flight.sent_s) - 1))
            computing = []
        else:
            now, tokens = arrival_s, rng.randint(100, 4000)
            flight = flight_of(learner, now, tokens, rng.choice((0, rng.randint(0, tokens))))
            waiting.append((flight, queue.wait_s(now, learner.cost(), 0) + flight.due_s - now))
            queue.add(flight)
            arrival_s += rng.expovariate(0.7 / truth.prefill(2200, 500))
        if waiting and not computing:
            computing, waiting = waiting[:batch], waiting[batch:]
            work_s = sum(truth.prefill(each.tokens, each.cached) for each, _ in computing)
            done_s, warm = now + work_s * rng.uniform(0.9, 1.1) * (1 if warm else 10), True
    return errors


@pytest.mark.parametrize("batch", [1, 3])
@pytest.mark.parametrize("truth", [SLOW, FAST], ids=["slow", "fast"])
@pytest.mark.parametrize("start", [None, A800_LLAMA_70B_SERVED], ids=["unknown", "wrong"])
def test_the_cost_model_is_learned_from_a_wrong_start(
    start: CostModel | None, truth: CostModel, batch: int
) -> None:
    learner = Learner(start)
    assert learner.knows_ttft == (start is not None)
    assert not 0.25 < learner.cost().prefill(2000, 0) / truth.prefill(2000, 0) < 4
    assert statistics.median(errors_of(learner, truth, 200, batch, seed=1)[100:]) < 0.25
    assert learner.cost().prefill(3000, 1000) == pytest.approx(truth.prefill(3000, 1000), rel=0.1)
    assert learner.knows_ttft


def test_it_follows_engines_that_change() -> None:
    learner = Learner(None)
    errors_of(learner, SLOW, 200, 1, seed=2)
    assert statistics.median(errors_of(learner, FAST, 300, 1, seed=3)[200:]) < 0.25


def test_a_hit_is_worth_something_whatever_was_observed() -> None:
    learner, queue = Learner(None), Queue()
    for number in range(40):  # In these samples, cache hits take longer than misses.
        queue.add(flight := flight_of(learner, number, 1000, 900 * (number % 2)))
        queue.first_token(number + 0.1 + 0.1 * (number % 2), flight)
        queue.ended(number + 0.5, flight)
    assert learner.cost().prefill(1000, 900) < learner.cost().prefill(1000, 0)


def test_steps_are_learned_from_streams_and_prefill_from_whole_answers() -> None:
    learner, queue, now = Learner(None), Queue(), 0.0
    for number in range(20):
        tokens, generated = 500 + 100 * number, 2 + number * 7 % 30
        queue.add(flight := replace(flight_of(learner, now, tokens), timed=False))
        now += SLOW.prefill(tokens, 0) + 0.05 * (generated - 1)
        queue.first_token(now, flight)
        flight.generated = generated
        queue.ended(now, flight)
    assert learner.cost().prefill(1500, 0) == pytest.approx(SLOW.prefill(1500, 0), rel=0.1)
    assert not learner.knows_tbt
    for requests in range(1, 9):
        queue.add(flight := flight_of(learner, now))
        queue.first_token(now, flight)
        for _ in range(32):
            queue.streamed(now := now + 0.03 + 0.02 * requests, flight, 1)
    assert learner.knows_tbt
    assert learner.cost().step(6, 600) == pytest.approx(0.15, rel=0.05)


def test_a_queue_shrinks_as_planned_and_grows_when_the_engine_is_late() -> None:
    cost = replace(UNKNOWN, prefill_s=2.0, prefill_token_s=0.0, step_request_s=0.0)
    learner, queue = Learner(cost), Queue()
    for _ in range(2):
        queue.add(flight_of(learner, 0.0))
    assert [queue.wait_s(now, cost, 0.0) for now in (0, 3, 14)] == [4, 1, 10]
    queue.report(running=3, waiting=4, ours=2)
    assert (queue.others_running, queue.wait_s(3, cost, 0.5)) == (1, 3)
    assert [queue.overdue(now) for now in (LATE_S - 1, LATE_S + 1)] == [False, True]


def test_real_engines_are_judged_by_what_they_hold_and_how_busy_they_are() -> None:
    options = ConductorOptions(prefill_instances=1, decode_instances=1, block_tokens=16)
    conductor, keys = Conductor(options), list(range(100))
    conductor.make_room(2)
    idle = Outlook(prefill=[2, 0], decode=[], queues_s={0: 0.0, 2: 0.0}, cost=SLOW)
    first = conductor.arrive(0.0, 1600, keys, replace(idle, held={0: 50}))
    assert (first.route.instance, first.decode, first.split) == (0, 0, False)
    shared = conductor.arrive(0.0, 1600, keys, replace(idle, held={0: 100, 2: 100}))
    # Both engines' nodes hold the prompt, so the engine that computed it wins.
    assert shared.route.instance == 0
    busy = conductor.arrive(0.0, 1600, keys, replace(idle, queues_s={0: 9.0, 2: 0.0}))
    assert (busy.route.instance, busy.route.source, busy.route.copied_blocks) == (2, 0, 100)
    far = conductor.arrive(0.0, 1600, [-1], replace(idle, stored=80))
    assert (far.route.source, far.route.cached_blocks) == (STORE, 80)


@pytest.mark.parametrize("timed", [True, False])
def test_a_prompt_with_media_teaches_no_times_and_is_never_overdue(timed: bool) -> None:
    learner, queue = Learner(None), Queue()
    for now in range(0, 2000, 100):
        queue.add(flight := replace(flight_of(learner, now), timed=timed, has_media=True))
        assert not queue.overdue(now + 2 * LATE_S)
        queue.first_token(now + 2 * LATE_S, flight)
        flight.generated = 2
        queue.ended(now + 2 * LATE_S, flight)
    assert not learner.knows_ttft


def test_the_time_that_an_engine_slept_makes_no_token_overdue() -> None:
    queue = Queue()
    queue.add(flight_of(Learner(None), 0.0))
    queue.resumed(1000.0)
    assert [queue.overdue(1000.0 + waited) for waited in (1, LATE_S + 1)] == [False, True]
