"""A prefix cache for `generate` in Hugging Face transformers (docs/transformers.md).

    with PrefixCache(model) as cache:
        output = cache.generate(**inputs, max_new_tokens=20)

`generate` loads the cached prefix of the prompt, lets the model compute the rest, and stores the
new blocks. An unreachable store results in a miss. Only one thread may use a cache at a time.
"""

from __future__ import annotations

import functools
import hashlib
import itertools
import json
import logging
from dataclasses import dataclass
from typing import Any, Final

import torch
from transformers import DynamicCache, cache_utils

import kvstore
from kvstore.errors import InvalidArgument, NodeRefused, NodeUnavailable
from kvstore.integrations.connection import (
    MATCH_TIMEOUT_S,
    TIMEOUT_S,
    Warnings,
    token_of_environment,
)
from kvstore.integrations.remote_code import code_digest, remote_classes
from kvstore.integrations.transformers_arguments import (
    CACHE_NAMES,
    TOKEN_TYPES,
    check_call,
    description,
    is_causal,
    own_arguments,
)
from kvstore.integrations.transformers_kv import CACHE_NAME, cache_name, differ, tensors_of
from kvstore.integrations.transformers_steps import Steps
from kvstore.integrations.weights import model_name, private_name

_log = logging.getLogger("kvstore.transformers")
_SAMPLES: Final = 256  # The fingerprint samples about this many values of each weight tensor.
_VOLATILE: Final = ("transformers_version", "_name_or_path", "use_cache", "architectures")
_MODELS_WITH_POSITION_STATE: Final = ("glm_image",)
# These models fail if a step adds several tokens to a cache that is not empty.
_MODELS_WITH_ONE_TOKEN_STEPS: Final = ("prophetnet",)
# These models apply their sliding window only through their cache, and not through a mask.
_MODELS_WITHOUT_WINDOW_MASK: Final = ("moshi",)
# These models discard their cache when the sequence outgrows `original_max_position_embeddings`.
_MODELS_THAT_START_OVER: Final = ("phi3", "phimoe", "phi4_multimodal")
# Newer releases of transformers use DummyLayer for a layer that keeps nothing, as in Gemma 3n.
_KV_LAYERS: Final = {
    cache_utils.DynamicLayer,
    cache_utils.DynamicSlidingWindowLayer,
    getattr(cache_utils, "DummyLayer", None),
}


@dataclass(frozen=True, slots=True)
class Reuse:
    """Counts the prompt tokens, loaded tokens and newly stored tokens of one `generate` call."""

    prompt_tokens: int = 0
    cached_tokens: int = 0
    stored_tokens: int = 0


class PrefixCache:
    """Caches the KV of a decoder-only `model`, in this process or in the store at `address`.

    `options` are passed to `kvstore.open` or `kvstore.connect`, whose errors propagate. The `last`
    attribute holds the token counts of the latest `generate` call.

    Raises InvalidArgument if the model's KV cannot be reused.
    """

    def __init__(
        self,
        model: Any,
        address: str | None = None,
        *,
        block_tokens: int = 16,
        tenant: str = "",
        **options: Any,
    ) -> None:
        self._model = model
        self._tensors = _probe(model)
        self._model_uses_cache = True
        self._undescribed: set[str] = set()  # A warning has named each of these arguments.
        if model.config.model_type in _MODELS_WITH_ONE_TOKEN_STEPS:
            self._give_up("can add only one token at a time to the KV cache")
        self._place = _dtype_and_device(model)
        shapes = [(each.shape[1], each.shape[3], str(each.dtype)) for each in self._tensors]
        # `_token_bytes` lists the bytes per token of each tensor: layer 0's K, its V, and so on.
        self._token_bytes = [each.nbytes for each in self._tensors]
        spec = kvstore.BlockSpec(
            model_name(model.name_or_path) or type(model).__name__,
            layout=f"transformers {hashlib.sha256(repr(shapes).encode()).hexdigest()[:16]}",
            block_tokens=block_tokens,
            block_bytes=sum(self._token_bytes) * block_tokens,
            tenant=tenant,
        )
        options = {"timeout_s": TIMEOUT_S, **options}
        if address is None:
            self.store = kvstore.open(spec, **{"grow": True, **options})
        else:
            match_timeout_s = min(options["timeout_s"], MATCH_TIMEOUT_S)
            options = {"wait": False, "match_timeout_s": match_timeout_s, **options}
            options.setdefault("token", token_of_environment())
            self.store = kvstore.connect(address, spec, **options)
        self._warnings = Warnings(_log, address or "this process")
        self._warnings.connected(self.store, spec.model)
        self.last = Reuse()

    def generate(self, input_ids: Any = None, *, salt: bytes = b"", **arguments: Any) -> Any:
        """Runs `model.generate` on one prompt, with the same arguments and the same result.

        Prompts with a different `salt` share no KV. Raises InvalidArgument.
        """
        if input_ids is None:
            # `model.generate` accepts the prompt as either `input_ids` or `inputs`.
            input_ids = arguments.pop("inputs", None)
        if not isinstance(salt, bytes):
            raise InvalidArgument(f"salt is {type(salt).__name__}; pass bytes")
        check_call(self._model, input_ids, arguments)
        if (place := _dtype_and_device(self._model)) != self._place:
            raise InvalidArgument(
                f"the model runs as {place}, not as {self._place}; make another PrefixCache"
            )
        # `check_call` has refused a real cache, so this drops only values such as None.
        arguments = {name: value for name, value in arguments.items() if name not in CACHE_NAMES}
        if not self._model_uses_cache or (own := self._describe(arguments)) is None:
            return self._generate_uncached(input_ids, arguments)
        # The weights may have been trained or replaced since the last call.
        salt = hashlib.sha256(_fingerprint(self._model) + salt).digest()
        # Passing `token_type_ids` changes GPT-2's KV, so use different keys in that case.
        if arguments.get("token_type_ids") is not None:
            salt += b"token_type_ids"
        # Use new keys for models like Qwen-VL, because kvstore 0.2.0 saved wrong KV for them.
        if _reset_rope_offsets(self._model):
            salt += b"rope_deltas"
        return self._generate_cached(input_ids, salt + own, arguments)

    def close(self) -> None:
        """Closes the store. An in-process store loses its blocks."""
        self.store.close()

    def __enter__(self) -> PrefixCache:  # noqa: PYI034 - Self needs Python 3.11
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _describe(self, arguments: dict[str, Any]) -> bytes | None:
        """Returns what the model's own arguments add to the keys, or None if that is unknown."""
        own = own_arguments(self._model, arguments)
        texts = {name: description(own[name]) for name in sorted(own)}
        unknown = {name for name, text in texts.items() if text is None}
        for name in sorted(unknown - self._undescribed):
            _log.warning(
                "calls with %s run without a prefix cache: it may change the KV, and a key can "
                "cover only numbers, text, and lists or dicts of them",
                name,
            )
        self._undescribed |= unknown
        return None if unknown else json.dumps(texts).encode() if texts else b""

    def _generate_cached(self, input_ids: Any, salt: bytes, arguments: dict[str, Any]) -> Any:
        prompt = input_ids[0].tolist()
        # The last token is never loaded, because the model must compute its logits.
        past, answered = self._load(self.store.keys(prompt[:-1], salt=salt))
        if _starts_over(self._model.config, past.get_seq_length(), len(prompt)):
            past = DynamicCache()
        types = [name for name in TOKEN_TYPES if arguments.get(name) is not None]
        cached, steps = past.get_seq_length(), Steps(self._model, prompt, past, types)
        name = cache_name(self._model.generate)
        try:
            with steps.watching():
                output = self._model.generate(input_ids, **arguments, **{name: past})
        except ValueError as error:
            # transformers rejects a name that none of the model's own methods declares.
            if f"not used by the model: {[CACHE_NAME]}" not in str(error):
                raise
            self._give_up("rejects the KV cache")
            return self._generate_uncached(input_ids, arguments)
        sequence = getattr(output, "sequences", output)[0].tolist()
        computed = steps.computed(sequence)
        if computed is None:
            self._give_up("does not continue from the KV cache")
            streamed = arguments.get("streamer") is not None
            # Even without a hit, a `generate` that runs twice finds its first run's KV in `past`.
            reused = past.get_seq_length() and not (steps.is_stock or steps.confirm(sequence))
            if streamed and (cached or reused):
                raise InvalidArgument(
                    "the model did not continue from the KV cache, so the streamed tokens may "
                    "be wrong; repeat the call, which will run without the store"
                )
            if past.get_seq_length() and not streamed:
                return self._generate_uncached(input_ids, arguments)
            self.last = Reuse(len(prompt))
            return output
        stored = self._save(self.store.keys(computed, salt=salt), past, cached) if answered else 0
        self.last = Reuse(len(prompt), cached, stored)
        return output

    def _give_up(self, why: str) -> None:
        """Makes all later calls run without the store."""
        self._model_uses_cache = False
        _log.warning("%s runs without a prefix cache: it %s", type(self._model).__name__, why)

    def _generate_uncached(self, input_ids: Any, arguments: dict[str, Any]) -> Any:
        output = self._model.generate(input_ids, **arguments)
        self.last = Reuse(input_ids.shape[1])
        return output

    def _staging(self, num_blocks: int) -> tuple[Any, list[Any]]:
        """Allocates a host staging buffer, and returns it with a view for each layer's K and V.

        Each view has the axes (head, block, token, element).
        """
        tokens = self.store.spec.block_tokens
        blocks = torch.empty((num_blocks, sum(self._token_bytes) * tokens), dtype=torch.uint8)
        parts = blocks.split([size * tokens for size in self._token_bytes], dim=1)
        return blocks.numpy(), [
            part.view(like.dtype).unflatten(1, (like.shape[1], tokens, -1)).transpose(0, 1)
            for part, like in zip(parts, self._tensors, strict=True)
        ]

    def _load(self, keys: kvstore.Keys) -> tuple[Any, bool]:
        """Returns a cache that holds the stored prefix, and whether the store was reachable."""
        # With the model's config, DynamicCache drops the tokens outside a sliding window.
        config = self._model.config
        must_drop = config.model_type in _MODELS_WITHOUT_WINDOW_MASK
        past = DynamicCache(config=config if must_drop else None)
        try:
            match = self.store.match_prefix(keys)
            if not match.answered:
                raise NodeUnavailable(self.store.transport_reason)
        except (NodeUnavailable, NodeRefused) as error:
            self._warnings.away(error)
            return past, False
        self._warnings.answered()
        if match.blocks:
            blocks, views = self._staging(match.blocks)
            result = self.store.get(keys[: match.blocks], blocks)
            self._warnings.check("loaded", result)
            for layer in range(len(views) // 2 if result.blocks else 0):
                pair = (
                    views[i][:, : result.blocks].flatten(1, 2)[None].to(self._tensors[i].device)
                    for i in (2 * layer, 2 * layer + 1)
                )
                past.update(*pair, layer)
        return past, True

    def _save(self, keys: kvstore.Keys, past: Any, cached: int) -> int:
        """Saves the blocks after the first `cached` tokens. Returns the number of tokens stored."""
        tokens = self.store.spec.block_tokens
        first = cached // tokens
        if len(keys) <= first:
            return 0
        blocks, views = self._staging(len(keys) - first)
        for view, tensor in zip(views, tensors_of(past), strict=True):
            view.copy_(tensor[0, :, cached : len(keys) * tokens].unflatten(1, (-1, tokens)))
        try:
            result = self.store.put(keys, blocks, skip_blocks=first)
        except kvstore.StaleKeys:  # A concurrent `clear()` has invalidated the keys.
            return 0
        self._warnings.check("saved", result)
        return result.stored * tokens


def _dtype_and_device(model: Any) -> str:
    """Returns the model's dtype, device and autocast state as text.

    Together they determine the dtype and device of the KV tensors.
    """
    kind = model.device.type
    cast = torch.amp.is_autocast_available(kind) and torch.is_autocast_enabled(kind)
    under = f" under autocast to {torch.get_autocast_dtype(kind)}" if cast else ""
    return f"{model.dtype} on {model.device}{under}"


def _starts_over(config: Any, cached: int, prompt_tokens: int) -> bool:
    """Returns whether the model would drop the `cached` tokens and compute the whole prompt."""
    limit = getattr(config, "original_max_position_embeddings", None) or prompt_tokens
    return config.model_type in _MODELS_THAT_START_OVER and cached <= limit < prompt_tokens


def _forward(model: Any, input_ids: Any, past: Any, **arguments: Any) -> Any:
    """Adds the KV of `input_ids` to `past`, and returns `past`."""
    try:
        with torch.no_grad():
            model(input_ids, use_cache=True, **arguments, **{cache_name(model.forward): past})
    except torch.OutOfMemoryError:
        raise
    except RuntimeError as error:
        raise InvalidArgument(f"{type(model).__name__} fails on a DynamicCache: {error}") from error
    return past


def _probe(model: Any) -> list[Any]:
    """Checks that the model's KV can be reused, and returns its KV tensors for one token."""
    if not hasattr(model, "generate") or not hasattr(model, "config"):
        raise InvalidArgument(f"model is a {type(model).__name__}; pass an AutoModelForCausalLM")
    config = model.config.get_text_config()
    rope = json.dumps(getattr(config, "rope_parameters", None), default=str)
    kinds = {type(layer) for layer in DynamicCache(config=model.config).layers}
    why = ""
    both_ways = getattr(config, "use_bidirectional_attention", False) or not is_causal(model)
    if model.config.is_encoder_decoder or both_ways:
        why = "its attention is not causal"
    elif kinds - _KV_LAYERS or getattr(model, "_is_stateful", False):
        why = "it keeps more than keys and values, such as a recurrent state"
    elif model.config.model_type in _MODELS_WITH_POSITION_STATE:
        why = "it keeps the positions of its last prompt"
    elif '"dynamic"' in rope or '"longrope"' in rope:
        why = "its positions are scaled by the length of the whole sequence"
    if why:
        raise InvalidArgument(f"the prefixes of {type(model).__name__} cannot be reused: {why}")
    token = torch.zeros((1, 1), dtype=torch.long, device=model.device)
    past = _forward(model, token, DynamicCache(), attention_mask=torch.ones_like(token))
    tensors = tensors_of(past)
    if not tensors or any(each is None or each.ndim != 4 or each.shape[2] != 1 for each in tensors):
        raise InvalidArgument(f"{type(model).__name__} does not keep K and V in a DynamicCache")
    if _keeps_state(model):
        raise InvalidArgument(
            f"the prefixes of {type(model).__name__} cannot be reused: it keeps state from one "
            "call to the next, beside its keys and values"
        )
    return tensors


def _reset_rope_offsets(model: Any) -> bool:
    """Resets the model's RoPE position offsets to 0, and returns whether it has any.

    Qwen-VL and GLM-4V remember an offset from the previous prompt. They would wrongly apply it to a
    new prompt that starts from cached KV.
    """
    owners = [module for module in model.modules() if "rope_deltas" in vars(module)]
    for module in owners:
        module.rope_deltas = torch.zeros((1, 1), dtype=torch.long, device=model.device)
    return bool(owners)


def _keeps_state(model: Any) -> bool:
    """Returns whether the model keeps state outside its KV cache.

    It computes the same sequence twice, once with an unrelated sequence run halfway through. If the
    two results differ, the model keeps such state.
    """

    def compute(tokens: range, past: Any) -> Any:
        return _forward(model, torch.tensor([tokens], device=model.device), past)

    def continued(*, interrupted: bool) -> list[Any]:
        past = compute(range(2), DynamicCache())
        if interrupted:
            compute(range(2, 9), DynamicCache())
        _reset_rope_offsets(model)
        return [each[:, :, -1] for each in tensors_of(compute(range(2, 3), past))]

    training = [module for module in model.modules() if module.training]
    try:
        for module in training:  # Disable dropout, so that the two runs can be compared.
            module.training = False
        return differ(continued(interrupted=False), continued(interrupted=True))
    finally:
        for module in training:
            module.training = True


@functools.lru_cache(maxsize=16)
def _own_code(classes: frozenset[type]) -> str:
    """Identifies the classes that a model has from its checkpoint's own code."""
    if not (digest := code_digest(classes)):
        _log.warning("the files of the model's own code are gone, so no other process gets its KV")
    return f"{sorted(kind.__qualname__ for kind in classes)} {digest or private_name()}"


def _fingerprint(model: Any) -> bytes:
    """Hashes the configuration, the checkpoint's own code and a sample of every weight tensor.

    Sampling is enough because training changes nearly every value.
    """
    about = {name: value for name, value in model.config.to_dict().items() if name not in _VOLATILE}
    digest = hashlib.sha256(json.dumps(about, sort_keys=True, default=str).encode())
    parts = (part for module in model.modules() for part in (module, vars(module).get("config")))
    if classes := remote_classes({type(part) for part in parts}):
        digest.update(_own_code(classes).encode())
    samples: dict[Any, list[Any]] = {}
    for name, weight in itertools.chain(model.named_parameters(), model.named_buffers()):
        if weight.is_meta:
            raise InvalidArgument(f"{name} is offloaded, so the weights cannot be fingerprinted")
        digest.update(f"{name} {weight.dtype} {tuple(weight.shape)}".encode())
        flat = weight.detach().reshape(-1)
        # The stride is odd so that the samples do not all fall into one column of the matrix.
        sample = flat[:: len(flat) // _SAMPLES | 1]
        samples.setdefault((weight.device, weight.dtype), []).append(sample)
    for alike in samples.values():
        digest.update(torch.cat(alike).cpu().view(torch.uint8).numpy().tobytes())
    return digest.digest()
