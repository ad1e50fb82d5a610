"""Identifies a model in block keys by its name and a fingerprint of its weights.

The fingerprint keeps two fine-tunes with the same name from sharing blocks. It samples 2 MiB spread
across each file, which is enough because training changes nearly every value.

A change to only a few small tensors may go unnoticed. Users must then set the "weights" option.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import os
import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from kvstore.errors import InvalidArgument

WEIGHT_SUFFIXES: Final = (".safetensors", ".bin", ".pt", ".pth", ".gguf")
_PRIVATE: Final = "\0unknown weights "
_SAMPLES: Final = 64  # Each weight file is sampled at 64 evenly spaced offsets for hashing.
_SAMPLE_BYTES: Final = 32 << 10
_TRAINER_STATE_FILES: Final = re.compile(
    r"(training_args|optimizer|scheduler|scaler|rng_state(_\d+)?)\.\w+"
)
_PICKLED_COPY: Final = re.compile(r"pytorch_model.*\.bin|consolidated.*\.pth")
_SAFETENSORS_LOAD_FORMATS: Final = (
    "auto",
    "hf",
    "safetensors",
    "fastsafetensors",
    "runai_streamer",
)
_MISTRAL_FILES: Final = "consolidated*.safetensors"
# Many indexes leave out this file. It adds a draft's layers, and replaces none of the model's.
_MTP_FILE: Final = re.compile(r"(model[-_])?mtp\.safetensors")
# These formats read only the files with these names, and ignore the folder's other weights.
_CHOOSING_LOAD_FORMATS: Final = {
    "pt": ("*.pt",),
    "sharded_state": ("model-rank-*", "model-pp-*"),
    "runai_streamer_sharded": ("model-rank-*", "model-pp-*"),
}


@dataclass(frozen=True, slots=True)
class Identity:
    """A hash that identifies a model's weights and settings.

    `facts` lists each input of the hash under a readable name, so users can see why hashes differ.
    """

    fingerprint: str
    facts: dict[str, str]


def setting_facts(settings: Iterable[str]) -> list[tuple[str, str]]:
    """Turns each string "name=value" into the pair ("name", "name=value")."""
    return [(setting.partition("=")[0], setting) for setting in settings]


def config_facts(name: str, fields: object) -> dict[str, str]:
    """Flattens a model's nested configuration into a dict that is keyed by dotted paths."""
    if not isinstance(fields, dict):
        return {name: repr(fields)}
    nested = (config_facts(f"{name}.{key}", fields[key]) for key in sorted(fields, key=str))
    return {path: text for facts in nested for path, text in facts.items()}


def private_name() -> str:
    """Returns a name that no other engine has, for weights that nothing else identifies."""
    return f"{_PRIVATE}{os.urandom(16).hex()}"


def is_private(weights: Identity) -> bool:
    """Returns whether these weights have a name from `private_name`."""
    return weights.facts.get('the option "weights"', "").startswith(_PRIVATE)


def reads_tokenizer(fields: Mapping[str, Any]) -> bool:
    """Returns whether a model with this configuration computes other KV with another tokenizer.

    DeepSeek's Engram layers build a compressed vocabulary from the tokenizer.
    """
    parts = (fields, *(each for each in fields.values() if isinstance(each, dict)))
    return any(part.get("engram_compressed_vocab_size") for part in parts)


def model_name(named: str) -> str:
    """Returns the last component of a model's folder or repository name.

    For the Hugging Face cache folder .../models--OWNER--NAME/snapshots/COMMIT, returns NAME.
    """
    folder = Path(named) if Path(named).name else Path(named).absolute()
    if folder.parent.name == "snapshots":
        return folder.parents[1].name.rpartition("--")[2]
    return folder.name


def fingerprint(folder: Path | None, *more: str) -> str:
    """Hashes the weight files in `folder`, if one is given, together with the strings in `more`.

    The folder's name does not affect the result. Raises InvalidArgument if it has no weight files.
    """
    return identity_of(folder, [("", text) for text in more]).fingerprint


def files_digest(folder: Path, pattern: str) -> str:
    """Hashes the whole of each file that matches `pattern`. Returns "" if there is none."""
    texts = []
    for path in sorted(folder.glob(pattern)):
        with contextlib.suppress(OSError):  # The engine cannot have read this file either.
            texts.append(f"{path.name}:{hashlib.sha256(path.read_bytes()).hexdigest()}")
    return fingerprint(None, *texts) if texts else ""


def identity_of(
    folder: Path | None, more: Iterable[tuple[str, str]], load_format: str | None = None
) -> Identity:
    """Hashes the weight files in `folder` together with the (name, text) pairs in `more`.

    If `load_format` is given, only the files that the engine would load are hashed.
    """
    digest, facts = hashlib.sha256(), {}
    for name, text in more:
        digest.update(f"{len(text)}:{text}".encode())
        facts[name] = text
    for path in _weight_files(folder, load_format) if folder else ():
        sampled = samples_of(path)
        digest.update(sampled)
        facts[f"the file {path.name}"] = hashlib.sha256(sampled).hexdigest()
    return Identity(digest.hexdigest()[:32], facts)


def samples_of(path: Path) -> bytes:
    """Returns a file's name, its size and 2 MiB that are spread across it."""
    size = path.stat().st_size
    sampled = bytearray(f"{path.name}:{size}".encode())
    with path.open("rb") as file:
        for sample in range(_SAMPLES):
            file.seek(max(0, size - _SAMPLE_BYTES) * sample // (_SAMPLES - 1))
            sampled += file.read(_SAMPLE_BYTES)
    return bytes(sampled)


def choice_facts(
    load_format: str, folder: Path, *, prefers_mistral: bool = False
) -> list[tuple[str, str]]:
    """Returns what to hash if the folder has several sets of weights, of which this format or the
    checkpoint's index chooses one.

    `prefers_mistral` says whether the engine's "auto" reads Mistral's files if there are others.
    """
    usual = {*folder.glob("*.safetensors"), *folder.glob("pytorch_model*.bin")}
    if patterns := _CHOOSING_LOAD_FORMATS.get(load_format):
        reads_all = all(any(map(path.match, patterns)) for path in usual)
        return [] if reads_all else [("--load-format", f"only {patterns[0]}")]
    facts, listed, of_mistral = [], _listed_shards(folder), set(folder.glob(_MISTRAL_FILES))
    reads_mistral = prefers_mistral if load_format == "auto" else load_format == "mistral"
    if of_mistral and (usual | listed) - of_mistral and reads_mistral != prefers_mistral:
        facts.append(("--load-format", f"{'only' if reads_mistral else 'no'} {_MISTRAL_FILES}"))
    offered = set(folder.glob("*.safetensors")) - of_mistral
    if of_mistral and reads_mistral:
        offered, listed = of_mistral, _listed_shards(folder, "consolidated")
    if listed and not all(_MTP_FILE.fullmatch(path.name) for path in offered - listed):
        facts.append(("the index's files", " ".join(sorted(path.name for path in listed))))
    return facts


def _listed_shards(folder: Path, stem: str = "model") -> set[Path]:
    """Returns the weight files that the checkpoint's index lists."""
    try:
        names = json.loads((folder / f"{stem}.safetensors.index.json").read_bytes())["weight_map"]
        paths = {folder / name for name in names.values()}
    except (OSError, ValueError, LookupError, TypeError, AttributeError):
        return set()  # An engine cannot follow a missing or damaged index either.
    return {path for path in paths if path.is_file()}


def _weight_files(folder: Path, load_format: str | None) -> list[Path]:
    files = sorted(path for path in folder.iterdir() if path.suffix in WEIGHT_SUFFIXES)
    files += sorted(path for path in _listed_shards(folder) if path.parent != folder)
    if load_format is not None:
        files = [path for path in files if not _TRAINER_STATE_FILES.fullmatch(path.name)]
    if load_format in _SAFETENSORS_LOAD_FORMATS and any(
        path.match("model*.safetensors") for path in files
    ):
        files = [path for path in files if not _PICKLED_COPY.fullmatch(path.name)]
    if not files:
        raise InvalidArgument(
            f"{folder} has no weight files ({', '.join(WEIGHT_SUFFIXES)}); name the weights "
            'yourself, by "weights" in kv_connector_extra_config'
        )
    return files
