"""The state that survives a master's restart: namespace versions, quotas, token revocations and
membership (cpp/master/member_records.h).

A single master keeps this state in a file. Several masters share it in etcd (etcd.py), which also
elects their leader. Only one thread may call a `State` at a time. Any call may block, or raise
StateUnavailable.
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

from kvstore.daemon.health import MasterStatus
from kvstore.errors import InvalidArgument, KvstoreError

FOR_EVER: Final = 2**63 - 1
VERSION_MAX: Final = 2**32 - 1
QUOTA_MAX: Final = 2**62
FILE_FORMAT: Final = 1


class StateUnavailable(KvstoreError):
    """The master cannot currently read or write its state in etcd or the state file."""


class StateFull(StateUnavailable):
    """etcd is out of space, so the master's state can be read but not written."""


@dataclass(frozen=True, slots=True)
class Quota:
    """A tenant's cluster-wide limits in payload bytes, replicas included. None means unlimited."""

    dram: int | None = None
    ssd: int | None = None
    pinned: int | None = None

    def __post_init__(self) -> None:
        for name, most in asdict(self).items():
            if most is not None and (type(most) is not int or not 0 <= most <= QUOTA_MAX):
                raise InvalidArgument(f"the quota for {name} is not a valid number of bytes")


@dataclass(frozen=True, slots=True)
class Synced:
    """The result of reading the persistent state. Times are nanoseconds on the monotonic clock."""

    # `versions` maps each namespace to its version. Unchanged versions can be omitted.
    versions: dict[bytes, int]
    quotas: dict[str, Quota]
    # `generations` counts each tenant's token revocations. Tenants without any are omitted.
    generations: dict[str, int]
    term: int = 0
    leads_until: int = FOR_EVER
    # The namespace versions from this sync are valid until this time.
    holds_until: int = FOR_EVER
    whole: bool = True  # If `whole` is set, `versions` contains every stored namespace version.
    rewound: bool = False  # `rewound` means that etcd has lost data since the last sync.
    # `older` means that etcd's data is older than ours, so we must write our quotas back to etcd.
    older: bool = False
    behind: bool = False  # `behind` means that another master keeps seeing more nodes than we do.
    # `roster` is the cluster's whole stored membership, not just the changes since the last sync.
    roster: dict[str, bytes] = field(default_factory=dict)
    leader: str = ""  # `leader` is the host name and address of the leading master.
    refusal: str = ""  # `refusal` is the error message if etcd was too full to accept a write.
    other_masters: tuple[MasterStatus, ...] = ()


class State(Protocol):
    """The interface to a master's persistent storage, which is a file or etcd."""

    def sync(self, nodes: int) -> Synced:
        """Reads the state, and takes the leadership if it is vacant. `nodes` is the number of nodes
        that currently report to this master.
        """

    def put_version(self, namespace: bytes, version: int) -> None:
        """Stores a namespace's version, unless a higher one is already stored."""

    def put_quota(self, tenant: str, quota: Quota) -> None:
        """Stores a tenant's quota. An unlimited quota is deleted instead."""

    def put_generation(self, tenant: str, generation: int) -> None:
        """Stores `generation`, the number of times that a tenant's token has been revoked. Tokens
        made with a lower number become invalid. The stored number never decreases.
        """

    def put_membership(self, writes: dict[str, bytes | None]) -> None:
        """Stores changes to the cluster's membership, in order. A value of None deletes its key."""

    def close(self) -> None:
        """Gives up the leadership, so that another master can take over."""


class FileState:
    """Keeps a master's state in a JSON file, which is created if missing. Raises InvalidArgument if
    the file is unusable.

    A lock keeps two masters from using the same state file. Each write replaces the state file, so
    the lock is on a separate file, PATH.lock. The lock is held for this object's lifetime.
    """

    def __init__(self, path: Path) -> None:
        # Symlinks are resolved so that all paths to one state file use the same lock.
        self._path = Path(os.path.realpath(path))
        try:
            self._lock()
            try:  # From Python 3.14 on, `exists` would take any I/O error for a missing file.
                state = _read(json.loads(self._path.read_bytes()))
            except FileNotFoundError:
                state = Synced({}, {}, {})
            self._write(state)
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
        """Returns the state as last written. A master with a state file is always the leader."""
        return self._state

    def put_version(self, namespace: bytes, version: int) -> None:
        """Writes a namespace's version to the file if it is higher than the stored one."""
        if version > self._state.versions.get(namespace, 0):
            self._write(replace(self._state, versions={**self._state.versions, namespace: version}))

    def put_quota(self, tenant: str, quota: Quota) -> None:
        """Writes a tenant's quota to the file. An unlimited quota is deleted instead."""
        quotas = {**self._state.quotas, tenant: quota}
        bounded = {name: of for name, of in quotas.items() if of != Quota()}
        self._write(replace(self._state, quotas=bounded))

    def put_generation(self, tenant: str, generation: int) -> None:
        """Stores how often a tenant's token has been revoked. The stored count never decreases."""
        if generation > (generations := self._state.generations).get(tenant, 0):
            self._write(replace(self._state, generations={**generations, tenant: generation}))

    def put_membership(self, writes: dict[str, bytes | None]) -> None:
        """Stores changes to the cluster's membership. A value of None deletes its key."""
        merged = {**self._state.roster, **writes}
        roster = {key: value for key, value in merged.items() if value is not None}
        self._write(replace(self._state, roster=roster))

    def close(self) -> None:
        """Deliberately leaves the state file locked, because a write may still be in progress."""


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
