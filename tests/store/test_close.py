"""Tests that an interrupted close is finished later, and that a forked child closes nothing."""

import gc
import itertools
import os
import subprocess
import sys
from functools import partial
from pathlib import Path

import pytest
from nodes import until
from ssd_blocks import SPEC, held, names, put

import kvstore
from kvstore import _core, finalize, journal
from kvstore.finalize import Finalizer


@pytest.fixture
def opened(tmp_path):
    return partial(
        kvstore.open, SPEC, dram="4MiB", ssd=tmp_path, ssd_capacity="16MiB", timeout_s=30
    )


def pools():
    """Returns the inodes of the pools that this process maps."""
    maps = Path("/proc/self/maps").read_text().splitlines()
    return {line.split()[4] for line in maps if "memfd:kvstore-data" in line}


def fail_once(monkeypatch, name, error):
    real = getattr(_core.Node, name)

    def fail(*_):
        monkeypatch.setattr(_core.Node, name, real)
        raise error

    monkeypatch.setattr(_core.Node, name, fail)


@pytest.mark.parametrize("step", ["ssd_save", "ssd_wake", "ssd_close"])
@pytest.mark.parametrize("finisher", ["close", "the collector"])
def test_a_failed_close_is_finished_later(opened, monkeypatch, step, finisher):
    before, store = pools(), opened()
    put(store, names(10))
    assert pools() - before
    fail_once(monkeypatch, step, MemoryError)
    with pytest.raises(MemoryError):
        store.close()
    assert "closed" in repr(store)
    if finisher == "close":
        store.close()
    else:
        del store
    gc.collect()
    assert not pools() - before
    with opened() as store:
        assert held(store, names(10)) == names(10)


@pytest.mark.slow
def test_ctrl_c_at_any_point_of_a_close_leaves_it_repeatable(opened):
    files = {kvstore.store.__file__, finalize.__file__, journal.__file__}
    tried = set()

    def interrupt(frame, event, _):
        # Python checks for signals when a function starts, and after a call to C.
        place = frame.f_code, frame.f_lasti
        ours = frame.f_code.co_filename in files
        if ours and event in ("call", "c_return") and place not in tried:
            tried.add(place)
            raise KeyboardInterrupt

    before = pools()
    for number in itertools.count():
        store, count = opened(), len(tried)
        put(store, names(1, number))
        try:
            sys.setprofile(interrupt)
            store.close()
        except KeyboardInterrupt:
            pass
        finally:
            sys.setprofile(None)
        store.close()
        until(lambda: not pools() - before)
        if len(tried) == count:
            break
    assert number > 10
    with opened() as store:
        assert held(store, names(number)) == names(number)


def test_a_repeated_close_leaves_an_attached_store_its_disk(opened, monkeypatch):
    real = journal.Journal.leave

    def interrupted(*arguments):
        monkeypatch.undo()
        real(*arguments)
        raise KeyboardInterrupt

    with opened() as store:
        other = store.attach(SPEC)
        monkeypatch.setattr(journal.Journal, "leave", interrupted)
        with pytest.raises(KeyboardInterrupt):
            other.close()
        other.close()
        put(store, names(10))
    with opened() as store:
        assert held(store, names(10)) == names(10)


def test_the_exit_finishes_an_interrupted_close(opened, tmp_path):
    script = """
import sys, kvstore
from ssd_blocks import SPEC, names, put
store = kvstore.open(SPEC, dram="4MiB", ssd=sys.argv[1], ssd_capacity="16MiB", timeout_s=30)
put(store, names(10))
real = kvstore._core.Node.ssd_save
def interrupted(*_):
    kvstore._core.Node.ssd_save = real
    raise KeyboardInterrupt
kvstore._core.Node.ssd_save = interrupted
store.close()
"""
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)}
    command = [sys.executable, "-c", script, tmp_path]
    assert (
        b"KeyboardInterrupt"
        in subprocess.run(command, env=environment, stderr=subprocess.PIPE).stderr
    )
    with opened() as store:
        assert held(store, names(10)) == names(10)


def test_a_cleanup_does_not_run_inside_itself():
    calls = []
    finalizer = Finalizer(Finalizer, lambda: (calls.append("began"), finalizer()))
    finalizer()
    finalizer()
    assert calls == ["began"]


def test_a_forked_child_runs_no_cleanup():
    script = """
import os
from kvstore.finalize import Finalizer
parent = os.getpid()
finalizer = Finalizer(Finalizer, lambda: print(os.getpid() == parent))
if child := os.fork():
    os.waitpid(child, 0)
else:
    finalizer()
"""
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)}
    assert subprocess.check_output([sys.executable, "-c", script], env=environment) == b"True\n"
