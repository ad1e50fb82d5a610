"""Decides whether a model's folder identifies the weights that vLLM's loader will read.

A loader may take the weights from anywhere: another process, a URI among its options, or a cache.
So the folder counts only for vLLM's own loaders that are known to read it, with options that cannot
point elsewhere.
"""

from __future__ import annotations

from typing import Any, Final

from kvstore.integrations.vllm import internals

_FOLDER_FORMATS: Final = (
    *("auto", "hf", "safetensors", "fastsafetensors", "instanttensor", "runai_streamer", "mistral"),
    *("pt", "sharded_state", "runai_streamer_sharded", "bitsandbytes"),
)
# These options set threads, buffers and checks.
_HARMLESS_OPTIONS: Final = frozenset(
    (
        *("enable_multithread_load", "num_threads", "enable_weights_track"),
        *("concurrency", "distributed", "memory_limit"),
    )
)


def why_unknown(load_config: Any) -> str:
    """Returns the reason why this loader may not read the model's folder, or "" if it does."""
    name, options = str(load_config.load_format), load_config.model_loader_extra_config or {}
    if name not in (*_FOLDER_FORMATS, "dummy") or not internals.is_own_loader(name):
        return f"--load-format {name} may take the weights from elsewhere than the model's folder"
    given = options.keys() if isinstance(options, dict) else {type(options).__name__}
    if others := sorted(given - _HARMLESS_OPTIONS):
        return f"--model-loader-extra-config has {others[0]}, which may name other weights"
    return ""
