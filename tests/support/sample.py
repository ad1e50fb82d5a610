"""Draws the cases that `pytest --sample SEED` runs of each parametrized test.

Every test keeps at least one case. The marker `sample` changes a test's share, as in
`sample(one_in=6, by="row")`: then a sixth of the values of `row` is drawn, with all their cases.
"""

import hashlib
import math
from collections import defaultdict

ONE_IN = 3


def sample(items, seed):
    """Returns the items to run, in their order. The same seed always gives the same items."""
    by_test = defaultdict(list)
    for item in items:
        by_test[item.nodeid.partition("[")[0]].append(item)
    drawn = {item for cases in by_test.values() for item in _draw(cases, seed)}
    return [item for item in items if item in drawn]


def _draw(cases, seed):
    marker = cases[0].get_closest_marker("sample")
    options = marker.kwargs if marker else {}

    def name(case):
        by = options.get("by")
        return str(case.callspec.params[by]) if by else case.nodeid.partition("[")[2]

    def rank(name):
        # A file's tests draw alike, so that they share the servers of a parametrized fixture.
        return hashlib.sha256(f"{seed} {cases[0].path.name} {name}".encode()).digest()

    names = sorted(set(map(name, cases)), key=rank)
    drawn = names[: math.ceil(len(names) / options.get("one_in", ONE_IN))]
    return [case for case in cases if name(case) in drawn]
