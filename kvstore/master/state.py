"""What must outlive a master: the namespaces' versions, the tenants' quotas and revocations, and
the roster of members (cpp/master/member_records.h). A single master keeps them in a file; several keep them
in etcd (etcd.py), which also says who leads.

Threads: one at a time. Every call may block, and raises StateUnavailable.
"""

from __future__ import annotations

import fcntl
import json
import os
import weakref
from base64 import b64decode, b64encode
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Any, Final, Protocol

from kvstore.daemon.health import MasterStanding
from kvstore.errors import InvalidArgument, KvstoreError

FOR_EVER: Final = 2**63 - 1
VERSION_MAX: Final = 2**32 - 1
QUOTA_MAX: Final = 2**62
FILE_FORMAT: Final = 1


class StateUnavailable(KvstoreError):
    """The state cannot be read or written now."""


class StateFull(StateUnavailable):
    """The state can be read, but has no room for writes."""


@dataclass(frozen=True, slots=True)
class Quota:
    """A tenant's payload bytes in the whole cluster, replicas included. None has no bound."""

    dram: int | None = None
    ssd: int | None = None
    pinned: int | None = None

    def __post_init__(self) -> None:
        for name, most in asdict(self).items():
            if most is not None and (type(most) is not int or not 0 <= most <= QUOTA_MAX):
                raise InvalidArgument(f"the quota for {name} is no number of bytes")


@dataclass(frozen=True, slots=True)
class Synced:
    """The state as it is stored. The times are nanoseconds of the monotonic clock."""

    versions: dict[bytes, int]  # those that may have changed
    quotas: dict[str, Quota]
    generations: dict[str, int]  # of the tenants whose token was revoked
    term: int = 0
    leads_until: int = FOR_EVER
    holds_until: int = FOR_EVER  # Later, a clear by another master may have been missed.
    whole: bool = True  # `versions` has all that are stored.
    rewound: bool = False  # The store has lost what it had at the last sync.
    older: bool = False  # It has also seen fewer writes than this master, whose quotas are newer.
    behind: bool = False  # Another master hears more of the nodes.
    roster: dict[str, bytes] = field(default_factory=dict)  # all of it
    leader: str = ""  # its host and address, in etcd
    refusal: str = ""  # If the state has refused a write of this sync, it says why.
    other_masters: tuple[MasterStanding, ...] = ()


class State(Protocol):
    """Where the state is stored."""

    def sync(self, nodes: int) -> Synced:
        """Reads it, and leads if nobody does. This master hears so many nodes."""

    def put_version(self, namespace: bytes, version: int) -> None:
        """A higher version that is stored already stays."""

    def put_quota(self, tenant: str, quota: Quota) -> None:
        """One without any bound is removed."""

    def put_generation(self, tenant: str, generation: int) -> None:
        """Revokes the tenant's tokens before it. A higher one that is stored already stays."""

    def put_membership(self, writes: dict[str, bytes | None]) -> None:
        """They take effect in their order. None deletes a key."""

    def close(self) -> None:
        """Lets another master lead."""


class FileState:
    """A JSON file, which is made if it is missing. Raises InvalidArgument.

    A lock on a file beside it keeps other masters out until this object is gone, since each would
    overwrite the other's changes. The file itself cannot carry the lock: each write replaces it.
    """

    def __init__(self, path: Path) -> None:
        self._path = Path(os.path.realpath(path))  # A link to it is the same state.
        try:
            self._lock()
            exists = self._path.exists()
            self._write(
                _read(json.loads(self._path.read_bytes())) if exists else Synced({}, {}, {})
            )
        except (OSError, StateUnavailable) as error:
            raise InvalidArgument(f"--state {path}: {error}") from None
        except (ValueError, KeyError, TypeError, AttributeError):
            raise InvalidArgument(f"--state {path} is no master's state; name another") from None

    def _lock(self) -> None:
        path = f"{self._path}.lock"
        try:
            lock = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o666)
        except OSError as error:
            raise StateUnavailable(f"{path} cannot be written: {error.strerror}") from None
        weakref.finalize(self, os.close, lock)
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise StateUnavailable(
                "another master is using it; stop that one, or give several masters --etcd"
            ) from None

    def _write(self, state: Synced) -> None:
        stored = {
            "format": FILE_FORMAT,
            "versions": {name.hex(): version for name, version in state.versions.items()},
            "quotas": {tenant: asdict(quota) for tenant, quota in state.quotas.items()},
            "revocations": state.generations,
            "roster": {key: b64encode(value).decode() for key, value in state.roster.items()},
        }
        draft = self._path.with_name(self._path.name + ".new")
        try:
            with draft.open("w") as file:
                json.dump(stored, file, indent=1)
                file.flush()
                os.fsync(file.fileno())
            draft.replace(self._path)
            folder = os.open(self._path.parent, os.O_RDONLY)
            try:
                os.fsync(folder)
            finally:
                os.close(folder)
        except OSError as error:
            raise StateUnavailable(f"{draft} cannot be written: {error.strerror}") from None
        self._state = state

    def sync(self, nodes: int) -> Synced:  # noqa: ARG002 - there is no other master
        """The only master leads for ever."""
        return self._state

    def put_version(self, namespace: bytes, version: int) -> None:
        """See `State`."""
        if version > self._state.versions.get(namespace, 0):
            self._write(replace(self._state, versions={**self._state.versions, namespace: version}))

    def put_quota(self, tenant: str, quota: Quota) -> None:
        """See `State`."""
        quotas = {**self._state.quotas, tenant: quota}
        bounded = {name: of for name, of in quotas.items() if of != Quota()}
        self._write(replace(self._state, quotas=bounded))

    def put_generation(self, tenant: str, generation: int) -> None:
        """See `State`."""
        if generation > (generations := self._state.generations).get(tenant, 0):
            self._write(replace(self._state, generations={**generations, tenant: generation}))

    def put_membership(self, writes: dict[str, bytes | None]) -> None:
        """See `State`."""
        merged = {**self._state.roster, **writes}
        roster = {key: value for key, value in merged.items() if value is not None}
        self._write(replace(self._state, roster=roster))

    def close(self) -> None:
        """The lock stays, since a write may still be under way."""


def _read(stored: Any) -> Synced:
    if stored["format"] != FILE_FORMAT:
        raise StateUnavailable("it is of a later version of kvstore")
    state = Synced(
        {bytes.fromhex(name): int(at) for name, at in stored["versions"].items()},
        {tenant: Quota(**most) for tenant, most in stored["quotas"].items()},
        {name: int(at) for name, at in stored.get("revocations", {}).items()},
        roster={key: b64decode(value) for key, value in stored.get("roster", {}).items()},
    )
    numbers = (*state.versions.values(), *state.generations.values())
    if not all(0 < number <= VERSION_MAX for number in numbers):
        raise ValueError("a version or generation is out of range")
    return state
