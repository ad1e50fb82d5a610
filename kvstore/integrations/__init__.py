"""The adapters, by engine or library: its calls in terms of a store. Each has a package or a file
prefix. Modules that have moved into a package can still be imported by their released names.
"""

from __future__ import annotations

import importlib
import sys
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Final

# By package, the modules PACKAGE.NAME that release 0.3.0 had as PACKAGE_NAME.
_MOVED: Final = {
    "mooncake": "buffers nodes objects pins ranges tensors upserts values",
    "sglang": "pages weights",
    "vllm": "blocks chunks events handover hooks keys layers limits link lora_scheduler "
    "lora_worker options plan plugin reports scheduler tier tier_spec versions worker",
}
_ALIASES: Final = {
    f"{__name__}.{package}_{name}": f"{__name__}.{package}.{name}"
    for package, names in _MOVED.items()
    for name in names.split()
}


class _AliasImporter:
    """Imports a released name as the very module that has its code now."""

    def find_spec(self, name: str, *_: object) -> ModuleSpec | None:
        # mypy wants a subclass of Loader, but Python needs only the two methods below.
        return ModuleSpec(name, self) if name in _ALIASES else None  # type: ignore[arg-type]

    def create_module(self, spec: ModuleSpec) -> None:
        """Python makes an empty module, which `exec_module` replaces."""

    def exec_module(self, module: ModuleType) -> None:
        sys.modules[module.__name__] = importlib.import_module(_ALIASES[module.__name__])


sys.meta_path.append(_AliasImporter())
