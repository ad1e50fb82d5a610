"""Computes the inputs of block keys other than the tokens: weights, settings and extra keys."""

from __future__ import annotations

import json
from collections.abc import Iterable
from pathlib import Path
from typing import Any, Final

from vllm.logger import init_logger

from kvstore.errors import InvalidArgument
from kvstore.integrations.releases import VLLM
from kvstore.integrations.remote_code import code_digest
from kvstore.integrations.vllm import internals
from kvstore.integrations.vllm.identity.config_class import (
    VOLATILE,
    class_fields,
    deciding_classes,
    without_paths,
)
from kvstore.integrations.vllm.identity.loaders import why_unknown
from kvstore.integrations.vllm.identity.processor import (
    code_repositories,
    commit_digest,
    folder_digest,
)
from kvstore.integrations.vllm.identity.settings import separating_settings, separating_variables
from kvstore.integrations.weights import (
    Identity,
    choice_facts,
    config_facts,
    files_digest,
    fingerprint,
    identity_of,
    model_name,
    private_name,
    reads_tokenizer,
    setting_facts,
)

_log = init_logger("vllm.kvstore")
_MEDIA_SETTINGS: Final = (
    *("mm_processor_kwargs", "media_io_kwargs", "video_pruning_rate"),
    *("mm_encoder_attn_dtype", "mm_encoder_fp8_scale_path"),
)


def weights_of(vllm_config: Any, named: str, draft_name: str = "") -> Identity:
    """Returns a fingerprint of the weights and of the settings that affect the KV.

    If the user supplies `named`, that name is hashed instead of all weight files. `draft_name`
    replaces only the draft model's name and paths, not its files. Weights that neither a name nor
    the files identify get a random name.

    Call this only in the scheduler, because workers modify their configuration.
    """
    model, load = vllm_config.model_config, vllm_config.load_config
    config, version = _config_text(model), internals.version()
    loaders, of_class = [load], class_fields(model.hf_config, "config")
    besides = _files_besides_weights(model, json.loads(config))
    speculation = vllm_config.speculative_config
    if internals.draft_keeps_kv(vllm_config):
        loaders.append(internals.draft_load_config(vllm_config))
        of_class += class_fields(speculation.draft_model_config.hf_config, "draft")
        besides += _code_of(speculation.draft_model_config, "draft's ")
    if not named:
        besides += _other_checkpoints(model, load)
    doubts = [why_unknown(loader) for loader in loaders]
    doubts += [f"this host lacks the weights' {name}" for name, digest in besides if not digest]
    if not named and (why := next(filter(None, doubts), "")):
        _log.warning('%s. Until the option "weights" names them, this engine shares no KV', why)
        named = private_name()
    load_format = None if VLLM.is_literal(version) else str(load.load_format)
    more = [("config", config), ("--quantization", str(model.quantization))]
    more.append(("--kv-cache-dtype", cache_dtype(vllm_config)))
    if "longrope" in config:  # LongRoPE's scaling factors depend on the maximum model length.
        more.append(("--max-model-len", str(model.max_model_len)))
    more += setting_facts(_overrides(model))
    if reads_tokenizer(json.loads(config)) and model.tokenizer != model.model:
        more += setting_facts(_logged([f"--tokenizer={model.tokenizer}"]))
    more += besides
    more += setting_facts(of_class)
    more += [("vLLM's release", fact) for fact in VLLM.namespace_facts(version)]
    more += setting_facts(_logged(separating_settings(vllm_config)))
    if internals.draft_keeps_kv(vllm_config):
        # Hash the draft model, because its KV is stored together with the target model's.
        draft = speculation.draft_model_config
        more += [
            ("the draft's method", speculation.method),
            ("the draft's name", draft_name or model_name(draft.model)),
            ("the draft's configuration or path", _config_text(draft, nested_paths=not draft_name)),
        ]
        if not named and load.load_format != "dummy" and draft.model != model.model:
            folder = _folder(draft.model, draft.revision, load.download_dir)
            choice = choice_facts(loaders[-1].load_format, folder, prefers_mistral=True)
            files = identity_of(folder, choice, load_format)
            more.append(("the draft's files", files.fingerprint))
    if named or load.load_format == "dummy":
        name = ('the option "weights"', named) if named else ("--seed", f"dummy {model.seed}")
        found = identity_of(None, [name, *more])
    else:
        # Some loaders read the weights from `model_weights` instead of the model's folder.
        if model.model_weights:
            more += setting_facts([f"model_weights={model.model_weights}"])
        folder = _folder(model.model, model.revision, load.download_dir)
        more += choice_facts(load.load_format, folder, prefers_mistral=True)
        found = identity_of(folder, more, load_format)
    del found.facts["config"]
    return Identity(found.fingerprint, config_facts("config", json.loads(config)) | found.facts)


def _files_besides_weights(model: Any, fields: dict[str, Any]) -> list[tuple[str, str]]:
    """Returns the name and digest of other files that decide the KV of text.

    The digest is "" if the scheduler's host lacks the files.
    """
    found = []
    if reads_tokenizer(fields):
        where = (*internals.engram_tokenizer(model), "tokenizer.json")
        internals.cache_hub_file(*where)
        found.append(("tokenizer.json", _files_digest(*where)))
    return found + _code_of(model)


def _code_of(model: Any, owner: str = "") -> list[tuple[str, str]]:
    """Returns the name and digest of a checkpoint's own code, where it can change the KV."""
    found = []
    if code := internals.own_code(model):
        repository, pattern = code
        found.append((f"{owner}own code", _files_digest(repository, None, pattern)))
    if classes := deciding_classes(model.hf_config, is_called=bool(code)):
        found.append((f"{owner}configuration class", code_digest(classes)))
    return found


def _other_checkpoints(model: Any, load: Any) -> list[tuple[str, str]]:
    """Returns the same as `_files_besides_weights`, for weights outside the model's folder."""
    found = []
    for field, path in internals.other_checkpoints(model, load.load_format):
        try:
            folder = _folder(path, None, load.download_dir)
            choice = choice_facts(load.load_format, folder, prefers_mistral=True)
            digest = identity_of(folder, choice, load.load_format).fingerprint
        except InvalidArgument:
            digest = ""
        found.append((f"files from {field}", digest))
    return found


def cache_dtype(vllm_config: Any) -> str:
    """Returns the name of the KV cache dtype, as it is hashed into block keys.

    On vLLM releases newer than 0.36, aliases are resolved. For example, "fp8" becomes "fp8_e4m3".
    """
    given = str(vllm_config.cache_config.cache_dtype)
    if VLLM.is_literal(internals.version()):
        return given
    own = str(vllm_config.model_config.dtype).removeprefix("torch.")
    return {"auto": own, "fp8": "fp8_e4m3"}.get(given, given)


def with_variables(weights: Identity, of_workers: Iterable[str] = ()) -> Identity:
    """Extends a model fingerprint with the environment variables that affect the KV.

    Both this process's variables and what the workers report about their hosts are included.
    """
    if not (variables := _logged(sorted({*separating_variables(), *of_workers}))):
        return weights
    facts = dict(setting_facts(variables)) | weights.facts
    return Identity(fingerprint(None, weights.fingerprint, *variables), facts)


def _logged(settings: list[str]) -> list[str]:
    if settings:
        # Log the settings without their values, which may be secret.
        names = ", ".join(setting.partition("=")[0] for setting in settings)
        _log.info("only engines with the same %s share this one's blocks", names)
    return settings


def _overrides(model: Any) -> list[str]:
    """Returns `name=value` for each rarely used model override that is set.

    Unset overrides are omitted, so that engines without overrides keep their existing block keys.
    """
    settings = {name: getattr(model, name) for name in ("code_revision", "model_class_overrides")}
    if model.quantization_config != internals.default_quantization(model):
        settings["quantization_config"] = model.quantization_config
    return [f"{name}={value!r}" for name, value in settings.items() if value]


def _config_text(model: Any, *, nested_paths: bool = True) -> str:
    """Returns the model's configuration as JSON, leaving out its path and transformers version.

    A configuration can contain other configurations, as EAGLE's does. Pass `nested_paths=False` to
    strip those in the same way.
    """
    fields = model.hf_config.to_dict()
    text_fields = fields.get("text_config") or fields
    # For Llama 4, vLLM sets "attn_temperature_tuning" only in the workers. Repeat that logic here.
    if "attn_temperature_tuning" in text_fields:
        given = model.try_get_generation_config() | model.override_generation_config
        tuning = given.get("attn_temperature_tuning", model.max_model_len > 32768)
        text_fields["attn_temperature_tuning"] = tuning
    about = {name: value for name, value in fields.items() if name not in VOLATILE}
    return json.dumps(about if nested_paths else without_paths(about), sort_keys=True, default=str)


def _folder(path: str, revision: str | None, cache_dir: str | None) -> Path:
    """Returns the local folder that holds the model's files, without downloading anything."""
    if Path(path).is_dir():
        return Path(path)
    where = {"revision": revision, "cache_dir": cache_dir, "local_files_only": True}
    try:
        if internals.environment("VLLM_USE_MODELSCOPE"):
            from modelscope.hub.snapshot_download import snapshot_download as in_modelscope

            return Path(in_modelscope(path, **where))
        from huggingface_hub import snapshot_download

        # vLLM may not have downloaded every file. Ignoring "*" makes a partial folder acceptable.
        return Path(snapshot_download(path, ignore_patterns="*", **where))
    except Exception as error:  # Each model hub raises its own exception types.
        raise InvalidArgument(
            f"the weight files of {path} are not found on the scheduler's host ({error}); "
            'name the weights yourself, by "weights" in kv_connector_extra_config'
        ) from error


def media_are_counted(vllm_config: Any) -> bool:
    """Returns whether vLLM identifies media by a per-process counter instead of a content hash."""
    media = vllm_config.model_config.multimodal_config
    return bool(
        media
        and media.mm_processor_cache_gb == 0
        and not vllm_config.cache_config.enable_prefix_caching
    )


def media_settings(vllm_config: Any) -> str:
    """Returns the engine's image and video settings as JSON.

    Block keys must include these settings, because vLLM's image hashes do not.
    """
    media = vllm_config.model_config.multimodal_config
    if media is None:
        return ""
    settings = {name: getattr(media, name) for name in _MEDIA_SETTINGS}
    if settings["video_pruning_rate"]:
        settings["video_pruning_method"] = media.video_pruning_method
    given = {name: value for name, value in settings.items() if value}
    return json.dumps(given, sort_keys=True, default=str) if given else ""


def processor_digest(vllm_config: Any) -> str:
    """Hashes the files that say how media are processed. Returns "" if the engine takes no media.

    The keys of media must include this digest, because vLLM hashes only the raw media.
    """
    model = vllm_config.model_config
    if model.multimodal_config is None or not internals.accepts_media(model):
        return ""
    sources = {(model.model, model.revision)}
    # Mistral's tokenizer processes the media.
    if model.tokenizer_mode in ("auto", "mistral") and not model.skip_tokenizer_init:
        sources.add((model.tokenizer, model.tokenizer_revision))
    if model.trust_remote_code:
        sources |= _code_sources(model)
    return "".join(sorted({_folder_digest(*source) for source in sources}))


def _code_sources(model: Any) -> set[tuple[str, str | None]]:
    """Returns the other repositories and revisions from which a processor's code may come."""
    of_processor = (model.multimodal_config.mm_processor_kwargs or {}).get("code_revision")
    named = {model.code_revision, of_processor} - {None}
    sources = {(model.model, each) for each in named if _cached(model.model, each)}
    folder = _cached(model.model, model.revision)
    for repository in code_repositories(folder) if folder else ():
        cached = {(repository, each) for each in (None, *named) if _cached(repository, each)}
        sources |= cached or {(repository, None)}
    return sources


def _cached(path: str, revision: str | None) -> Path | None:
    try:
        return _folder(path, revision, None)  # --download-dir applies only to the weights.
    except InvalidArgument:
        return None


def _folder_digest(path: str, revision: str | None) -> str:
    if folder := _cached(path, revision):
        return folder_digest(folder)
    if commit := internals.resolved_commit(revision):  # This host has fetched no file yet.
        return commit_digest(commit)
    _log.warning("%s is not on the scheduler's host, so this engine shares no KV of media", path)
    return fingerprint(None, private_name())


def _files_digest(path: str, revision: str | None, pattern: str) -> str:
    folder = _cached(path, revision)
    return files_digest(folder, pattern) if folder else ""


def extra_keys(request: Any, blocks: range, size: int) -> list[tuple[Any, ...] | None] | None:
    """Returns what vLLM hashes for each block besides its tokens, such as the cache salt.

    `size` is the number of tokens per block.
    """
    if (
        not (request.mm_features or request.lora_request or request.cache_salt)
        and request.prompt_embeds is None
    ):
        return None
    extra, media = [], 0
    for block in blocks:
        keys, media = internals.block_extra_keys(request, block * size, (block + 1) * size, media)
        extra.append(keys)
    return extra


class RequestKeys:
    """Computes the extra inputs to block keys, such as hashes of LoRA adapters and images."""

    def __init__(self, vllm_config: Any) -> None:
        self._media_counted = media_are_counted(vllm_config)
        lora = vllm_config.lora_config
        self._lora_changes_media = bool(lora and lora.enable_tower_connector_lora)
        self._media_settings = media_settings(vllm_config) + processor_digest(vllm_config)

    def end(self, request: Any) -> int | None:
        """Returns the position of the first media item that is unsafe to cache, or None."""
        # An image is safe to cache only if vLLM identifies it by a hash of its content.
        # If LoRA applies to the image encoder, vLLM may reuse stale outputs, so caching is unsafe.
        uncovered = self._media_counted or (self._lora_changes_media and request.lora_request)
        if uncovered and request.mm_features:
            return int(min(feature.mm_position.offset for feature in request.mm_features))
        return None

    def extra(
        self, request: Any, blocks: range, size: int, adapter: bytes
    ) -> list[bytes | None] | None:
        """Returns the extra bytes to hash into each block's key, such as the cache salt.

        Returns None if the keys depend only on the tokens. `size` is the number of tokens per
        block, and `adapter` is the LoRA adapter's digest.
        """
        named = extra_keys(request, blocks, size)
        if not named:
            return None
        extra = []
        for block, given in zip(blocks, named, strict=True):
            keys = [("lora", adapter) if key[0] == "lora" else key for key in given or ()]
            if self._media_settings and any(key[0] == "mm" for key in keys):
                keys.append(("mm_settings", self._media_settings))
            if mask := (request.prompt_is_token_ids or [])[block * size : (block + 1) * size]:
                keys.append(("is_token", bytes(mask)))
            extra.append(repr(tuple(keys)).encode() if keys else None)
        return extra
