"""Tests when a KV load may overtake the steps queued on a GPU. No engine is needed."""

import pytest

from kvstore.integrations.vllm.worker.queued_steps import QueuedSteps


def after_each(steps, count, *, computes=True):
    found = []
    for _ in range(count):
        steps.add([1], computes=computes)
        found.append(steps.leave_alone([7, 8]))
    return found


def test_without_a_promise_every_load_waits():
    assert not any(after_each(QueuedSteps(0), 5))


@pytest.mark.parametrize("prepared", [[8], None], ids=["zeroed or copied", "after a pause"])
@pytest.mark.parametrize("depth", [1, 2, 4])
def test_a_prepared_page_waits_until_a_step_behind_that_work_has_ended(prepared, depth):
    steps = QueuedSteps(depth)
    assert after_each(steps, depth + 1) == [False] * depth + [True]
    steps.add(prepared, computes=False)
    assert steps.leave_alone([7]) == (prepared is not None)
    assert not any(after_each(steps, 9, computes=False))
    assert after_each(steps, depth + 1) == [False] * depth + [True]
