"""Overrides the timeouts of cpp/values/timing.h, in this process and in daemons started later."""

from contextlib import contextmanager

from kvstore import _core

# These timeouts are raised, because their defaults can expire by chance on a busy machine.
PATIENT = {"connect": 20, "master_turn": 5, "put_report": 2, "pin_report": 2, "ssd_promote": 5}
# A put that waits for room until its deadline has only a moment left for the node's last replies.
# Tests that expect OUT_OF_SPACE lengthen that moment, or a busy machine would give TIMED_OUT.
PATIENT_WHEN_FULL = {"room_slice": 2, "late_commit": 5}

changed = {}


@contextmanager
def timing(**seconds):
    before = {name: _core.timing_s(name) for name in seconds}
    _set(seconds)
    try:
        yield
    finally:
        _set(before)


def _set(seconds):
    changed.update(seconds)
    for name, value in seconds.items():
        _core.set_timing_s(name, value)
