"""Tests that the caller gets its buffers back, however an await or an interrupted wait ends."""

import asyncio
import os
import signal
import threading
from contextlib import suppress

import numpy as np
import pytest
from builders import ANY, MIB, blocks, names
from nodes import NodeProcess, connected
from relay import Relay

import kvstore
from kvstore import Status

HOUR_S, COUNT = 3600, 4
TRANSFERS = 5  # There are more transfers than worker threads, so some stay queued.


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with NodeProcess(tmp_path_factory.mktemp("node"), dram=32 * MIB) as made:
        with connected(made, ANY) as store:
            assert store.put(names(COUNT), blocks(range(COUNT), MIB)).ok
        yield made


@pytest.fixture(params=["get", "put"])
def stalled(request, node):
    """Provides transfers that stay pending on a frozen link until they are cancelled."""
    with (
        Relay(node.address) as relay,
        kvstore.connect(relay.address, ANY, transport="tcp", timeout_s=HOUR_S) as store,
    ):
        relay.freeze()
        call, prefix = (store.get_async, "b") if request.param == "get" else (store.put_async, "n")
        memory = np.zeros((TRANSFERS, COUNT, MIB), np.uint8)
        yield [call(names(COUNT, prefix), list(each)) for each in memory]
        relay.thaw()


def assert_cancelled(transfers):
    assert [each.done() for each in transfers] == [True] * len(transfers)
    assert {status for each in transfers for status in each.wait(0)} == {Status.CANCELLED}


@pytest.mark.parametrize("timeout_s", [0, 0.01])
@pytest.mark.parametrize("which", [0, -1], ids=["running", "queued"])
def test_a_timeout_ends_the_transfer(stalled, which, timeout_s):
    async def use():
        with pytest.raises(asyncio.TimeoutError):
            await asyncio.wait_for(stalled[which], timeout_s)
        assert_cancelled([stalled[which]])

    asyncio.run(use())
    assert not stalled[1].done()


@pytest.mark.parametrize("timeout_s", [0, 0.01])
def test_a_timeout_of_a_gather_ends_all_of_its_transfers(stalled, timeout_s):
    async def use():
        with pytest.raises(asyncio.TimeoutError):
            await asyncio.wait_for(asyncio.gather(*reversed(stalled)), timeout_s)
        assert_cancelled(stalled)

    asyncio.run(use())


def test_a_task_that_is_cancelled_again_and_again_waits_and_lets_the_loop_run(stalled):
    async def load():
        await stalled[0]

    async def use():
        task, rounds = asyncio.create_task(load()), 0
        await asyncio.sleep(0)
        while task.cancel():
            rounds += 1
            await asyncio.sleep(0)
        assert task.cancelled()
        assert_cancelled(stalled[:1])
        return rounds

    assert asyncio.run(use()) > 1


def test_a_coroutine_that_is_closed_ends_its_transfer(stalled):
    async def load():
        await stalled[0]

    async def use():
        coroutine = load()
        coroutine.send(None)
        coroutine.close()
        assert_cancelled(stalled[:1])

    asyncio.run(use())


def test_a_signal_ends_the_transfer_that_is_waited_for(stalled):
    def interrupt(_, frame):
        if frame.f_code is kvstore.Transfer.wait.__code__ and not ended.is_set():
            ended.set()
            raise KeyboardInterrupt

    def press():
        while not ended.wait(0.05):
            os.kill(os.getpid(), signal.SIGUSR1)

    ended, presser = threading.Event(), threading.Thread(target=press)
    before = signal.signal(signal.SIGUSR1, interrupt)
    presser.start()
    try:
        with suppress(KeyboardInterrupt):
            stalled[0].wait()
        assert_cancelled(stalled[:1])
    finally:
        ended.set()
        presser.join()
        signal.signal(signal.SIGUSR1, before)


@pytest.mark.parametrize("transport", ["shm", "tcp"])
def test_a_cancelled_put_stores_nothing_that_is_written_afterwards(node, transport):
    source, back = np.ones((2, 2, MIB), np.uint8)
    with connected(node, ANY, transport=transport) as store:
        for spins in range(200):
            source[:], keys = 1, names(2, f"{transport} {spins}.")
            transfer = store.put_async(keys, list(source))
            sum(range(100 * spins))
            transfer.cancel()
            source[::-1, -1] = 2
            transfer.wait()
            found = store.get(keys, list(back))
            assert all(back[i, -1] == 1 for i in range(2) if found[i] is Status.OK)
            store.remove(keys)


def test_a_transfer_is_a_tasks_coroutine(node):
    async def use(store):
        out = np.zeros((1, MIB), np.uint8)
        transfer = store.get_async(names(1), list(out))
        first, second = await asyncio.gather(*(asyncio.create_task(transfer) for _ in range(2)))
        assert first is second
        assert first.ok

    with connected(node, ANY) as store:
        asyncio.run(use(store))
