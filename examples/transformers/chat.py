"""Runs a chat that reuses earlier turns' KV: `python examples/transformers/chat.py [ADDRESS]`.

Given the address of a node or master, a second run reuses the KV that the first run stored.
"""

import sys

import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

from kvstore.integrations.transformers import PrefixCache

NAME = "HuggingFaceTB/SmolLM2-135M-Instruct"
tokenizer = AutoTokenizer.from_pretrained(NAME)
model = AutoModelForCausalLM.from_pretrained(NAME, dtype=torch.float32)

chat = []
with PrefixCache(model, sys.argv[1] if len(sys.argv) > 1 else None) as cache:
    for question in ("What is the capital of France?", "Which river runs through it?", "Thanks!"):
        chat.append({"role": "user", "content": question})
        inputs = tokenizer.apply_chat_template(
            chat, add_generation_prompt=True, return_tensors="pt"
        )
        output = cache.generate(**inputs, max_new_tokens=24, do_sample=False)
        answer = tokenizer.decode(output[0, cache.last.prompt_tokens :], skip_special_tokens=True)
        chat.append({"role": "assistant", "content": answer})
        print(f"[{cache.last.cached_tokens} of {cache.last.prompt_tokens} tokens cached] {answer}")
