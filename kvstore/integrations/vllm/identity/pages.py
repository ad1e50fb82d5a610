"""Names the pages whose bytes depend on more than the model and its settings.

All GPUs write unquantised heads, latents and recurrent states alike, so unlike hosts can share
them. For other pages, the kernel decides on the number format, the order of the scales and the
basis of an indexer's keys. We call those pages *coded*. They are named by what vLLM has resolved.
"""

from __future__ import annotations

from typing import Any, Final

from vllm.platforms import current_platform

from kvstore.integrations.vllm import internals
from kvstore.integrations.vllm.internals import Layer

# With these backends, vLLM does not promise a cold run's results after a hit. It then turns its
# own prefix cache off under VLLM_BATCH_INVARIANT.
_VARIANT_BACKENDS: Final = ("FLASHINFER", "TRITON_MLA")


def is_coded(vllm_config: Any, form: Layer, layer: str) -> bool:
    """Returns whether a layer's pages are quantised, an indexer's, or of an unknown kind."""
    if form.kind == "state":
        return form.foreign or any(dtype.itemsize == 1 for dtype in form.spec.dtypes)
    quantised = form.spec.dtype.itemsize == 1 or internals.is_quantised(form.spec)
    return form.foreign or quantised or internals.is_indexer(vllm_config, layer)


def gpu_facts() -> list[str]:
    """Returns the GPU's vendor and architecture, and the type that "fp8" means on it.

    The list is empty on a CPU, whose instruction set is named with each layout that it affects.
    """
    if current_platform.is_cpu():
        return []
    capability = internals.device_capability()
    architecture = capability or current_platform.get_device_name()
    return [f"{current_platform.device_name} {architecture}", str(current_platform.fp8_dtype())]


def why_hits_vary(backends: list[str] | None) -> str:
    """Returns the reason why a hit could change the answers of a batch-invariant engine, or "".

    `backends` lists the engine's attention backends. It is None if they are not known.
    """
    if not internals.environment("VLLM_BATCH_INVARIANT") or current_platform.is_cpu():
        return ""
    promise = "a hit may change an answer despite VLLM_BATCH_INVARIANT"
    if backends is None:
        return f"{promise} with some attention backends; name yours by --attention-backend"
    if found := sorted(set(backends).intersection(_VARIANT_BACKENDS)):
        return f"{promise} with the backend {found[0]}; choose another by --attention-backend"
    return ""
