"""Provides the barrier with which a test waits until a deployment has caught up with its calls."""

from nodes import CALL_TIMEOUT_S, assert_node_idle, until

from kvstore.cli.tenants import call

# A node sends one report at a time to each master. So, counted from the barrier's start:
# 1. the first report to arrive may have been written earlier;
# 2. the second has all of the node's changes;
# 3. the reply to the third has what the master has made of every node's second report;
# 4. the fourth shows that the node has applied that reply.
REPORTS = 4


def barrier(*stores, masters=(), token=b"", copies=True):
    """Returns when `stores` have sent their releases and counters, their nodes are idle, and each
    of the addresses in `masters` has applied the reports of its live nodes and has answered them.
    By then the masters have also heard each other, and the scans and copies that were due are over.
    Pass `copies=False` for several masters without etcd, since nodes obey only one of them.

    The stores must hold no hit or unfinished put. The barrier does not wait for work that a timer
    has yet to start, such as the repair after a node's silence.
    """
    for store in stores:
        store.demand()  # This call sends the store's counters first.
    for store in stores:
        assert store.settle(60)
        assert_node_idle(store)
    for _ in range(REPORTS):
        _await_news({master: _heard(master, token) for master in masters}, token)
    if copies:
        until(lambda: not any(_heard(master, token)["copies"] for master in masters), 60)


def await_report(master, token, node):
    """Returns when `master` has received another report of the node at the address `node`."""
    before = _heard(master, token)["nodes"].get(node)
    until(lambda: _heard(master, token)["nodes"].get(node) != before)


def _await_news(before, token):
    def has_news(master):
        earlier, now = before[master], _heard(master, token)
        others = [name for name, at in now["masters"].items() if at != earlier["masters"].get(name)]
        return len(others) >= len(before) - 1 and all(
            at != earlier["nodes"].get(node) for node, at in now["nodes"].items()
        )

    until(lambda: all(map(has_news, before)))


def _heard(master, token):
    return call(master, token, {"do": "heard"}, int(CALL_TIMEOUT_S))
