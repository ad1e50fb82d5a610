"""Checks of the prefix cache on tiny models. They run in vLLM's Python, by `Engine.check`."""

import os
import signal
import time
from contextlib import contextmanager

import torch
from transformers import AutoConfig, AutoModelForCausalLM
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


def answer(cache, model, ids, atol=1e-3, **more):
    """The cached tokens. The answer is the model's own, also by its logits."""
    plain = model.generate(ids, **GREEDY, **WITH_LOGITS)
    ours = cache.generate(ids, attention_mask=torch.ones_like(ids), **GREEDY, **WITH_LOGITS, **more)
    assert torch.equal(ours.sequences, plain.sequences)
    torch.testing.assert_close(ours.logits, plain.logits, atol=atol, rtol=0)
    return cache.last.cached_tokens


def hits_give_the_same_logits(name):
    model, ids = make(name), prompt(200)
    with PrefixCache(model, dram="64MiB") as cache:
        assert (answer(cache, model, ids), cache.last) == (0, Reuse(200, 0, 208))
        assert (answer(cache, model, ids), cache.last) == (192, Reuse(200, 192, 0))
        assert answer(cache, model, ids[:, :160]) == 144  # The last token is computed.
        assert answer(cache, model, torch.cat([ids[:, :100], prompt(50, 1)], 1)) == 96
        turn = torch.cat([cache.generate(ids, **GREEDY), prompt(20, 2)], 1)
        assert answer(cache, model, turn) == 208  # with the answer's own KV
        assert answer(cache, model, prompt(1)) == 0


def bfloat16_comes_back_bit_for_bit():
    model, ids = make("llama", "bfloat16"), prompt(100)
    with PrefixCache(model, dram="64MiB") as cache:
        cold, warm = (cache.generate(ids, **GREEDY, **WITH_LOGITS) for _ in range(2))
        assert cache.last.cached_tokens == 96
    for ours, theirs in zip(warm.past_key_values.layers, cold.past_key_values.layers, strict=True):
        assert torch.equal(ours.keys[:, :, :96], theirs.keys[:, :, :96])
        assert torch.equal(ours.values[:, :, :96], theirs.values[:, :, :96])


def other_weights_and_salts_miss():
    model, ids = make("llama"), prompt(100)
    with PrefixCache(model, dram="64MiB") as cache:
        assert [answer(cache, model, ids, salt=salt) for salt in (b"", b"a", b"a")] == [0, 0, 96]
        model.model.layers[1].mlp.up_proj.weight.data.mul_(1.5)
        assert [answer(cache, model, ids) for _ in range(2)] == [0, 96]


def a_cluster_is_shared_and_may_hang_or_die(address, pids):
    model, ids = make("llama"), prompt(100)
    with PrefixCache(make("llama"), address) as other:
        assert answer(other, model, ids) == 0
    with PrefixCache(model, address, timeout_s=1) as cache:
        began = time.monotonic()
        assert answer(cache, model, ids) == 96
        usual_s = time.monotonic() - began
        for number in (signal.SIGSTOP, signal.SIGKILL):
            for pid in pids:
                os.kill(pid, number)
            time.sleep(0.2)
            began = time.monotonic()
            assert answer(cache, model, ids) == 0
            assert time.monotonic() - began < 3 + 3 * usual_s  # a load's timeout, and a save's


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
    with refused("AutoModelForCausalLM"):
        PrefixCache("a name")
    model, ids = make("llama"), prompt(40)
    with PrefixCache(model, dram="64MiB") as cache:
        for name, value in {
            "attention_mask": (torch.arange(40) > 3)[None],
            "position_ids": torch.arange(40)[None] + 5,
            "pixel_values": torch.zeros(1),
            "num_beams": 2,
            "use_cache": False,
            "cache_implementation": "static",
        }.items():
            with refused(f"cannot follow {name}"):
                cache.generate(ids, **{name: value})
        with refused("contains the pad token"):
            cache.generate(ids, pad_token_id=int(ids[0, 0]))
        with refused("pass bytes"):
            cache.generate(inputs=ids, salt="text")
        with refused("one prompt"):
            cache.generate(ids.repeat(2, 1))
        with refused("make another PrefixCache"), torch.autocast("cpu"):
            cache.generate(ids)
        model.train()
        with refused("model.eval()"):
            cache.generate(ids)
