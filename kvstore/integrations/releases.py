"""Decides which engine releases an adapter accepts, and which engines may share blocks.

1. A release is refused if it is older than the tested ones, or lacks an API that the adapter needs
   to prevent wrong KV.
2. Each minor release gets its own namespace, since layouts and defaults can change silently.
3. A non-default setting is hashed into the namespace unless it is known not to affect the KV. The
   environment variables that the engine declares count as settings.

This module does no I/O and imports no engine.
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
    """Parses "0.36.1+cpu" into (0, 36). An unparsable version becomes (0, 0)."""
    numbers = re.match(r"(\d+)\.(\d+)", version)
    return (int(numbers[1]), int(numbers[2])) if numbers else (0, 0)


@dataclass(frozen=True, slots=True)
class Releases:
    """The range of an engine's minor releases that an adapter is tested with."""

    adapter: str
    engine: str
    oldest: Minor
    newest: Minor
    # The next two fields preserve old key formats, so that caches survive a kvstore upgrade.
    # `shared_until` is the last engine release that uses the unversioned keys of kvstore 0.3.0.
    shared_until: Minor
    # For engine releases up to `literal_until`, block keys are computed as in kvstore 0.4.0.
    literal_until: Minor

    @property
    def tested(self) -> str:
        """Returns the tested range as text, such as "0.31 to 0.36"."""
        return "{}.{} to {}.{}".format(*self.oldest, *self.newest)

    def refusal(self, version: str, why: str) -> InvalidArgument:
        """Builds the exception for an unsupported engine version."""
        return InvalidArgument(
            f"{self.adapter} cannot run on {self.engine} {version}, which {why}; install "
            f"{self.engine} {self.tested}, or a kvstore that is tested with yours"
        )

    def check(self, version: str) -> None:
        """Raises InvalidArgument if the engine version is older than the tested range."""
        if minor_of(version) < self.oldest:
            raise self.refusal(version, "is too old")

    def warning(self, version: str) -> str:
        """Returns a warning if the version is accepted but untested, and "" otherwise."""
        tested = minor_of(version) <= self.newest and ".dev" not in version
        return "" if tested else self.untested(version)

    def untested(self, version: str) -> str:
        """Returns the text of the warning about an untested engine version."""
        return (
            f"{self.adapter} is tested with the releases {self.tested} of {self.engine}, not with "
            f"{version}; its blocks get a namespace of their own"
        )

    def is_literal(self, version: str) -> bool:
        """Returns whether this engine version still uses the key format of kvstore 0.4.0.

        We keep that format so that old caches stay valid. It takes settings literally: "half" and
        "float16" give different keys, and even unused weight files affect the keys.
        """
        return minor_of(version) <= self.literal_until

    def namespace_facts(self, version: str) -> list[str]:
        """Returns the engine version strings to hash into the namespace."""
        # A development build may compute different KV, so it gets a namespace of its own.
        if ".dev" in version:
            return [f"{self.engine} {version}"]
        minor = minor_of(version)
        return ["{} {}.{}".format(self.engine, *minor)] if minor > self.shared_until else []


VLLM: Final = Releases(
    "KvstoreConnector", "vLLM", (0, 31), (0, 36), shared_until=(0, 33), literal_until=(0, 36)
)
VLLM_TIER: Final = dataclasses.replace(VLLM, adapter="KvstoreTier", oldest=(0, 32))


def variable_names(prefix: str, text: str) -> frozenset[str]:
    """Splits `text` into environment variable names, and prepends `prefix` to each.

    A word that is written as "=NAME" becomes NAME, without the prefix.
    """
    return frozenset(word[1:] if word[0] == "=" else prefix + word for word in text.split())


def unknown_settings(
    values: Mapping[str, object], defaults: Mapping[str, object], known: Container[str]
) -> list[str]:
    """Returns `name=value` for each non-default setting, skipping the names in `known`."""
    texts = {name: _text(value) for name, value in values.items() if name not in known}
    return [
        f"{name}={text}"
        for name, text in sorted(texts.items())
        if name not in defaults or text != _text(defaults[name])
    ]


def _text(value: Any) -> str:
    """Formats a setting's value as canonical text for hashing."""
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
    # `repr` may differ between runs. At worst that causes a cache miss, never a wrong hit.
    return repr(value)
