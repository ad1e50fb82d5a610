"""Checks the transformers prefix cache on tiny models. `Engine.check` runs these in vLLM's
Python.
"""

import functools
import itertools
import logging
import os
import shutil
import signal
import threading
import time
import warnings
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from unittest import mock

import torch
from transformers import (
    AutoConfig,
    AutoModelForCausalLM,
    AutoModelForImageTextToText,
    DynamicCache,
    GenerationConfig,
    LlamaForCausalLM,
)
from vllm_fakes import keep_remote_code_in
from vllm_models import COMMON, CONFIGS

import kvstore
from kvstore.integrations.transformers import PrefixCache, Reuse

GREEDY = {"max_new_tokens": 12, "min_new_tokens": 12, "do_sample": False}
WITH_LOGITS = {"return_dict_in_generate": True, "output_logits": True}


def make(name, dtype="float32", **changes):
    torch.manual_seed(7)
    config = AutoConfig.for_model(**COMMON | CONFIGS[name] | changes)
    return AutoModelForCausalLM.from_config(config).to(getattr(torch, dtype)).eval()


def prompt(length, seed=0):
    return torch.randint(10, 2000, (1, length), generator=torch.Generator().manual_seed(seed))


def answer(cache, model, ids, atol=1e-3, salt=b"", **more):
    """Asserts that the cache changes neither tokens nor logits. Returns the cached token count."""
    how = {"attention_mask": torch.ones_like(ids), **GREEDY, **WITH_LOGITS, **more}
    # Run the cache first, because a plain `generate` resets the model's state.
    ours = cache.generate(ids, salt=salt, **how)
    plain = model.generate(ids, **how)
    assert torch.equal(ours.sequences, plain.sequences)
    torch.testing.assert_close(ours.logits, plain.logits, atol=atol, rtol=0)
    return cache.last.cached_tokens


def hits_give_the_same_logits(name):
    model, ids = make(name), prompt(200)
    with PrefixCache(model, dram="64MiB") as cache:
        assert (answer(cache, model, ids), cache.last) == (0, Reuse(200, 0, 208))
        assert (answer(cache, model, ids), cache.last) == (192, Reuse(200, 192, 0))
        # The last block is not loaded, because the last token must be computed.
        assert answer(cache, model, ids[:, :160]) == 144
        assert answer(cache, model, torch.cat([ids[:, :100], prompt(50, 1)], 1)) == 96
        turn = torch.cat([cache.generate(ids, **GREEDY), prompt(20, 2)], 1)
        assert answer(cache, model, turn) == 208  # The hit includes the previous answer's KV.
        assert answer(cache, model, prompt(1)) == 0


def bfloat16_comes_back_bit_for_bit():
    model, ids = make("llama", "bfloat16"), prompt(100)
    with PrefixCache(model, dram="64MiB") as cache:
        cold, warm = (cache.generate(ids, **GREEDY, **WITH_LOGITS) for _ in range(2))
        assert cache.last.cached_tokens == 96
    for ours, theirs in zip(warm.past_key_values.layers, cold.past_key_values.layers, strict=True):
        assert torch.equal(ours.keys[:, :, :96], theirs.keys[:, :, :96])
        assert torch.equal(ours.values[:, :, :96], theirs.values[:, :, :96])


def nothing_deprecated_is_used():
    model, ids = make("llama"), prompt(100)
    with warnings.catch_warnings():
        warnings.simplefilter("error", FutureWarning)
        with PrefixCache(model, dram="64MiB") as cache:
            assert [answer(cache, model, ids) for _ in range(2)] == [0, 96]
            cache.generate(ids, past_key_values=None, **GREEDY)
            assert cache.last.cached_tokens == 96


class OldForward(LlamaForCausalLM):
    """Its `forward` knows the KV cache only by the old name, and `generate` is adapted to that."""

    def forward(self, input_ids, attention_mask=None, past_key_values=None, use_cache=None, **_):
        return super().forward(
            input_ids, attention_mask, past_key_values=past_key_values, use_cache=use_cache
        )

    def prepare_inputs_for_generation(self, input_ids, cache=None, **kwargs):
        past = kwargs.pop("past_key_values", cache)
        inputs = super().prepare_inputs_for_generation(input_ids, past_key_values=past, **kwargs)
        return inputs | {"past_key_values": past}


class Recomputing(LlamaForCausalLM):
    """Its `generate` drops the cache that it is given."""

    def prepare_inputs_for_generation(self, input_ids, **kwargs):
        return {"input_ids": input_ids, "attention_mask": kwargs.get("attention_mask")}


class Refusing(OldForward):
    """Its `generate` raises if it gets a cache under the new name, and drops any other."""

    def prepare_inputs_for_generation(self, input_ids, **kwargs):
        return {"input_ids": input_ids, "attention_mask": kwargs.get("attention_mask")}


class LastTokenOnly(LlamaForCausalLM):
    """Like much older code, it takes a cache that is not empty to lack only the last token."""

    def prepare_inputs_for_generation(self, input_ids, **kwargs):
        inputs = super().prepare_inputs_for_generation(input_ids, **kwargs)
        (past,) = (each for each in inputs.values() if isinstance(each, DynamicCache))
        last = {"input_ids": input_ids[:, -1:], "position_ids": inputs["position_ids"][:, -1:]}
        return inputs | last | {"attention_mask": None} if past.get_seq_length() else inputs


class WholePrompt(LlamaForCausalLM):
    """It computes the whole prompt, whatever the cache holds."""

    def prepare_inputs_for_generation(self, input_ids, **kwargs):
        if kwargs.get("is_first_iteration"):
            kwargs |= {"next_sequence_length": None, "attention_mask": None}
        return super().prepare_inputs_for_generation(input_ids, **kwargs)


class Evicting(LlamaForCausalLM):
    """It drops the KV of the fifth token after each step, as a cache with attention sinks does."""

    first_layer = 0

    def prepare_inputs_for_generation(self, input_ids, **kwargs):
        inputs = super().prepare_inputs_for_generation(input_ids, **kwargs)
        if not kwargs.get("is_first_iteration"):
            (past,) = (each for each in inputs.values() if isinstance(each, DynamicCache))
            for layer in past.layers[self.first_layer :]:
                kept = [at for at in range(layer.get_seq_length()) if at != 4]
                layer.keys, layer.values = layer.keys[:, :, kept], layer.values[:, :, kept]
        return inputs | {"attention_mask": None}


class EvictingLater(Evicting):
    """It leaves the first layer whole."""

    first_layer = 1


class Chunking(LlamaForCausalLM):
    """Its `generate` computes the prompt's last token in a step of its own."""

    def generate(self, input_ids, past_key_values=None, **kwargs):
        if past_key_values is not None and past_key_values.get_seq_length() < 99:
            with torch.no_grad():
                rest = input_ids[:, past_key_values.get_seq_length() : 99]
                self(rest, past_key_values=past_key_values, use_cache=True)
        return super().generate(input_ids, past_key_values=past_key_values, **kwargs)


class Overshooting(LlamaForCausalLM):
    """Its `generate` computes two steps too many, and then removes them from the cache."""

    def generate(self, input_ids, past_key_values=None, **kwargs):
        output = super().generate(input_ids, past_key_values=past_key_values, **kwargs)
        if past_key_values is not None:
            for _ in range(2):
                self(prompt(1), past_key_values=past_key_values, use_cache=True)
            past_key_values.crop(-2)
        return output


class Retrying(LlamaForCausalLM):
    """Its `generate` runs twice with the same arguments, and so with the same cache."""

    def generate(self, input_ids, **kwargs):
        super().generate(input_ids, **kwargs)
        return super().generate(input_ids, **kwargs)


class RetryingLastTokenOnly(Retrying, LastTokenOnly):
    """Its steps have the usual sizes, although the second run starts from the first one's KV."""


class Unhooked(LlamaForCausalLM):
    """Hooks do not see its calls."""

    def __call__(self, *given, **named):
        return self.forward(*given, **named)


class UnhookedWholePrompt(Unhooked, WholePrompt):
    pass


class OldGenerate(LlamaForCausalLM):
    """Its `generate` knows only the old name, and has demands of its own on each call."""

    def generate(self, input_ids, past_key_values=None, **kwargs):
        assert input_ids.shape[1] > 1
        assert "cache" not in kwargs
        return super().generate(
            input_ids, past_key_values=past_key_values, use_cache=True, **kwargs
        )


def own_methods_get_hits_only_if_they_use_the_cache(address):
    stock, model = make("llama"), make("llama")
    sound = (OldForward, OldGenerate, Chunking, Overshooting, Unhooked)
    unsound = (Recomputing, Refusing, LastTokenOnly, WholePrompt, UnhookedWholePrompt)
    unsound += (Evicting, EvictingLater, Retrying, RetryingLastTokenOnly)
    hits_of_others = ((16, 48), (16, 0), (1, 1), (1, 98))
    for kind, (tokens, shared) in itertools.product(sound + unsound, hits_of_others):
        model.__class__, ids = kind, prompt(100)
        salt = f"{kind} {shared}".encode()
        with (
            mock.patch.object(logging.getLogger("kvstore.transformers"), "warning") as warn,
            PrefixCache(stock, address, wait=True, block_tokens=tokens) as other,
            PrefixCache(model, address, wait=True, block_tokens=tokens) as cache,
        ):
            answer(other, stock, torch.cat([ids[:, :shared], prompt(20, 1)], 1), salt=salt)
            hits = [answer(cache, model, ids, salt=salt) for _ in range(2)]
            # The model has left no wrong KV behind.
            answer(other, stock, ids, salt=salt)
        said = ["without a prefix cache" in call.args[0] for call in warn.call_args_list]
        whole = 99 // tokens * tokens
        assert (hits, said) == (([shared, whole], []) if kind in sound else ([0, 0], [True])), kind


EDITS = {
    "cuts its end": lambda output: output[:, :-3],
    "omits the prompt": lambda output: output[:, 100:],
    "appends tokens": lambda output: torch.cat([output, output[:, :2]], 1),
    "replaces a token": lambda output: output.index_fill(1, torch.tensor([100]), 9),
}


def hit_of_own_generate(address, kind, count, salt):
    """Asserts that `kind` answers rightly after a stock model has saved 96 of its 100 tokens, and
    that a next turn finds no wrong KV. Returns the cached token count.
    """
    stock, model, ids = make("llama"), make("llama"), prompt(100)
    model.__class__, salt = kind, salt.encode()
    how = GREEDY | {"max_new_tokens": count, "min_new_tokens": count}
    with (
        PrefixCache(stock, address, wait=True) as other,
        PrefixCache(model, address, wait=True) as cache,
    ):
        answer(other, stock, torch.cat([ids[:, :96], prompt(20, 1)], 1), salt=salt)
        output = cache.generate(ids, salt=salt, **how)
        assert torch.equal(output, model.generate(ids, **how)), salt
        answer(other, stock, output.abs(), salt=salt)
        return cache.last.cached_tokens


def a_cut_or_extended_output_costs_no_hit_and_no_edit_hides_a_fault(address):
    kinds = (LlamaForCausalLM, LastTokenOnly, WholePrompt, Evicting)
    for kind, (name, edit) in itertools.product(kinds, EDITS.items()):

        class Editing(kind):
            def generate(self, *given, edit=edit, **named):
                return edit(super().generate(*given, **named))

        # After the hit, LastTokenOnly skips three tokens, which is as many as one edit cuts.
        hit = hit_of_own_generate(address, Editing, 20, case := f"{kind} {name}")
        # A replaced token looks like a second run on revised tokens, which would be wrong.
        sound = kind is LlamaForCausalLM and name != "replaces a token"
        assert hit == (96 if sound else 0), case


class UnhookedPrefill(LlamaForCausalLM):
    """Hooks see only its steps of one token."""

    def __call__(self, *given, **named):
        tokens = given[0] if given else named["input_ids"]
        return (super().__call__ if tokens.shape[1] == 1 else self.forward)(*given, **named)


class CountingPositions(LastTokenOnly):
    """It takes the positions from the cache's length, so skipped tokens leave no gap."""

    def prepare_inputs_for_generation(self, input_ids, **kwargs):
        return super().prepare_inputs_for_generation(input_ids, **kwargs) | {"position_ids": None}


def an_edit_that_offsets_a_fault_hides_nothing(address):
    """Each edit changes the output's length by just as much as the fault changes the cache's."""
    faults = [
        (Evicting, 4, lambda output: output[:, :-3]),
        (LastTokenOnly, 20, lambda output: output[:, :-3]),
        (CountingPositions, 40, lambda output: torch.cat([output[:, :100], output[:, 103:]], 1)),
        (Retrying, 4, lambda output: torch.cat([output, prompt(100, 3)], 1)),
        (Retrying, 4, lambda output: torch.cat([output, -prompt(100, 3)], 1)),
        (LlamaForCausalLM, 40, EDITS["replaces a token"]),
    ]
    hooks = ((), (Unhooked,), (UnhookedPrefill,))
    cases = itertools.product(faults, hooks, ("generate", "_sample"))
    for number, ((kind, count, edit), hook, method) in enumerate(cases):
        if (kind, method) == (Retrying, "_sample"):
            continue

        class Editing(*hook, kind):
            pass

        inner = getattr(Editing, method)

        def edited(self, *given, inner=inner, edit=edit, **named):
            return edit(inner(self, *given, **named))

        setattr(Editing, method, edited)
        case = f"{number} {kind} {hook} {method}"
        assert hit_of_own_generate(address, Editing, count, case) == 0, case


def staged(kind, revisions, embeds=()):
    """Returns a model class whose `generate` runs once for each of the `revisions`.

    Each run continues the one before, with the token at the given position replaced, if there is
    one. The runs in `embeds` start from embeddings. The output shows no revision.
    """

    class Staged(kind):
        def generate(self, input_ids, **named):
            for run, at in enumerate(revisions):
                ids = input_ids if at is None else input_ids.index_fill(1, torch.tensor([at]), 9)
                named["attention_mask"] = torch.ones_like(ids)
                if run in embeds:
                    new = super().generate(inputs_embeds=self.model.embed_tokens(ids), **named)
                else:
                    new = super().generate(ids, **named)[:, ids.shape[1] :]
                input_ids = torch.cat([input_ids, new], 1)
            return input_ids

    return Staged


def a_revision_that_the_output_hides_is_noticed(address):
    revised = [((None, at), ()) for at in (5, 90, 98, 102)]
    revised += [((5,), ()), ((None, 102, None), ()), ((90, None), (0,)), ((None, 90), (1,))]
    sound = [((None, None, None), ()), ((None,), (0,))]
    for kind, stages in itertools.product((LlamaForCausalLM, Unhooked), revised + sound):
        hit = hit_of_own_generate(address, staged(kind, *stages), 6, case := f"{kind} {stages}")
        assert hit == (96 if stages in sound else 0), case
    # Without a hit the answer is right, but its KV is not the prompt's.
    model = make("llama")
    model.__class__ = staged(Unhooked, (5,))
    with PrefixCache(model, dram="64MiB") as cache:
        cache.generate(prompt(100), **GREEDY)
        assert cache.last == Reuse(100)


class Shifting(LlamaForCausalLM):
    """Its `forward` has two arguments of its own, and each of them changes the KV."""

    def forward(
        self, input_ids, attention_mask=None, position_ids=None, shift=0, outputs=None, **named
    ):
        shift = (shift if isinstance(shift, int | float) else 0.25) + (
            outputs["shift"] if outputs else 0
        )
        named |= {"attention_mask": attention_mask, "position_ids": position_ids}
        return super().forward(inputs_embeds=self.model.embed_tokens(input_ids) + shift, **named)


def a_models_own_arguments_are_in_the_keys():
    model, ids = make("llama"), prompt(100)
    model.__class__ = Shifting
    nested = [{"outputs": {"shift": shift}} for shift in (0.5, 1)]
    with PrefixCache(model, dram="64MiB") as cache:
        for own in ({}, {"shift": 0.5}, {"shift": 1}, {"shift": None}, *nested):
            assert [answer(cache, model, ids, **own) for _ in range(2)] == [0, 96], own
        stock = {"repetition_penalty": 1.2, "logits_processor": [lambda _, scores: scores]}
        assert answer(cache, model, ids, **stock) == 96

        class Options:
            shift = 0.5
            __getitem__ = object.__getattribute__

        options, logger = Options(), logging.getLogger("kvstore.transformers")
        with mock.patch.object(logger, "warning") as warning:
            for options.shift in (0.5, 1):
                assert answer(cache, model, ids, outputs=options) == 0
        assert [call.args[1] for call in warning.call_args_list] == ["outputs"]
        assert answer(cache, model, ids) == 96


def a_models_own_generation_settings_are_in_the_keys():
    class OwnForward(Shifting):
        def forward(self, input_ids, attention_mask=None, position_ids=None, **named):
            named["shift"] = self.generation_config.level
            return super().forward(input_ids, attention_mask, position_ids, **named)

    class OwnGenerate(Shifting):
        def generate(self, *given, generation_config=None, **named):
            shift = (generation_config or self.generation_config).level
            return super().generate(*given, shift=shift, **named)

    model, ids = make("llama"), prompt(100)
    with PrefixCache(model, dram="64MiB") as cache:
        assert answer(cache, model, ids) == 0
        model.generation_config.level = 0  # A built-in model ignores this, and any None.
        assert answer(cache, model, ids, pixel_values=None) == 96
        for kind, level in ((OwnForward, 0.5), (OwnForward, 1), (OwnGenerate, 2), (OwnGenerate, 3)):
            model.__class__, model.generation_config.level = kind, level
            assert [answer(cache, model, ids) for _ in range(2)] == [0, 96]
        own = {"generation_config": GenerationConfig(level=4)}
        assert [answer(cache, model, ids, **own) for _ in range(2)] == [0, 96]


def a_model_that_delegates_to_its_language_model_keeps_its_hits():
    class Outer(LlamaForCausalLM):
        def prepare_inputs_for_generation(self, input_ids, mode=None, **kwargs):
            assert mode == "tiles"
            return self.inner.prepare_inputs_for_generation(input_ids, **kwargs)

    model, ids = make("llama"), prompt(100)
    model.__class__, model.inner = Outer, make("llama")
    model.generate = torch.no_grad()(model.generate)
    with PrefixCache(model, dram="64MiB") as cache:
        assert [answer(cache, model, ids, mode="tiles") for _ in range(2)] == [0, 96]


def runs_with_different_inputs_are_noticed(address):
    values = {"a number": 0.5, "None": None, "a zero tensor": torch.zeros(())}

    def inputs(ids, changed):
        usual = {"attention_mask": torch.ones_like(ids), "outputs": {}}
        usual["position_ids"] = torch.arange(ids.shape[1])[None]
        if changed in values:
            usual["shift"] = values[changed]
        elif changed:
            usual[changed][0, 50] = 0
        return usual

    cases = [(None, changed) for changed in ("attention_mask", "position_ids", *values)]
    for case in [*cases, ("attention_mask", None), (None, None)]:

        class TwoRuns(Shifting):
            def generate(self, input_ids, case=case, **named):
                draft = super().generate(input_ids, **named, **inputs(input_ids, case[0]))
                return super().generate(draft, **named, **inputs(draft, case[1]))

        assert hit_of_own_generate(address, TwoRuns, 6, str(case)) == (0 if any(case) else 96), case

    for shifts in ((0, 0), (0, 0.5), (0.5, 0)):

        class Mutating(Shifting):
            def generate(self, input_ids, past_key_values=None, shifts=shifts, **named):
                past = DynamicCache() if past_key_values is None else past_key_values
                named |= {"past_key_values": past, "outputs": {"shift": shifts[0]}}
                draft = super().generate(input_ids, **named)
                named["outputs"]["shift"] = shifts[1]
                if shifts[0]:  # The cache keeps no trace of the first run.
                    past.crop(-past.get_seq_length())
                return super().generate(draft, attention_mask=torch.ones_like(draft), **named)

        hit = hit_of_own_generate(address, Mutating, 6, str(shifts))
        assert hit == (0 if any(shifts) else 96), shifts


def a_generate_that_knows_about_the_cache_keeps_its_hits():
    class NewTokensOnly(LlamaForCausalLM):
        def generate(self, input_ids, past_key_values=None, **named):
            held = past_key_values.get_seq_length() if past_key_values else 0
            named |= {"attention_mask": torch.ones_like(input_ids)}
            rest = super().generate(input_ids[:, held:], past_key_values=past_key_values, **named)
            return torch.cat([input_ids[:, :held], rest], 1)

    class RollingBack(LlamaForCausalLM):
        def generate(self, input_ids, past_key_values=None, **named):
            past = DynamicCache() if past_key_values is None else past_key_values
            named["past_key_values"] = past
            draft = super().generate(input_ids, **named)
            past.crop(-8)
            return super().generate(torch.cat([draft[:, :-9], prompt(2, 1)], 1), **named)

    class Forcing(LlamaForCausalLM):
        def generate(self, input_ids, past_key_values=None, **named):
            past = DynamicCache() if past_key_values is None else past_key_values
            draft = super().generate(input_ids, past_key_values=past, **named)
            past.crop(-8)
            self(prompt(4, 1), past_key_values=past, use_cache=True)
            ids = torch.cat([draft[:, :-9], prompt(5, 1)], 1)
            return super().generate(ids, past_key_values=past, **named)

    model = make("llama")
    for kind in (NewTokensOnly, RollingBack, Forcing):
        model.__class__ = kind
        with PrefixCache(model, dram="64MiB") as cache:
            for length, hit in ((20, 0), (100, 16), (100, 96)):
                ids = prompt(length)
                assert torch.equal(cache.generate(ids, **GREEDY), model.generate(ids, **GREEDY))
                assert cache.last.cached_tokens == hit, kind


def threads_that_share_a_model_each_notice_a_revision():
    model = make("llama", num_hidden_layers=1)
    model.__class__ = staged(LlamaForCausalLM, (None, 90))
    how = {"max_new_tokens": 3, "min_new_tokens": 3, "do_sample": False}
    caches = [PrefixCache(model, dram="64MiB") for _ in range(2)]
    one_runs, both_run, one_ended = (threading.Event() for _ in range(3))

    def generate(cache, reached, awaited):
        def pause(_, scores):
            reached.set()
            assert awaited.wait(60)
            return scores

        return cache.generate(prompt(100), logits_processor=[pause], **how)

    # The first call ends while the second is still in its first run.
    with ThreadPoolExecutor(2) as pool, caches[0], caches[1]:
        first = pool.submit(generate, caches[0], one_runs, both_run)
        assert one_runs.wait(60)
        second = pool.submit(generate, caches[1], both_run, one_ended)
        first.result()
        one_ended.set()
        assert torch.equal(second.result(), model.generate(prompt(100), **how))
    assert [cache.last for cache in caches] == [Reuse(100)] * 2
    assert "prepare_inputs_for_generation" not in vars(model)


def a_second_stage_that_skips_tokens_is_noticed():
    model, ids = make("llama"), prompt(100)
    how = {"max_new_tokens": 6, "min_new_tokens": 6, "do_sample": False}
    for kind, first in [(LlamaForCausalLM, 0), *itertools.product([LastTokenOnly], (0, 100, 109))]:

        class TwoStages(kind):
            def generate(self, input_ids, first=first, **named):
                thought = torch.cat([super().generate(input_ids, **named), prompt(3, 1)], 1)
                mask = torch.ones_like(thought)
                return super().generate(thought, attention_mask=mask, **named)[:, first:]

        model.__class__ = TwoStages
        with PrefixCache(model, dram="64MiB") as cache:
            for _ in range(2):
                assert torch.equal(cache.generate(ids, **how), model.generate(ids, **how)), first
            assert cache.last.cached_tokens == (96 if kind is LlamaForCausalLM else 0), first


def a_second_stage_that_revises_the_first_is_noticed():
    model, ids = make("llama"), prompt(100)
    how = {"max_new_tokens": 70, "min_new_tokens": 70, "do_sample": False}
    for kind, at in itertools.product((LlamaForCausalLM, Unhooked), (100, 140)):

        class Revising(kind):
            def generate(self, input_ids, at=at, **named):
                draft = super().generate(input_ids, **named).index_fill(1, torch.tensor([at]), 9)
                return super().generate(draft, attention_mask=torch.ones_like(draft), **named)

        model.__class__ = Revising
        with PrefixCache(model, dram="64MiB") as cache:
            assert torch.equal(cache.generate(ids, **how), model.generate(ids, **how)), (kind, at)
            assert cache.last == Reuse(100)


def a_response_that_no_hook_saw_is_stored():
    class Own(Unhooked, OldGenerate):
        pass

    class OwnPrefill(UnhookedPrefill, OldGenerate):
        pass

    model = make("llama")
    for kind in (Unhooked, Own, OwnPrefill):
        model.__class__ = kind
        with PrefixCache(model, dram="64MiB") as cache:
            answer(cache, model, prompt(110))
            assert cache.last.stored_tokens == 112


def a_sound_model_that_no_hook_sees_keeps_its_hits():
    sizes = {"vocab_size": 2048, "hidden_size": 64, "num_attention_heads": 4}
    for kind, length in itertools.product(("bart", "gpt2", "roberta"), (10, 40)):
        torch.manual_seed(7)
        config = AutoConfig.for_model(kind, num_hidden_layers=2, is_decoder=True, **sizes)
        config.decoder_layers = 2
        model, ids = AutoModelForCausalLM.from_config(config).eval(), prompt(length)
        model.__class__ = type(kind, (type(model),), {"__call__": type(model).forward})
        model.generate = torch.no_grad()(model.generate)
        more = {"token_type_ids": torch.zeros_like(ids)} if kind == "gpt2" else {}
        with PrefixCache(model, block_tokens=8, dram="64MiB") as cache:
            hits = [answer(cache, model, ids, **more) for _ in range(2)]
        assert hits == [0, (length - 1) // 8 * 8], kind


def a_surplus_step_costs_no_recomputation():
    model, steps = make("llama"), []
    model.__class__ = Overshooting
    with PrefixCache(model, dram="64MiB") as cache:
        model.model.register_forward_pre_hook(lambda *_: steps.append(None))
        cache.generate(prompt(110), **GREEDY)
        assert (len(steps), cache.last.stored_tokens) == (12 + 2, 112)


def a_wrapped_generate_stores_its_response():
    model, ids = make("llama"), prompt(100)
    model.generate = torch.inference_mode()(model.generate)
    model.prepare_inputs_for_generation = patch = model.prepare_inputs_for_generation
    with PrefixCache(model, dram="64MiB") as cache:
        output = cache.generate(ids, max_new_tokens=40, min_new_tokens=40, do_sample=False)
        assert answer(cache, model, torch.cat([output, prompt(20, 1)], 1)) == 128
    assert not model._forward_pre_hooks
    assert model.prepare_inputs_for_generation is patch


@mock.patch.dict(os.environ, TORCHDYNAMO_DISABLE="0")
def a_compiled_model_gets_hits():
    graphs = []
    # With `fullgraph`, torch raises if a function needs too many recompilations.
    how = {"backend": lambda graph, _: graphs.append(graph) or graph, "fullgraph": True}
    for whole, wrapped in ((False, False), (True, False), (True, True)):
        torch.compiler.reset()
        graphs.clear()
        model = make("llama", num_hidden_layers=1)
        with PrefixCache(model, dram="64MiB") as cache:
            if whole:
                model.compile(**how)
            else:
                model.forward = torch.compile(model.forward, **how)
            if wrapped:
                model.generate = torch.no_grad()(model.generate)
            for _ in range(2):
                hits = []
                for length in (100, 100, 120, 40, 70, 50):
                    cache.generate(prompt(length), **GREEDY)
                    hits.append(cache.last.cached_tokens)
            assert hits == [96, 96, 112, 32, 64, 48]
        assert graphs


@mock.patch.dict(os.environ, TORCHDYNAMO_DISABLE="0")
def a_wrapped_generate_compiles_nothing_more():
    def graphs_and_hit(part, wrapped):
        torch.compiler.reset()
        model, graphs = make("llama", num_hidden_layers=1), []
        model.__class__ = Unhooked
        how = {"backend": lambda graph, _: graphs.append(graph) or graph, "fullgraph": True}
        with PrefixCache(model, dram="64MiB") as cache:
            if part == "forward":
                model.forward = torch.compile(model.forward, **how)
            elif part == "layer":
                model.model.layers[0].compile(**how)
            else:
                model.model.norm = torch.compile(model.model.norm, **how)
            if wrapped:  # Only the output of a wrapped `generate` is checked by recomputation.
                model.generate = torch.no_grad()(model.generate)
            for length in (100, 100, 120, 10, 1, 40):
                cache.generate(prompt(length), **GREEDY)
        return len(graphs), cache.last.cached_tokens

    for part, hit in (("forward", 32), ("layer", 0), ("norm", 0)):
        plain, wrapped = (graphs_and_hit(part, wrapped) for wrapped in (False, True))
        assert 0 < wrapped[0] <= plain[0], part
        assert (plain[1], wrapped[1]) == (32, hit), part


@mock.patch.dict(os.environ, TORCHDYNAMO_DISABLE="0")
def a_compiled_generate_is_not_compiled_again():
    model = make("llama", num_hidden_layers=1)
    model.generate = torch.compile(model.generate, backend="eager")
    with PrefixCache(model, dram="64MiB") as cache:
        outputs = [cache.generate(prompt(100), **GREEDY) for _ in range(3)]
        with torch._dynamo.config.patch(error_on_recompile=True):
            assert torch.equal(cache.generate(prompt(100), **GREEDY), outputs[0])
        assert cache.last.cached_tokens == 96


def patches_during_generate_take_effect():
    name, seen = "prepare_inputs_for_generation", []

    def patch_of(method):
        return functools.wraps(method)(lambda *a, **named: seen.append(0) or method(*a, **named))

    class PatchingClass(LlamaForCausalLM):
        def generate(self, *given, **named):
            with mock.patch.object(PatchingClass, name, patch_of(getattr(self, name).__func__)):
                return super().generate(*given, **named)

    class PatchingForGood(LlamaForCausalLM):
        def generate(self, *given, **named):
            if not seen:
                setattr(self, name, patch_of(getattr(self, name)))
            return super().generate(*given, **named)

    for kind in (PatchingClass, PatchingForGood):
        model = make("llama")
        model.__class__ = kind
        seen.clear()
        with PrefixCache(model, dram="64MiB") as cache:
            assert [answer(cache, model, prompt(100)) for _ in range(2)] == [0, 96]
        assert len(seen) == 4 * 12, kind


def built_in_models_with_unusual_caches_answer_rightly():
    def hits(kind, lengths, **sizes):
        torch.manual_seed(7)
        config = AutoConfig.for_model(kind, vocab_size=2048, hidden_size=64, **sizes)
        model = AutoModelForCausalLM.from_config(config).eval()
        with PrefixCache(model, dram="64MiB") as cache:
            return [answer(cache, model, prompt(length)) for length in lengths]

    small = {"num_hidden_layers": 2, "num_attention_heads": 4, "initializer_range": 0.2}
    # Phi-3 starts a new cache when a prompt or a response exceeds this limit.
    lengths = (40, 60, 100, 100, 40)
    limit = {"original_max_position_embeddings": 64, "pad_token_id": 0, "eos_token_id": 2}
    assert hits("phi3", lengths, intermediate_size=64, **small, **limit) == [0, 32, 0, 96, 32]
    # PhiMoE has no such limit by default.
    assert hits("phimoe", (40, 40), intermediate_size=64, num_key_value_heads=2, **small) == [0, 32]
    shared = {"num_kv_shared_layers": 2, "layer_types": ["sliding_attention", "full_attention"] * 2}
    shared |= {"num_hidden_layers": 4, "intermediate_size": 64, "vocab_size_per_layer_input": 2048}
    assert hits("gemma3n_text", (40, 40), sliding_window=24, **shared) == [0, 32]
    assert hits("moshi", (20, 20, 60), ffn_dim=64, sliding_window=48, **small) == [0, 16, 0]
    assert hits("prophetnet", (40, 40), num_decoder_layers=2, decoder_ffn_dim=64) == [0, 0]
    with refused("a DynamicCache"):
        hits("xlm", (40,), n_layers=2)


def a_stream_that_may_be_wrong_raises():
    model, ids = make("llama"), prompt(100)
    model.__class__ = LastTokenOnly
    with PrefixCache(model, dram="64MiB") as cache:
        assert answer(cache, model, ids, streamer=mock.Mock()) == 0
        with refused("the streamed tokens may be wrong"):
            answer(cache, model, ids, streamer=mock.Mock())
        assert answer(cache, model, ids, streamer=mock.Mock()) == 0
    # Without a hit, only a second run that reuses the cache can go wrong.
    for kind, count in itertools.product((Retrying, staged(LlamaForCausalLM, (None, 90))), (1, 9)):
        model.__class__ = kind
        with PrefixCache(model, dram="64MiB") as cache, refused("the streamed tokens may be wrong"):
            cache.generate(ids, max_new_tokens=count, streamer=mock.Mock())

    class Prefixing(LlamaForCausalLM):
        def generate(self, input_ids, **named):
            ids = torch.cat([prompt(5, 1), input_ids], 1)
            return super().generate(ids, **named | {"attention_mask": torch.ones_like(ids)})

    for kinds in ((Evicting,), (Evicting, OldGenerate), (Evicting, Unhooked), (Prefixing,)):
        model.__class__ = type("Own", kinds, {})
        with PrefixCache(model, dram="64MiB") as cache:
            assert answer(cache, model, ids, streamer=mock.Mock()) == 0


def an_early_end_is_stored():
    model, ids = make("llama"), prompt(100)
    tokens = model.generate(ids, **GREEDY)[0, 100:].tolist()
    with PrefixCache(model, dram="64MiB") as cache:
        ends = [{"min_new_tokens": 0, "eos_token_id": token} for token in tokens[:4]]
        assert [answer(cache, model, ids, **end) for end in ends] == [0, 96, 96, 96]


def other_weights_and_salts_miss():
    model, ids = make("llama"), prompt(100)
    with PrefixCache(model, dram="64MiB") as cache:
        assert [answer(cache, model, ids, salt=salt) for salt in (b"", b"a", b"a")] == [0, 0, 96]
        model.model.layers[1].mlp.up_proj.weight.data.mul_(1.5)
        assert [answer(cache, model, ids) for _ in range(2)] == [0, 96]
        model.config.rms_norm_eps = 0.1
        assert answer(cache, model, ids) == 0


def own_code_is_in_the_keys(address, root):
    code = (
        "from transformers import LlamaForCausalLM\nfrom .scales import SCALE\n"
        "class Own(LlamaForCausalLM):\n    def __init__(self, config):\n"
        "        super().__init__(config)\n"
        "        self.model.layers[0].self_attn.scaling *= SCALE\n"
    )
    keep_remote_code_in(copies := f"{root}/modules")

    def load(copy, scale, trusted=True):
        model, folder = make("llama"), Path(root, copy, "llama")
        model.config.auto_map = {"AutoModelForCausalLM": "own.Own"}
        model.save_pretrained(folder)
        (folder / "own.py").write_text(code)
        (folder / "scales.py").write_text(f"SCALE = {scale}")
        return AutoModelForCausalLM.from_pretrained(folder, trust_remote_code=trusted)

    def cached(model):
        with PrefixCache(model, address, wait=True) as cache:
            return answer(cache, model, prompt(100))

    models = [load("first", 2), load("copy", 2), load("edited", 3), load("built-in", 2, False)]
    assert [cached(model) for model in models] == [0, 96, 0, 0]
    without_files = [load("fourth", 4), load("fifth", 5)]
    shutil.rmtree(copies)
    assert [cached(model) for model in without_files * 2] == [0, 0, 96, 96]


def make_seeing(name):
    """Returns a tiny model with a vision tower, and the inputs of a prompt with a picture."""
    torch.manual_seed(7)
    text = COMMON | {"num_hidden_layers": 2, "head_dim": 64}
    vision = {"hidden_size": 32, "intermediate_size": 32}
    tokens = {"image_token_id": 5, "video_token_id": 6, "vision_start_token_id": 7}
    if name == "gemma3":
        vision |= {"num_hidden_layers": 1, "num_attention_heads": 2, "image_size": 32}
        tokens = {"image_token_index": 5, "mm_tokens_per_image": 4}
    else:
        text["rope_parameters"] = {"rope_type": "default", "mrope_section": [8, 12, 12]}
        vision |= {"depth": 1, "num_heads": 2, "out_hidden_size": 256, "patch_size": 14}
        vision |= {"deepstack_visual_indexes": []} if name == "qwen3_vl" else {}
    config = AutoConfig.for_model(name, text_config=text, vision_config=vision, **tokens)
    ids = torch.tensor([[11, 7, *[5] * 64, 12]])
    picture = {"input_ids": ids, "mm_token_type_ids": (ids == 5).int()}
    picture |= {
        "pixel_values": torch.randn(256, 1176),
        "image_grid_thw": torch.tensor([[1, 16, 16]]),
    }
    return AutoModelForImageTextToText.from_config(config).eval(), picture


def text_after_a_picture_has_its_own_positions(name):
    (model, picture), ids = make_seeing(name), prompt(200)

    def as_processed(ids):
        return answer(cache, model, ids, mm_token_type_ids=torch.zeros_like(ids))

    with PrefixCache(model, dram="64MiB") as cache:
        assert as_processed(ids[:, :100]) == 0
        with refused("cannot follow mm_token_type_ids"):
            cache.generate(**picture)
        model.generate(**picture, **GREEDY)
        assert model.model.rope_deltas.item() < 0
        assert [as_processed(ids), answer(cache, model, ids)] == [96, 192]


def token_types_of_plain_text_are_taken_and_are_in_the_keys():
    torch.manual_seed(7)
    sizes = {"vocab_size": 2048, "n_embd": 64, "n_layer": 2, "n_head": 2, "initializer_range": 0.2}
    gpt2 = AutoModelForCausalLM.from_config(AutoConfig.for_model("gpt2", **sizes)).eval()
    ids = prompt(100)
    types = {"token_type_ids": torch.zeros_like(ids)}
    for model in (gpt2, make_seeing("gemma3")[0]):
        with PrefixCache(model, dram="64MiB") as cache:
            assert [answer(cache, model, ids, **more) for more in ({}, types, types)] == [0, 0, 96]


def a_model_that_remembers_its_last_call_is_refused():
    model, lengths = make("llama"), [0]

    def shifted(_, given, named):
        """Continues the position ids from the previous call, as a model's remote code might."""
        count = given[0].shape[1]
        (past,) = (each for each in named.values() if isinstance(each, DynamicCache))
        first = lengths[-1] if past.get_seq_length() else 0
        lengths.append(first + count)
        return given, named | {"position_ids": torch.arange(first, first + count)[None]}

    model.register_forward_pre_hook(shifted, with_kwargs=True)
    with refused("LlamaForCausalLM cannot be reused: it keeps state from one call to the next"):
        PrefixCache(model)


def a_cluster_is_shared_and_may_hang_or_die(address, pids):
    model, ids = make("llama"), prompt(100)
    with PrefixCache(make("llama"), address) as other:
        assert answer(other, model, ids) == 0
    with PrefixCache(model, address, timeout_s=1) as cache:
        assert answer(cache, model, ids) == 96
        for number in (signal.SIGSTOP, signal.SIGKILL):
            for pid in pids:
                os.kill(pid, number)
            time.sleep(0.2)
            assert answer(cache, model, ids) == 0


@contextmanager
def refused(words):
    said = "nothing was raised"
    try:
        yield
    except kvstore.InvalidArgument as error:
        said = str(error)
    assert words in said, said


def what_keys_do_not_cover_is_refused():
    with refused("recurrent state"):
        PrefixCache(make("granite"))
    with refused("scaled by the length"):
        PrefixCache(make("llama", rope_parameters={"rope_type": "dynamic", "factor": 2.0}))
    with refused("not causal"):
        PrefixCache(make("llama", is_causal=False))
    training = make("llama", attention_dropout=0.5).train()
    # A model in training mode is accepted, since it may be trained before it generates.
    PrefixCache(training, dram="8MiB").close()
    assert all(module.training for module in training.modules())
    with refused("AutoModelForCausalLM"):
        PrefixCache("a name")
    model, ids = make("llama"), prompt(40)
    with PrefixCache(model, dram="64MiB") as cache:
        for name, value in {
            "attention_mask": (torch.arange(40) > 3)[None],
            "position_ids": torch.arange(40)[None] + 5,
            "pixel_values": torch.zeros(1),
            "pixel_values_videos": [[torch.zeros(1)]],
            "token_type_ids": (torch.arange(40) > 3)[None].long(),
            "inputs_embeds": torch.zeros(1, 40, 256),
            "is_causal": False,
            "num_beams": 2,
            "use_cache": False,
            "cache_implementation": "static",
            **dict.fromkeys(("past_key_values", "cache", "cache_params"), DynamicCache()),
        }.items():
            with refused(f"cannot follow {name}"):
                cache.generate(ids, **{name: value})
        with (
            refused("follow num_beams"),
            mock.patch.object(model.generation_config, "num_beams", 2),
        ):
            cache.generate(ids, generation_config=GenerationConfig(max_new_tokens=1))
        with refused("contains the pad token"):
            cache.generate(ids, pad_token_id=int(ids[0, 0]))
        with refused("pass bytes"):
            cache.generate(inputs=ids, salt="text")
        with refused("one prompt"):
            cache.generate(ids.repeat(2, 1))
        with refused("make another PrefixCache"), torch.autocast("cpu"):
            cache.generate(ids)
        with (
            refused("merge_and_unload"),
            mock.patch.object(model, "peft_config", ["a"], create=True),
        ):
            cache.generate(ids)
        model.train()
        with refused("model.eval()"):
            cache.generate(ids)
