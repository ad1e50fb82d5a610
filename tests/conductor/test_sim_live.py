"""Compares the simulator with emulated engine processes that use real nodes."""

from collections import defaultdict
from dataclasses import replace
from statistics import fmean

import pytest

from kvstore.errors import InvalidArgument
from kvstore.sim.live import ROUTERS, Compared, LiveOptions, compare


@pytest.mark.slow
def test_blocks_move_between_real_nodes_and_each_request_is_served() -> None:
    advanced = []
    found = compare(
        LiveOptions(engines=2, requests=40, speed=50), progress=lambda: advanced.append(1)
    )
    assert [each.router for each in found] == list(ROUTERS)
    assert len(advanced) == len(ROUTERS)
    assert all(each.measured_s > 0 for each in found)
    centric = found[-1]
    assert centric.cached_share > found[0].cached_share
    assert centric.copied_blocks > 0


@pytest.mark.long
def test_the_simulator_says_what_real_processes_do() -> None:
    """This test runs separately, because timings on a busy machine are meaningless."""
    runs = defaultdict(list)
    for each in compare(LiveOptions(seeds=3)):
        runs[each.router].append(each)
    measured = {router: fmean(each.measured_s for each in runs[router]) for router in ROUTERS}
    assert measured["random"] > measured["load_balancing"] > measured["kvcache_centric"]
    for router in ROUTERS:
        simulated_s = fmean(each.simulated_s for each in runs[router])
        assert simulated_s == pytest.approx(measured[router], rel=0.25)


def test_a_speed_is_too_high_where_the_machine_is_late() -> None:
    times = Compared(
        "random", 0, 1.0, simulated_s=1.0, cached_share=0, copied_blocks=0, late_s=0.01
    )
    assert times.in_time
    assert not replace(times, late_s=0.2).in_time


def test_wrong_options_are_refused() -> None:
    for speed in (0, -1, float("nan"), float("inf")):
        with pytest.raises(InvalidArgument, match=f"speed={speed}; use"):
            LiveOptions(speed=speed)
