"""Computes a request's block keys as its tokens arrive. Only the scheduler's thread may use it."""

from __future__ import annotations

from typing import Any

import numpy as np

import kvstore
from kvstore.integrations.vllm.identity.keys import RequestKeys
from kvstore.integrations.vllm.identity.versions import WeightVersion
from kvstore.integrations.vllm.link import Link
from kvstore.integrations.vllm.plan import Move
from kvstore.integrations.vllm.scheduler import hits
from kvstore.integrations.vllm.scheduler.tracked import Chain, Tracked


class KeyChains:
    """Hashes requests into chains of keys, under the engine's namespace and weight version."""

    def __init__(
        self, vllm_config: Any, link: Link, rules: hits.Rules, weights: WeightVersion
    ) -> None:
        self._inputs = RequestKeys(vllm_config)
        self._link, self._rules, self._weights = link, rules, weights

    def for_lookup(self, tracked: Tracked) -> Chain:
        """Hashes all tokens that the request has now, and returns its keys."""
        store, known = self._link.opened, tracked.keys
        blocks, tails = (known.blocks, known.tails) if known else (None, None)
        if self._rules.step < self._rules.unit:
            tails = self._longer(hits.tail_spec(store.spec, self._rules.step), tracked, tails)
        tracked.keys = Chain(self._blocks(store, tracked, blocks), tails)
        return tracked.keys

    def of_other_splits(self, tracked: Tracked) -> list[kvstore.Keys]:
        """Returns the request's keys in the namespaces of the other pipeline splits."""
        return [self._blocks(store, tracked, None) for store in self._link.others]

    def extend(self, tracked: Tracked, tokens: int) -> int:
        """Computes the missing keys up to position `tokens`. Returns how many tokens have keys."""
        store, keys = self._link.opened, tracked.keys
        assert keys is not None
        if tokens // store.spec.block_tokens > len(keys.blocks):
            keys.blocks = self._blocks(store, tracked, keys.blocks)
        return len(keys.blocks) * store.spec.block_tokens

    def move(self, tracked: Tracked, tokens: int, spans: list[kvstore.Span]) -> Move:
        """Returns a load or save of `spans`, with the keys of the request's first `tokens`."""
        chain, size, unit = tracked.keys, self._link.opened.spec.block_tokens, self._rules.unit
        assert chain is not None
        keys = chain.blocks[: tokens // size]
        if tokens % unit:
            assert chain.tails is not None
            tail, units = tokens // self._rules.step, tokens // unit + 1
            keys = hits.with_tail(keys, chain.tails[tail - 1 : tail], units * unit // size)
        node = tracked.handover.node or self._link.node
        ticket = tracked.adapter.ticket if tracked.adapter else 0
        return Move(tracked.name, keys, spans, node, ticket, tokens=tokens)

    def _blocks(
        self, store: kvstore.Store, tracked: Tracked, known: kvstore.Keys | None
    ) -> kvstore.Keys:
        if known:
            return self._longer(store.spec, tracked, known)
        tokens, extra = self._key_inputs(tracked, store.spec.block_tokens, 0)
        return store.keys(tokens, salt=self._weights.salt, extra=extra)

    def _longer(
        self, spec: kvstore.BlockSpec, tracked: Tracked, known: kvstore.Keys | None
    ) -> kvstore.Keys:
        """Returns the keys of all of a request's full blocks, reusing the `known` leading keys."""
        tokens, extra = self._key_inputs(tracked, spec.block_tokens, len(known or ()))
        if not known:
            return kvstore.make_keys(spec, tokens, salt=self._weights.salt, extra=extra)
        more = kvstore.make_keys(spec, tokens, extra=extra, parent=bytes(known[len(known) - 1]))
        return kvstore.Keys(
            np.concatenate([known.array, more.array]), known.version, known.namespace_id
        )

    def _key_inputs(
        self, tracked: Tracked, size: int, first: int
    ) -> tuple[Any, list[bytes | None] | None]:
        """Returns the data to hash into block keys: the token ids, and extras such as image hashes.

        The data starts at block `first`, and each block has `size` tokens.
        """
        request = tracked.request
        assert tracked.has_keys
        tokens = request.all_token_ids[first * size : self._inputs.end(request)]
        digest = (tracked.adapter and tracked.adapter.digest) or b""
        blocks = range(first, first + len(tokens) // size)
        return tokens, self._inputs.extra(request, blocks, size, digest)
