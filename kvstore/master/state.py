"""What must outlive a master: the namespaces' versions, and the tenants' quotas and revocations. A
single master keeps them in a file; several keep them in etcd (etcd.py), which also says who leads.

Threads: one at a time. Every call may block, and raises StateUnavailable.
"""

from __future__ import annotations

import json
import os
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any, Final, Protocol

from kvstore.errors import InvalidArgument, KvstoreError

FOR_EVER: Final = 2**63 - 1
VERSION_MAX: Final = 2**32 - 1
QUOTA_MAX: Final = 2**62
FILE_FORMAT: Final = 1


class StateUnavailable(KvstoreError):
    """The state cannot be read or written now."""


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

    def close(self) -> None:
        """Lets another master lead."""


class FileState:
    """A JSON file, which is made if it is missing. Raises InvalidArgument."""

    def __init__(self, path: Path) -> None:
        self._path = path.absolute()
        self._versions: dict[bytes, int] = {}
        self._quotas: dict[str, Quota] = {}
        self._generations: dict[str, int] = {}
        try:
            if self._path.exists():
                self._read(json.loads(self._path.read_bytes()))
            self._write(self._versions, self._quotas, self._generations)
        except (OSError, StateUnavailable) as error:
            raise InvalidArgument(f"--state {path}: {error}") from None
        except (ValueError, KeyError, TypeError, AttributeError):
            raise InvalidArgument(f"--state {path} is no master's state; name another") from None

    def _read(self, stored: Any) -> None:
        if stored["format"] != FILE_FORMAT:
            raise StateUnavailable("it is of a later version of kvstore")
        self._versions = {bytes.fromhex(name): int(at) for name, at in stored["versions"].items()}
        self._quotas = {tenant: Quota(**most) for tenant, most in stored["quotas"].items()}
        self._generations = {name: int(at) for name, at in stored.get("revocations", {}).items()}
        numbers = (*self._versions.values(), *self._generations.values())
        if not all(0 < number <= VERSION_MAX for number in numbers):
            raise ValueError("a version or generation is out of range")

    def _write(
        self, versions: dict[bytes, int], quotas: dict[str, Quota], generations: dict[str, int]
    ) -> None:
        stored = {
            "format": FILE_FORMAT,
            "versions": {name.hex(): version for name, version in versions.items()},
            "quotas": {tenant: asdict(quota) for tenant, quota in quotas.items()},
            "revocations": generations,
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
        self._versions, self._quotas, self._generations = versions, quotas, generations

    def sync(self, nodes: int) -> Synced:  # noqa: ARG002 - there is no other master
        """The only master leads for ever."""
        return Synced(self._versions, self._quotas, self._generations)

    def put_version(self, namespace: bytes, version: int) -> None:
        """See `State`."""
        if version > self._versions.get(namespace, 0):
            self._write({**self._versions, namespace: version}, self._quotas, self._generations)

    def put_quota(self, tenant: str, quota: Quota) -> None:
        """See `State`."""
        quotas = {**self._quotas, tenant: quota}
        bounded = {name: of for name, of in quotas.items() if of != Quota()}
        self._write(self._versions, bounded, self._generations)

    def put_generation(self, tenant: str, generation: int) -> None:
        """See `State`."""
        if generation > self._generations.get(tenant, 0):
            self._write(self._versions, self._quotas, {**self._generations, tenant: generation})

    def close(self) -> None:
        """Nothing is held."""
