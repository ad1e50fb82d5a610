"""The features that a deployment combines, and the one list of the pairs that it cannot have.

This is only data. tests/cluster/test_pairs.py runs every other pair, and shows each refusal.
"""

from typing import NamedTuple

FEATURES = {
    "store": ("embedded", "node", "cluster"),
    "transport": ("shm", "tcp", "ucx"),
    "paths": ("one", "two", "first_dead"),  # The last has two addresses, and nobody at the first.
    "token": ("none", "cluster", "tenant"),
    "replicas": (1, 2),
    "ssd": ("no_ssd", "ssd"),
    "policy": ("lru", "2q", "lfu", "adaptive"),
    "fill": ("empty", "full"),
    "way": ("put", "async", "writing", "paged", "layers", "groups", "mooncake"),
}
EVERY = "*"  # stands for each value of a feature


class Excluded(NamedTuple):
    """Two (feature, value). With an `error` the product refuses the pair, and raises that class of
    `kvstore`. Without one the pair has no meaning, and no call can ask for it.
    """

    one: tuple[str, str]
    other: tuple[str, str]
    reason: str
    error: str | None = None


EXCLUDED = (
    Excluded(
        ("token", "tenant"),
        ("transport", "shm"),
        "Shared memory would expose the whole pool to the tenant.",
        error="NodeRefused",
    ),
    Excluded(
        ("token", "tenant"),
        ("transport", "ucx"),
        "UCX would expose the whole pool to the tenant.",
        error="NodeRefused",
    ),
    Excluded(("store", "embedded"), ("transport", EVERY), "Its memory is the caller's own."),
    Excluded(("store", "embedded"), ("paths", EVERY), "It has no address."),
    Excluded(("store", "embedded"), ("token", EVERY), "No other process can connect to it."),
    Excluded(("store", "embedded"), ("replicas", EVERY), "It has no other node."),
    Excluded(("store", "embedded"), ("way", "mooncake"), "Mooncake's `setup` takes an address."),
)
