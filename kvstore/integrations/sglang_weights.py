"""What SGLang's KV depends on beside its tokens: the weights, and whether they have changed."""

from __future__ import annotations

import functools
import gc
import hashlib
from pathlib import Path
from typing import Any, Final

import torch
from sglang.srt.managers.scheduler_components.weight_updater import SchedulerWeightUpdaterManager
from sglang.srt.runtime_context import get_lora, get_model, get_serving, get_spec

from kvstore.errors import InvalidArgument
from kvstore.integrations.weights import fingerprint, model_name

_SETTINGS: Final = (  # of the server, as far as they change the numbers
    *("dtype", "kv_cache_dtype", "quantization", "quantization_param_path", "modelopt_quant"),
    "json_model_override_args",
)
_ADVICE: Final = 'name the weights yourself, by "weights" in the backend\'s extra config'
_updates_by_name: dict[str, int] = {}  # how many updates had begun when a name was first given


def identify(named: str) -> tuple[str, str]:
    """The model's name, and a fingerprint of its weights, which are `named` unless that is empty.
    Raises InvalidArgument."""
    model, draft = get_model(), get_spec()
    more = [str(getattr(model, name)) for name in _SETTINGS]
    more += [str(get_serving().weight_version), str(draft.speculative_algorithm)]
    sources = [(model.model_path, model.revision)]
    if draft.speculative_algorithm and draft.speculative_draft_model_path:
        sources.append((draft.speculative_draft_model_path, draft.speculative_draft_model_revision))
    if named and _updates_by_name.setdefault(named, updates()) != updates():
        raise InvalidArgument(f'the weights have been updated since they were named "{named}"')
    if named:
        more += [named, str(model.context_length), *(model_name(path) for path, _ in sources)]
    elif updates():
        raise InvalidArgument(f"the weights have been updated since the start; {_ADVICE}")
    elif model.load_format == "dummy":
        raise InvalidArgument(f"--load-format dummy reads no weight files; {_ADVICE}")
    else:
        for path, revision in sources:
            more += _of_files(_folder(path, revision, model.download_dir), model.context_length)
    return model_name(model.model_path), fingerprint(None, *more, *_of_adapters())


def _of_adapters() -> list[str]:
    """SGLang's hash knows the adapters of --lora-paths by name and path, which a retrained one
    keeps. So the bytes that it has loaded for them count. One that it loads later, also one of
    these again, gets a random id, and so shares nothing."""
    settings = get_lora()
    if not settings.lora_paths:
        return []
    from sglang.srt.lora.lora_manager import LoRAManager

    # SGLang gives a backend no way to its model runner, and freezes its objects after the start.
    frozen = gc.get_freeze_count()
    gc.unfreeze()
    managers = [each for each in gc.get_objects() if issubclass(type(each), LoRAManager)]
    if frozen:
        gc.freeze()
    if not managers:
        raise InvalidArgument(
            "the LoRA adapters that SGLang has loaded are not found in this process; load them "
            "by /load_lora_adapter in place of --lora-paths"
        )
    loaded = {name: adapter for manager in managers for name, adapter in manager.loras.items()}
    ids = sorted(loaded.keys() & {ref.lora_id for ref in settings.lora_paths})
    return [
        *ids,
        *(_digest(loaded[each]) for each in ids),
        str(sorted(settings.lora_target_modules or ())),
    ]


def _digest(adapter: Any) -> str:
    digest = hashlib.sha256(repr(adapter.scaling).encode())
    of_layers = [layer.weights for layer in adapter.layers]
    for weights in (*of_layers, adapter.embedding_layers, adapter.added_tokens_embeddings):
        for name, tensor in sorted(weights.items()):
            digest.update(repr((name, tensor.dtype, tensor.shape)).encode())
            digest.update(tensor.detach().contiguous().view(torch.uint8).numpy())
    return digest.hexdigest()


def _of_files(folder: Path, context_length: int | None) -> list[str]:
    try:
        config = (folder / "config.json").read_text()
        # LongRoPE chooses its factors by the context's length.
        return [fingerprint(folder), config, str(context_length if "longrope" in config else "")]
    except (InvalidArgument, OSError):
        raise InvalidArgument(f"{folder} lacks config.json or weight files; {_ADVICE}") from None


def _folder(path: str, revision: str | None, download_dir: str | None) -> Path:
    """Where SGLang has the files. Nothing is downloaded."""
    if Path(path).is_dir():
        return Path(path)
    from huggingface_hub import snapshot_download

    where = {"revision": revision, "cache_dir": download_dir, "local_files_only": True}
    try:
        # The hub lists files that SGLang leaves out, and would call the snapshot incomplete.
        return Path(snapshot_download(path, ignore_patterns="*", **where))
    except (OSError, ValueError) as error:
        raise InvalidArgument(f"the files of {path} are not found ({error}); {_ADVICE}") from error


def updates() -> int:
    """How many updates of the weights this process has begun since the first call.

    SGLang tells a storage backend nothing of them, and goes on asking it for the same pages. So the
    one method that all kinds of update pass through is wrapped.
    """
    begin = SchedulerWeightUpdaterManager._observe_weight_load
    if not hasattr(begin, "kvstore_updates"):

        @functools.wraps(begin)
        def counted(*arguments: Any) -> Any:
            vars(counted)["kvstore_updates"] += 1
            return begin(*arguments)

        vars(counted)["kvstore_updates"] = 0
        SchedulerWeightUpdaterManager._observe_weight_load = counted
    return int(SchedulerWeightUpdaterManager._observe_weight_load.kvstore_updates)
