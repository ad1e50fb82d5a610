"""Tests the sample of cases that CI runs (tests/support/sample.py)."""

from collections import Counter
from pathlib import Path
from types import SimpleNamespace

from sample import sample


class Case:
    def __init__(self, test, row, column=0, **marker):
        self.test, self.row, self.path = test, row, Path("test_file.py")
        self.nodeid = f"test_file.py::{test}[{row}-{column}]"
        self.callspec = SimpleNamespace(params={"row": row})
        self.get_closest_marker = lambda _: SimpleNamespace(kwargs=marker) if marker else None


def test_every_test_keeps_a_third_of_its_cases_and_the_seeds_reach_all():
    cases = [Case(size, row) for size in (1, 2, 4, 30) for row in range(size)]
    samples = [sample(cases, seed) for seed in range(40)]
    for each in samples:
        assert Counter(case.test for case in each) == {1: 1, 2: 1, 4: 2, 30: 10}
        assert each == sorted(each, key=cases.index)
    assert sample(cases, 0) == samples[0]
    assert set().union(*samples) == set(cases)


def test_a_marker_draws_whole_rows():
    cases = [Case("t", row, at, one_in=6, by="row") for row in range(12) for at in range(5)]
    assert list(Counter(case.row for case in sample(cases, "seed")).values()) == [5, 5]
