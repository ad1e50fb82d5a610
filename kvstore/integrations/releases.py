"""Which releases of an engine an adapter accepts, and what keeps their blocks apart.

1. A release below the tested ones is refused, and so is one that lacks a name that guards the KV.
2. Each minor release has a namespace of its own, since a layout or a default can change unseen.
3. A setting that is not known to leave the KV alone enters the namespace, unless it is the default.
   The environment variables that the engine declares are settings too.

Pure values. No engine is imported.
"""

from __future__ import annotations

import dataclasses
import enum
import re
from collections.abc import Container, Mapping
from dataclasses import dataclass
from typing import Any, Final, TypeAlias

from kvstore.errors import InvalidArgument

Minor: TypeAlias = tuple[int, int]


def minor_of(version: str) -> Minor:
    """(0, 36) of "0.36.1+cpu". A version without numbers counts as older than all."""
    numbers = re.match(r"(\d+)\.(\d+)", version)
    return (int(numbers[1]), int(numbers[2])) if numbers else (0, 0)


@dataclass(frozen=True, slots=True)
class Releases:
    """The minor releases of `engine` that `adapter` is tested with. Those up to `shared_until`
    keep the namespace that they had in kvstore 0.3.0. Those up to `literal_until` keep the keys
    of 0.4.0, which cover files that are not loaded, and a dtype as it is spelt."""

    adapter: str
    engine: str
    oldest: Minor
    newest: Minor
    shared_until: Minor
    literal_until: Minor

    @property
    def tested(self) -> str:
        """As in "0.31 to 0.36"."""
        return "{}.{} to {}.{}".format(*self.oldest, *self.newest)

    def refusal(self, version: str, why: str) -> InvalidArgument:
        """One sentence with the version, the tested range and what to do."""
        return InvalidArgument(
            f"{self.adapter} cannot run on {self.engine} {version}, which {why}; install "
            f"{self.engine} {self.tested}, or a kvstore that is tested with yours"
        )

    def check(self, version: str) -> None:
        """Raises InvalidArgument if that version is too old."""
        if minor_of(version) < self.oldest:
            raise self.refusal(version, "is too old")

    def warning(self, version: str) -> str:
        """What to tell the user of a version that is accepted but not tested; else empty."""
        tested = minor_of(version) <= self.newest and ".dev" not in version
        return "" if tested else self.untested(version)

    def untested(self, version: str) -> str:
        """The words of that warning."""
        return (
            f"{self.adapter} is tested with the releases {self.tested} of {self.engine}, not with "
            f"{version}; its blocks get a namespace of their own"
        )

    def is_literal(self, version: str) -> bool:
        """Whether its keys differ between engines that differ only in such forms."""
        return minor_of(version) <= self.literal_until

    def namespace_facts(self, version: str) -> list[str]:
        """What a namespace must cover of this version. A development build is numbered after the
        last release, but may be nearly the next one."""
        if ".dev" in version:
            return [f"{self.engine} {version}"]
        minor = minor_of(version)
        return ["{} {}.{}".format(self.engine, *minor)] if minor > self.shared_until else []


VLLM: Final = Releases(
    "KvstoreConnector", "vLLM", (0, 31), (0, 36), shared_until=(0, 33), literal_until=(0, 36)
)
VLLM_TIER: Final = dataclasses.replace(VLLM, adapter="KvstoreTier", oldest=(0, 32))


def variable_names(prefix: str, text: str) -> frozenset[str]:
    """The words of `text`, each with the prefix. A word that begins with "=" takes none."""
    return frozenset(word[1:] if word[0] == "=" else prefix + word for word in text.split())


def unknown_settings(
    values: Mapping[str, object], defaults: Mapping[str, object], known: Container[str]
) -> list[str]:
    """`name=value` of each setting that is not `known`, and has no default or another value."""
    texts = {name: _text(value) for name, value in values.items() if name not in known}
    return [
        f"{name}={text}"
        for name, text in sorted(texts.items())
        if name not in defaults or text != _text(defaults[name])
    ]


def _text(value: Any) -> str:
    """Equal for equal values in all processes, unless a `repr` has an address: that separates."""
    if isinstance(value, enum.Enum):
        return _text(value.value)
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        return _text({each.name: getattr(value, each.name) for each in dataclasses.fields(value)})
    if isinstance(value, Mapping):
        return f"{{{', '.join(sorted(f'{_text(k)}: {_text(v)}' for k, v in value.items()))}}}"
    if isinstance(value, set | frozenset):
        return f"{{{', '.join(sorted(map(_text, value)))}}}"
    if isinstance(value, list | tuple):
        return f"[{', '.join(map(_text, value))}]"
    return repr(value)
