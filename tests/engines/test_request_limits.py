"""Tests the parsing of a request's load and offload limits. No engine is needed."""

import pytest

from kvstore.integrations.vllm.scheduler.limits import read_limits


@pytest.mark.parametrize("params", [None, [], {}, {"max_load_tokens": None, "other": 0}])
def test_a_request_without_limits_loads_and_saves_everything(params):
    limits = read_limits(params)
    assert (limits.load_end(32, 300), limits.save_end(300), limits.invalid) == (300, 300, ())


def test_loads_count_from_the_engines_own_hit_and_saves_from_the_first_token():
    limits = read_limits({"max_load_tokens": 64, "max_offload_tokens": 100})
    assert [limits.load_end(32, end) for end in (50, 300)] == [50, 96]
    assert [limits.save_end(end) for end in (50, 300)] == [50, 100]


@pytest.mark.parametrize("value", [-1, "64", 64.0, True, [64]])
def test_a_limit_that_is_no_count_lets_nothing_through(value):
    limits = read_limits({"max_offload_tokens": value})
    assert (limits.save_end(300), limits.invalid) == (0, ("max_offload_tokens",))
    assert limits.load_end(0, 300) == 300


def test_a_slip_in_a_limits_name_lets_no_prompt_in():
    limits = read_limits({"max_offload_token": 500, "max_tokens": 5, 7: 1})
    assert (limits.given, limits.invalid) == ({"max_offload_tokens": 0}, ("max_offload_tokens",))
