"""Provides the barrier with which a test waits until a deployment has caught up with its calls."""

from nodes import CALL_TIMEOUT_S, assert_node_idle, until

from kvstore.cli.tenants import call

# A node sends one report at a time to each master. So, counted from the barrier's start:
# 1. the first report to arrive may have been written earlier;
# 2. the second has all of the node's changes;
# 3. the reply to the third has what the master has made of every node's second report;
# 4. the fourth shows that the node has applied that reply.
REPORTS = 4


def barrier(*stores, masters=(), token=b""):
    """Returns when `stores` have sent their releases and counters, their nodes are idle, and each
    of the addresses in `masters` has applied the reports of its live nodes and has answered them.

    The stores must hold no hit or unfinished put. The barrier does not wait for work that a timer
    starts, such as a repair, or for statistics that masters pass to each other.
    """
    for store in stores:
        store.demand()  # This call sends the store's counters first.
    for store in stores:
        assert store.settle(60)
        assert_node_idle(store)
    for _ in range(REPORTS):
        _await_reports({master: _heard(master, token) for master in masters}, token)


def _await_reports(before, token):
    def all_have_reported():
        return all(
            reported_s != earlier.get(node)
            for master, earlier in before.items()
            for node, reported_s in _heard(master, token).items()
        )

    until(all_have_reported)


def _heard(master, token):
    return call(master, token, {"do": "heard"}, int(CALL_TIMEOUT_S))
