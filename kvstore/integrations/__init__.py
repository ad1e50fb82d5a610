"""Adapters that connect inference engines and libraries to kvstore.

Each adapter is a module or a package. Modules that have moved into a package can still be imported
by their released names.
"""

from __future__ import annotations

import importlib
import sys
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Final

# These modules were renamed after release 0.3.0. For example, `vllm_keys` became `vllm.keys`.
_MOVED: Final = {
    "mooncake": "buffers nodes objects pins ranges tensors upserts values",
    "sglang": "pages weights",
    "vllm": "blocks chunks events handover hooks keys layers limits link lora_scheduler "
    "lora_worker options plan plugin reports scheduler tier tier_spec versions worker",
}
# These modules of the vLLM adapter moved into its folders after release 0.5.0.
_MOVED_IN_VLLM: Final = {
    "chunks": "tier.chunks",
    "events": "scheduler.events",
    "handover": "scheduler.handover_params",
    "hits": "scheduler.hits",
    "keys": "identity.keys",
    "layers": "worker.layers",
    "limits": "scheduler.limits",
    "lora_scheduler": "scheduler.lora",
    "lora_worker": "worker.lora",
    "queued_steps": "worker.queued_steps",
    "settings": "identity.settings",
    "tier_spec": "tier.spec",
    "variables": "identity.variables",
    "versions": "identity.versions",
}
_ALIASES: Final = {
    f"{__name__}.{package}_{name}": f"{__name__}.{package}.{name}"
    for package, names in _MOVED.items()
    for name in names.split()
}
_ALIASES.update(
    {f"{__name__}.vllm.{old}": f"{__name__}.vllm.{new}" for old, new in _MOVED_IN_VLLM.items()}
)
_ALIASES[f"{__name__}.vllm.pinning"] = "kvstore.pinning"


class _AliasImporter:
    """An import hook that resolves a module's old name to the module at its new location."""

    def find_spec(self, name: str, *_: object) -> ModuleSpec | None:
        # We pass `self` as the loader. mypy expects a Loader subclass, but Python does not.
        return ModuleSpec(name, self) if name in _ALIASES else None  # type: ignore[arg-type]

    def create_module(self, spec: ModuleSpec) -> None:
        """Lets Python create an empty default module, which `exec_module` then replaces."""

    def exec_module(self, module: ModuleType) -> None:
        sys.modules[module.__name__] = importlib.import_module(_ALIASES[module.__name__])


sys.meta_path.append(_AliasImporter())
