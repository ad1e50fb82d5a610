"""Identifies the files with which a model turns media into embeddings.

A processor's own code may read any file, so every file of the model's folder counts unless it is
known not to. A snapshot in a Hugging Face cache holds only the files that this host has needed so
far. Its commit therefore stands for all of the hub's files, and only edited files are hashed.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import os
from pathlib import Path
from typing import Final

from kvstore.integrations.weights import WEIGHT_SUFFIXES, fingerprint, samples_of

# These are documents, logs and example media.
_UNREAD_SUFFIXES: Final = (
    *(".md", ".pdf", ".ipynb", ".log", ".out", ".jsonl"),
    *(".png", ".jpg", ".jpeg", ".gif", ".webp", ".mp3", ".mp4", ".wav", ".flac"),
)
_WHOLE_BYTES_MAX: Final = 64 << 20  # A larger file is sampled, as weights are.


def commit_digest(commit: str) -> str:
    """Returns the `folder_digest` of an unedited snapshot of this commit."""
    return fingerprint(None, commit)


def folder_digest(folder: Path) -> str:
    """Hashes a model's folder, except for the weights that its fingerprint covers."""
    commit = folder.name if folder.parent.name == "snapshots" else ""
    texts = [commit]
    for path in _files(folder):
        with contextlib.suppress(OSError):  # The engine cannot have read this file either.
            whole = path.stat().st_size <= _WHOLE_BYTES_MAX
            content = path.read_bytes() if whole else samples_of(path)
            if not (commit and path.is_symlink() and (not whole or _is_unedited(path, content))):
                texts.append(f"{path.relative_to(folder)}:{hashlib.sha256(content).hexdigest()}")
    return fingerprint(None, *texts)


def code_repositories(folder: Path) -> set[str]:
    """Returns the other repositories from which this folder's processors take their code.

    An `auto_map` names a class of another repository as "OWNER/NAME--module.Class".
    """
    classes = []
    for path in folder.glob("*config.json"):
        # The engine cannot have followed a file that is unreadable or has no such map.
        with contextlib.suppress(OSError, ValueError, AttributeError):
            for role, named in json.loads(path.read_bytes()).get("auto_map").items():
                if not role.startswith("AutoModel"):
                    classes += named if isinstance(named, list) else [named]
    return {str(named).rpartition("--")[0] for named in classes} - {""}


def _files(folder: Path) -> list[Path]:
    """Returns the files of the folder and of its components, such as an audio encoder."""
    parts = {path.parent for path in folder.glob("*/*config.json")}
    parts -= {path.parent for path in folder.glob("*/trainer_state.json")}  # These are checkpoints.
    paths = [path for path in folder.glob("*") if path.suffix not in WEIGHT_SUFFIXES]
    paths += [path for part in parts if not part.name.startswith(".") for path in part.glob("*")]
    return sorted(
        path
        for path in paths
        if path.suffix not in _UNREAD_SUFFIXES
        and not path.name.startswith(".")
        and os.path.isfile(path)
    )


def _is_unedited(link: Path, content: bytes) -> bool:
    """Returns whether a snapshot's file has the hash after which the cache has named its blob."""
    in_git = hashlib.sha1(b"blob %d\0%b" % (len(content), content), usedforsecurity=False)
    return link.readlink().name in (in_git.hexdigest(), hashlib.sha256(content).hexdigest())
