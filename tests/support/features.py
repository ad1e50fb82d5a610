"""Lists the features of a deployment, and the pairs of features that cannot be combined.

tests/cluster/test_pairs.py runs every allowed pair, and checks each expected error.
"""

from typing import NamedTuple

FEATURES = {
    "store": ("embedded", "node", "cluster"),
    "transport": ("shm", "tcp", "ucx"),
    # With "first_dead", a node has two addresses, but nothing listens on the first.
    "paths": ("one", "two", "first_dead"),
    "token": ("none", "cluster", "tenant"),
    "replicas": (1, 2),
    "ssd": ("no_ssd", "ssd"),
    "policy": ("lru", "2q", "lfu", "adaptive"),
    "fill": ("empty", "full"),
    "way": ("put", "async", "writing", "paged", "layers", "groups", "mooncake"),
}
EVERY = "*"  # This wildcard matches every value of a feature.


class Excluded(NamedTuple):
    """Names two (feature, value) settings that cannot be combined. `error` is the exception class
    that kvstore raises for them, or None if the API cannot even express the combination.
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
