"""Defines which SGLang releases the backend accepts.

Before SGLang 1.0, each patch version counts as a separate release.
"""

from __future__ import annotations

import re
from typing import Final

from kvstore.integrations.releases import Releases, minor_of

# This is the oldest supported SGLang. It can still load the blocks that kvstore 0.3.0 saved.
_OLDEST: Final = (0, 5, 23)


def _numbers(version: str) -> tuple[int, ...]:
    return tuple(map(int, re.findall(r"\d+", version)[:3]))


def is_oldest(version: str) -> bool:
    """Returns whether `version` is exactly the oldest tested SGLang release."""
    return _numbers(version) == _OLDEST and ".dev" not in version


class _SglangReleases(Releases):
    @property
    def tested(self) -> str:
        return "{}.{}.{} to {}.{}".format(*_OLDEST, *self.newest)

    def check(self, version: str) -> None:
        if _numbers(version) < _OLDEST:
            raise self.refusal(version, "is too old")

    def warning(self, version: str) -> str:
        untested = minor_of(version) == self.oldest and not is_oldest(version)
        return self.untested(version) if untested else super().warning(version)

    def namespace_facts(self, version: str) -> list[str]:
        if minor_of(version) == self.oldest and not is_oldest(version):
            return [f"{self.engine} {version}"]
        return super().namespace_facts(version)


SGLANG: Final = _SglangReleases(
    "KvstoreHiCache", "SGLang", (0, 5), (1, 0), shared_until=(0, 5), literal_until=(1, 0)
)
