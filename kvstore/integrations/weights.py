"""What names a model in its blocks' keys: its name, and a fingerprint of its weights, so that
another fine-tune of the same name finds no blocks.

The fingerprint reads a few MiB of each file, spread over it: training changes nearly every number.
What changes only a few small tensors may go unseen; then name the weights.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from kvstore.errors import InvalidArgument

_SUFFIXES: Final = (".safetensors", ".bin", ".pt", ".pth", ".gguf")
_SAMPLES: Final = 64  # a file
_SAMPLE_BYTES: Final = 32 << 10
_OF_TRAINERS: Final = re.compile(
    r"(training_args|optimizer|scheduler|scaler|rng_state(_\d+)?)\.\w+"
)
_PICKLED_COPY: Final = re.compile(r"pytorch_model.*\.bin|consolidated.*\.pth")
_OF_SAFETENSORS: Final = ("auto", "hf", "safetensors", "fastsafetensors", "runai_streamer")


@dataclass(frozen=True, slots=True)
class Identity:
    """A fingerprint, and what went into it by the names that a user knows."""

    fingerprint: str
    facts: dict[str, str]


def setting_facts(settings: Iterable[str]) -> list[tuple[str, str]]:
    """Each `name=value` under its name."""
    return [(setting.partition("=")[0], setting) for setting in settings]


def config_facts(name: str, fields: object) -> dict[str, str]:
    """Each field of a model's configuration under its path."""
    if not isinstance(fields, dict):
        return {name: repr(fields)}
    nested = (config_facts(f"{name}.{key}", fields[key]) for key in sorted(fields, key=str))
    return {path: text for facts in nested for path, text in facts.items()}


def model_name(named: str) -> str:
    """The last part of a folder's or a repository's name.

    Engines without network name the folder in which Hugging Face keeps a repository:
    .../models--OWNER--NAME/snapshots/COMMIT.
    """
    folder = Path(named) if Path(named).name else Path(named).absolute()
    if folder.parent.name == "snapshots":
        return folder.parents[1].name.rpartition("--")[2]
    return folder.name


def fingerprint(folder: Path | None, *more: str) -> str:
    """Of the weight files in `folder`, if one is given, and of what else changes the numbers.

    The folder's own name plays no part. Raises InvalidArgument if no weights are there.
    """
    return identity_of(folder, [("", text) for text in more]).fingerprint


def identity_of(
    folder: Path | None, more: Iterable[tuple[str, str]], load_format: str | None = None
) -> Identity:
    """The same, where each text has a name. With the engine's `load_format`, files that it is sure
    not to load are left out."""
    digest, facts = hashlib.sha256(), {}
    for name, text in more:
        digest.update(f"{len(text)}:{text}".encode())
        facts[name] = text
    for path in _weight_files(folder, load_format) if folder else ():
        size = path.stat().st_size
        sampled = bytearray(f"{path.name}:{size}".encode())
        with path.open("rb") as file:
            for sample in range(_SAMPLES):
                file.seek(max(0, size - _SAMPLE_BYTES) * sample // (_SAMPLES - 1))
                sampled += file.read(_SAMPLE_BYTES)
        digest.update(sampled)
        facts[f"the file {path.name}"] = hashlib.sha256(sampled).hexdigest()
    return Identity(digest.hexdigest()[:32], facts)


def _weight_files(folder: Path, load_format: str | None) -> list[Path]:
    files = sorted(path for path in folder.iterdir() if path.suffix in _SUFFIXES)
    if load_format is not None:
        files = [path for path in files if not _OF_TRAINERS.fullmatch(path.name)]
    if load_format in _OF_SAFETENSORS and any(path.match("model*.safetensors") for path in files):
        files = [path for path in files if not _PICKLED_COPY.fullmatch(path.name)]
    if not files:
        raise InvalidArgument(
            f"{folder} has no weight files ({', '.join(_SUFFIXES)}); name the weights yourself, by "
            '"weights" in kv_connector_extra_config'
        )
    return files
