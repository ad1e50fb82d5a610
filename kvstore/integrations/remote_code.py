"""Identifies the code that transformers imports from a checkpoint or from another repository.

Such code can change the KV although the weights and the configuration's fields stay the same.
"""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path, PurePosixPath

from kvstore.integrations.weights import files_digest, fingerprint


def remote_classes(kinds: Iterable[type]) -> frozenset[type]:
    """Returns those of these classes and of their bases that are a checkpoint's own code."""
    bases = (base for kind in kinds for base in kind.__mro__)
    return frozenset(base for base in bases if base.__module__.startswith("transformers_modules."))


def code_digest(kinds: Iterable[type]) -> str:
    """Hashes the modules of `remote_classes` and their relative imports, or returns "" if this
    host lacks one.

    It reads the copies that transformers has imported, from whichever repository and revision.
    """
    from transformers import dynamic_module_utils as modules

    # `sys.modules` may lack the module, because vLLM sends a class to its processes by value.
    cache = Path(modules.HF_MODULES_CACHE)
    own = {cache / f"{kind.__module__.replace('.', '/')}.py" for kind in kinds}
    try:
        imported = {Path(each) for file in own for each in modules.get_relative_import_files(file)}
    except OSError:
        return ""
    digests = {files_digest(file.parent, file.name) for file in own | imported}
    return fingerprint(None, *sorted(digests))


def place_of(named: str, model: str) -> tuple[str, str]:
    """Returns the repository and a pattern for the files of a class that an `auto_map` names.

    The name has the form "[REPOSITORY--][FOLDER/]module.Class". transformers lets such a module
    import only the modules of its own folder.
    """
    repository, _, module = named.rpartition("--")
    return repository or model, str(PurePosixPath(module).with_name("*.py"))
