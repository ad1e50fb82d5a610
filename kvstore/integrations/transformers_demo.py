"""A demo in which a model answers questions about a long text, with and without a prefix cache."""

from __future__ import annotations

import random
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final

import torch
import transformers

from kvstore.errors import InvalidArgument
from kvstore.integrations.transformers import PrefixCache

ANSWER_TOKENS: Final = 20
_INTRODUCTION: Final = (
    "This is the log of the harbour of Eldmouth. The harbour master is Ingrid Solberg. "
    "The lighthouse is painted green. The harbour was built in 1874."
)
QUESTIONS: Final = (
    "Who is the harbour master?",
    "What colour is the lighthouse?",
    "When was the harbour built?",
    "What is the name of the harbour?",
)
_SHIPS: Final = ("Petrel", "Marigold", "North Star", "Halcyon", "Tern", "Juniper", "Osprey")
_CARGOES: Final = ("timber", "salt", "wool", "barley", "copper", "herring", "slate", "apples")
_WEATHER: Final = ("calm", "foggy", "windy", "rainy", "clear", "cold")


@dataclass(frozen=True, slots=True)
class Answer:
    """One generated answer, with its time to first token in seconds."""

    ttft_s: float
    tokens: list[int]
    text: str


class _Stopwatch:
    """A streamer that records the time at which `generate` emits the prompt and each new token."""

    def __init__(self) -> None:
        self.times = [time.perf_counter()]

    def put(self, tokens: Any) -> None:
        self.times.append(time.perf_counter())

    def end(self) -> None:
        pass


class Reader:
    """Loads the model `name` on the CPU, and generates a text of about `text_tokens` tokens.

    The model runs in float32, which minimizes rounding differences between cached and uncached
    prefills. Raises InvalidArgument.
    """

    def __init__(self, name: str, text_tokens: int) -> None:
        transformers.logging.set_verbosity_error()
        if not sys.stderr.isatty():
            transformers.logging.disable_progress_bar()
        try:
            self._tokenizer = transformers.AutoTokenizer.from_pretrained(name)
            self._model = transformers.AutoModelForCausalLM.from_pretrained(
                name, dtype=torch.float32
            )
        except (OSError, ValueError) as error:
            reason = str(error).strip().partition("\n")[0]
            raise InvalidArgument(f"the model {name!r} cannot be loaded: {reason}") from None
        most = getattr(self._model.config.get_text_config(), "max_position_embeddings", None)
        # 128 tokens of the context are reserved for a question and its answer.
        if most is not None and text_tokens > (room := most - 128):
            raise InvalidArgument(
                f"{name} reads {most} tokens; give --prompt-tokens {room} or less"
            )
        self._text = self._log_of(text_tokens)

    def _log_of(self, tokens: int) -> str:
        choose, lines = random.Random(0), [_INTRODUCTION]
        length = len(self._tokenizer.tokenize(_INTRODUCTION))
        while length < tokens:
            lines.append(
                f"Day {len(lines)} was {choose.choice(_WEATHER)}. The {choose.choice(_SHIPS)} "
                f"brought {choose.randrange(2, 90)} tons of {choose.choice(_CARGOES)}."
            )
            length += len(self._tokenizer.tokenize(f"\n{lines[-1]}"))
        return "\n".join(lines)

    def cache(self, address: str | None, **options: Any) -> PrefixCache:
        """Returns a cache at `address`, or an in-process one that fits the KV of all questions."""
        if address is not None:
            return PrefixCache(self._model, address, wait=True, **options)
        with PrefixCache(self._model, dram="64MiB") as probe:
            block_bytes = probe.store.spec.block_bytes or 0
        blocks = len(self._tokenizer.tokenize(self._text)) // 16 + 8 * len(QUESTIONS)
        return PrefixCache(self._model, dram=2 * blocks * block_bytes + (64 << 20))

    def ask(self, question: str, cache: PrefixCache | None) -> Answer:
        """Answers a question with greedy decoding, so that answers can be compared between runs."""
        text = f"{self._text}\n\nAnswer from the log in one short sentence. {question}"
        if self._tokenizer.chat_template:
            chat = [{"role": "user", "content": text}]
            inputs = self._tokenizer.apply_chat_template(
                chat, add_generation_prompt=True, return_tensors="pt", return_dict=True
            )
        else:
            inputs = self._tokenizer(f"{text}\nAnswer:", return_tensors="pt")
        generate: Callable[..., Any] = (cache or self._model).generate
        watch = _Stopwatch()
        output = generate(
            inputs["input_ids"],
            attention_mask=inputs["attention_mask"],
            max_new_tokens=ANSWER_TOKENS,
            do_sample=False,
            streamer=watch,
        )
        tokens = output[0, inputs["input_ids"].shape[1] :].tolist()
        said = self._tokenizer.decode(tokens, skip_special_tokens=True)
        return Answer(watch.times[2] - watch.times[0], tokens, " ".join(said.split()))
