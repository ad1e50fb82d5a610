"""Moves chunks, which are rows of host memory, between vLLM's CPU offload tier and the store.

1. `lookup` queues a query and returns None. `save` and `load` start a job.
2. `flush` sends the queued queries.
3. `poll` collects answers and finished jobs, after which `lookup` returns the answer.

Only `wait` and `close` block. An unreachable store results in misses and failed jobs, never in an
exception. The classes are not thread-safe.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any, Final

import numpy as np
import numpy.typing as npt

import kvstore
from kvstore.integrations.connection import Warnings
from kvstore.keys import text_keys

# Transfers can queue behind each other, so their timeout grows with each GiB in flight.
_BYTES_PER_TIMEOUT: Final = 1 << 30


@dataclass(slots=True)
class Lookups:
    """Holds the results of one request's lookups.

    `held` maps each chunk to True (stored), False (missing) or None (lookup pending).
    """

    salt: bytes
    held: dict[bytes, bool | None] = field(default_factory=dict)
    loaded: set[bytes] = field(default_factory=set)


@dataclass(frozen=True, slots=True)
class Chain:
    """Describes consecutive chunks to save.

    `rows` gives their positions in vLLM's CPU tier. `names` lists the names of any preceding
    chunks, followed by the names of the chunks to save.
    """

    names: Sequence[bytes]
    rows: Sequence[int]


@dataclass(frozen=True, slots=True)
class Ended:
    """The result of a finished load or save. The caller may now reuse the job's memory.

    The `loaded` field lists the chunks that were loaded completely.
    """

    job: int
    ok: bool
    loaded: list[bytes]
    seconds: float
    moved_bytes: int


@dataclass(slots=True)
class _Job:
    number: int
    lookups: Lookups | None  # `lookups` is set for a load job, and is None for a save job.
    names: Sequence[bytes] = ()
    transfers: list[kvstore.Transfer[Any]] = field(default_factory=list)
    num_rows: int = 0
    raised: bool = False


class Chunks:
    """Runs chunk lookups, loads and saves on `store`, and takes ownership of it.

    `rows` is the CPU tier's memory, with the axes (chunk, byte). Each row is stored as one block.
    """

    def __init__(self, store: kvstore.Store, rows: npt.NDArray[Any], warnings: Warnings) -> None:
        self._store, self._rows, self._warnings = store, rows, warnings
        self._row_bytes: int = rows.strides[0]
        self._queued_lookups: list[tuple[Lookups, bytes]] = []
        self._asked: list[
            tuple[list[tuple[Lookups, bytes]], kvstore.Keys, kvstore.Transfer[Any]]
        ] = []
        self._jobs: list[_Job] = []

    def _keys(self, salted: list[bytes]) -> kvstore.Keys:
        return kvstore.Keys(text_keys(self._store.spec, salted))

    # ---- lookup

    def name_prompt(self, salt: bytes, names: Sequence[bytes]) -> None:
        """Tells the store's adaptive eviction policy which chunks make up a prompt.

        vLLM does not look up the chunks that it has cached itself. From lookups alone, the policy
        would therefore see only part of the prompt.
        """
        self._store.feedback.name_prompt(self._keys([_salted(salt, name) for name in names]))

    def lookup(self, lookups: Lookups, name: bytes) -> bool | None:
        """Returns whether the chunk is stored, or None while the answer is pending.

        The first call only queues the query. `flush` sends it, and `poll` collects the answer.
        """
        if name not in lookups.held:
            lookups.held[name] = None
            self._queued_lookups.append((lookups, name))
        return lookups.held[name]

    def flush(self) -> None:
        """Sends the queued lookups of all requests to the store in batches."""
        unasked, self._queued_lookups = self._queued_lookups, []
        for at in range(0, len(unasked), kvstore.BATCH_BLOCKS_MAX):
            batch = unasked[at : at + kvstore.BATCH_BLOCKS_MAX]
            keys = self._keys([_salted(lookups.salt, name) for lookups, name in batch])
            self._asked.append((batch, keys, self._store.exists_async(keys)))

    def _take_answers(self) -> None:
        asked, self._asked = self._asked, []
        for batch, keys, transfer in asked:
            if not transfer.done():
                self._asked.append((batch, keys, transfer))
                continue
            try:
                answers = transfer.wait().tolist()
                self._warnings.answered()
                self._store.feedback.count_lookup(keys, answers, chain=False)
            except kvstore.KvstoreError as error:
                answers = [False] * len(batch)
                self._warnings.away(error)
            for (lookups, name), held in zip(batch, answers, strict=True):
                lookups.held[name] = held

    # ---- save and load

    def save(self, number: int, salt: bytes, chains: Sequence[Chain]) -> None:
        """Starts a job that saves chunks. `chains` is ordered from least to most recently used."""
        job = self._begin(_Job(number, None, num_rows=sum(len(each.rows) for each in chains)))
        timeout = self._timeout_s()
        try:
            for chain in chains:
                keys = self._keys([_salted(salt, name) for name in chain.names])
                blocks, skip = [self._rows[row] for row in chain.rows], len(keys) - len(chain.rows)
                put = self._store.put_async(keys, blocks, skip_blocks=skip, timeout=timeout)
                job.transfers.append(put)
        except kvstore.KvstoreError as error:
            self._fail(job, error)

    def load(
        self, number: int, lookups: Lookups, names: Sequence[bytes], rows: Sequence[int]
    ) -> None:
        """Starts a load job. A chunk that fails to load is marked as a miss in `lookups`."""
        job = self._begin(_Job(number, lookups, names, num_rows=len(rows)))
        keys = self._keys([_salted(lookups.salt, name) for name in names])
        try:
            out = [self._rows[row] for row in rows]
            job.transfers.append(self._store.get_async(keys, out, timeout=self._timeout_s()))
        except kvstore.KvstoreError as error:
            self._fail(job, error)

    def _begin(self, job: _Job) -> _Job:
        self._jobs.append(job)
        return job

    def _timeout_s(self) -> float:
        under_way = sum(job.num_rows for job in self._jobs) * self._row_bytes
        return self._store.options.timeout_s * (1 + under_way / _BYTES_PER_TIMEOUT)

    def _fail(self, job: _Job, error: kvstore.KvstoreError) -> None:
        job.raised = True
        verb = "save" if job.lookups is None else "load"
        self._warnings.say(verb, f"a {verb} has failed: {error}")

    def poll(self) -> list[Ended]:
        """Collects lookup answers, and returns the jobs that have finished since the last call."""
        self._take_answers()
        jobs, self._jobs, ended = self._jobs, [], []
        for job in jobs:
            if all(transfer.done() for transfer in job.transfers):
                ended.append(self._end(job))
            else:
                self._jobs.append(job)
        return ended

    def _result(self, job: _Job, transfer: kvstore.Transfer[Any]) -> Any:
        """Waits for a transfer and returns its result, or None if it raised an error."""
        try:
            result = transfer.wait()
        except kvstore.KvstoreError as error:
            self._fail(job, error)
            return None
        self._warnings.check("saved" if job.lookups is None else "loaded", result)
        return result

    def _end(self, job: _Job) -> Ended:
        outcomes = [self._result(job, transfer) for transfer in job.transfers]
        results = [each for each in outcomes if each is not None]
        loaded = []
        if job.lookups is not None:
            came = [False] * len(job.names)
            if results:
                whole = results[0].nbytes == self._row_bytes
                came = (whole & (results[0].codes == kvstore.Status.OK)).tolist()
            job.lookups.held.update(zip(job.names, came, strict=True))
            loaded = [name for name, ok in zip(job.names, came, strict=True) if ok]
            # If a hit does not fit in vLLM's CPU tier, vLLM keeps evicting and reloading chunks.
            # To prevent endless reloads, report a chunk as missing once it has been loaded twice.
            job.lookups.held.update(dict.fromkeys(job.lookups.loaded.intersection(loaded), False))
            job.lookups.loaded.update(loaded)
        ok = not job.raised and all(result.ok for result in results)
        return Ended(
            job.number,
            ok and len(loaded) == len(job.names),
            loaded,
            max((transfer.seconds for transfer in job.transfers), default=0.0),
            sum(result.count(kvstore.Status.OK) for result in results) * self._row_bytes,
        )

    def busy(self) -> bool:
        """Returns whether any lookup or job is still queued or in flight."""
        return bool(self._queued_lookups or self._asked or self._jobs)

    def wait(self) -> list[Ended]:
        """Waits until every job has finished or timed out, and returns their results."""
        jobs, self._jobs = self._jobs, []
        return [self._end(job) for job in jobs]

    def close(self) -> None:
        """Waits for running jobs, closes the store, and drops the reference to vLLM's memory."""
        self.wait()
        self._store.close()
        self._rows = np.empty((0, 0), np.uint8)


def _salted(salt: bytes, name: bytes) -> bytes:
    return bytes([len(salt)]) + salt + name


def runs_of(numbers: Sequence[int]) -> list[range]:
    """Groups ascending integers into ranges, so [1, 2, 5] gives range(1, 3) and range(5, 6)."""
    runs: list[range] = []
    for number in numbers:
        if runs and runs[-1].stop == number:
            runs[-1] = range(runs[-1].start, number + 1)
        else:
            runs.append(range(number, number + 1))
    return runs
