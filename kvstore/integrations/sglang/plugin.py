"""An SGLang plugin that lets the backend attach under decode context parallelism (DCP).

With DCP, SGLang accepts only backends named "file" or "mooncake". kvstore handles the same calls as
"mooncake", so it uses that name while it is being attached. SGLang's other checks still run. Other
backends, and servers without DCP, are not affected.
"""

from __future__ import annotations

from collections.abc import Callable
from contextvars import ContextVar
from typing import Any, Final

from kvstore.integrations.releases import minor_of
from kvstore.integrations.sglang.internals import dcp_size, guarded, hook_attachment, sglang_version
from kvstore.integrations.sglang.versions import SGLANG

_OWN_NAME: Final = "dynamic"
_ADMITTED_NAME: Final = "mooncake"
_renamed: Final = ContextVar("kvstore_renamed", default=False)


def register() -> None:
    """Patches SGLang so that kvstore can be used with decode context parallelism.

    Only the newest tested SGLang release is patched. SGLang calls this function in every process,
    even if kvstore is not used.
    """
    if minor_of(sglang_version()) == SGLANG.newest:
        hook_attachment(_attach, _create)


def _attach(attach: Callable[..., None], controller: Any, *given: Any, **named: Any) -> None:
    module = (named.get("storage_backend_extra_config") or {}).get("module_path", "")
    ours = named.get("storage_backend") == _OWN_NAME and module.startswith(__package__)
    with guarded():
        renames = ours and dcp_size() > 1
    if not renames:
        attach(controller, *given, **named)
        return
    before = _renamed.set(True)
    try:
        attach(controller, *given, **named | {"storage_backend": _ADMITTED_NAME})
    finally:
        _renamed.reset(before)
    controller.storage_backend_type = _OWN_NAME


def _create(
    create: Callable[..., Any], factory: type, backend_name: str, *given: Any, **named: Any
) -> Any:
    return create(factory, _OWN_NAME if _renamed.get() else backend_name, *given, **named)
