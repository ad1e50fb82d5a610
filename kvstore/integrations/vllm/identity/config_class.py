"""Describes what a checkpoint's own configuration class decides besides its saved fields."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

from transformers import PretrainedConfig

from kvstore.integrations.remote_code import remote_classes

# These fields of a model's config can differ between copies of the same model.
VOLATILE: Final = ("transformers_version", "_name_or_path")
# Most config classes have constants with these prefixes, which do not affect the KV.
_UNREAD_CONSTANTS: Final = (
    *("_", "model_type", "keys_to_ignore_at_inference", "is_composition", "sub_configs"),
    *("base_model_", "base_config_key", "has_no_defaults_at_init"),
    *("ignore_keys_at_rope_validation", "distributed_config"),
)
# A config class with one of these methods can make up the value of any field.
_FIELD_HOOKS: Final = frozenset(("__getattr__", "__getattribute__", "get_text_config"))
# The `repr` of a function or a plain object has an address, which differs between processes.
_ADDRESS: Final = re.compile(r" at 0x[0-9a-f]+(?=>)")
_NO_ADDRESS: Final = " at an address"


def _config_parts(config: Any, path: str) -> Iterator[tuple[str, Any]]:
    """Yields a configuration and those within it, each with its dotted path."""
    yield path, config
    for name, part in sorted(vars(config).items()):
        if isinstance(part, PretrainedConfig):
            yield from _config_parts(part, f"{path}.{name}")


def class_fields(config: Any, root: str) -> list[str]:
    """Returns `name=value` for what `to_dict` leaves out of a checkpoint's own config class.

    These are its constants, its properties and any dropped fields. A model can read them all.
    """
    found = []
    for path, part in _config_parts(config, root):
        if not (classes := remote_classes([type(part)])):
            continue
        names = {name for holder in (part, *classes) for name in vars(holder)}
        for name in sorted(names - set(part.to_dict())):
            if name.startswith(_UNREAD_CONSTANTS):
                continue
            try:
                value = getattr(part, name)
            except Exception:  # The model cannot read a property that fails either.
                continue
            if not callable(value):
                found.append(f"{path}.{name}={_as_text(value, config.name_or_path)}")
    return found


def deciding_classes(config: Any, *, is_called: bool) -> frozenset[type]:
    """Returns a configuration's own classes, unless `class_fields` describes them in full.

    `is_called` says that a model's own code may call their methods.
    """
    classes = remote_classes(type(part) for _, part in _config_parts(config, ""))
    hooked = any(_FIELD_HOOKS.intersection(vars(kind)) for kind in classes)
    unprintable = any(_NO_ADDRESS in field for field in class_fields(config, ""))
    return classes if is_called or hooked or unprintable else frozenset()


def _as_text(value: object, folder: str) -> str:
    """Returns a text for `value` that is the same in every process, and for every model folder."""
    if isinstance(value, PretrainedConfig):
        return _as_text(without_paths(value.to_dict()), folder)
    if isinstance(value, dict):
        pairs = (_as_text(pair, folder) for pair in value.items())
        return f"{{{', '.join(sorted(pairs))}}}"
    if isinstance(value, set | frozenset):
        return f"{{{', '.join(sorted(_as_text(each, folder) for each in value))}}}"
    if isinstance(value, list | tuple):
        return f"[{', '.join(_as_text(each, folder) for each in value)}]"
    if folder and isinstance(value, str | Path) and Path(value).is_relative_to(folder):
        return f"the model's {Path(value).relative_to(folder)}"
    return _ADDRESS.sub(_NO_ADDRESS, repr(value))


def without_paths(fields: Any) -> Any:
    """Returns a configuration's fields without the `VOLATILE` ones, at any depth."""
    if not isinstance(fields, dict):
        return fields
    return {name: without_paths(each) for name, each in fields.items() if name not in VOLATILE}
