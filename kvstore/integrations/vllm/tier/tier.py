"""Makes kvstore a secondary tier of vLLM's own KV offloading (docs/vllm-tier.md).

vLLM copies chunks between the GPU and its CPU tier, and chunks.py copies them between the CPU tier
and the store.

vLLM identifies a chunk by its block hash and KV group. The namespace adds the model, weights and
layout (spec.py), and a salt adds the weight version (identity/versions.py). vLLM gives a tier
neither the engine's configuration nor its requests, so hooks.py supplies them.

After a weight change, vLLM's GPU cache and CPU tier may serve stale KV without notifying the tier.
Nothing is saved until both have been empty (identity/trust.py). Only the scheduler's thread may use
the tier.
"""

from __future__ import annotations

import hashlib
from collections import defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Any

import numpy as np
from vllm.logger import init_logger

from kvstore.integrations.capacity import Capacities
from kvstore.integrations.connection import Warnings
from kvstore.integrations.releases import VLLM_TIER
from kvstore.integrations.vllm import internals
from kvstore.integrations.vllm.hooks import watch_engine, watch_offloading
from kvstore.integrations.vllm.identity.keys import processor_digest
from kvstore.integrations.vllm.identity.pages import why_hits_vary
from kvstore.integrations.vllm.identity.trust import NO_PERMIT, Trust
from kvstore.integrations.vllm.options import read_tier_options
from kvstore.integrations.vllm.scheduler.limits import read_limits
from kvstore.integrations.vllm.tier.chunks import Chain, Chunks, Ended, Lookups, runs_of
from kvstore.integrations.vllm.tier.spec import check_offloadable, spec_of

__all__ = ["KvstoreTier"]

_log = init_logger("vllm.kvstore")
with internals.starting(VLLM_TIER):
    _vllm = internals.tiering()
    _sources = internals.hit_sources()
_Base: Any = _vllm.SecondaryTierManager
_Lookup = _vllm.LookupResult
_RESULTS = {None: _Lookup.RETRY, True: _Lookup.HIT, False: _Lookup.MISS}


@dataclass(slots=True)
class _Tracked:
    """The tier's state for one unfinished request."""

    request: Any
    lookups: Lookups
    permit: int = NO_PERMIT  # See identity/trust.py.


class KvstoreTier(_Base):
    """Implements vLLM's `SecondaryTierManager`. The keyword arguments are the user's options."""

    medium = _vllm.Medium.STORAGE
    # vLLM labels hits by storage medium, but a hit in the store may come from either DRAM or SSD.
    cache_hit_source = _sources.EXTERNAL_UNSPECIFIED

    def __init__(self, *for_base: Any, **given: Any) -> None:
        super().__init__(*for_base, **internals.take_tier_arguments(given))
        self._options = options = read_tier_options(given)
        self.locality = _vllm.Locality(options.locality) if options.locality else None
        self._warnings = Warnings(_log, options.connection.address)
        self.trust = Trust(
            options.run, fixed=options.fixed_weights, on_new_weights=self._on_new_weights
        )
        self._unsafe = ""  # If hits could change this engine's answers, this field says why.
        self._processor = b""  # If the engine takes media, this field identifies their processor.
        self._opened: Chunks | None = None
        self._tracked: dict[str, _Tracked] = {}
        self._ended: list[Ended] = []
        with internals.starting(VLLM_TIER):
            self.trust.alone = internals.is_only_tier(self)
            watch_offloading(self)
        if untested := VLLM_TIER.warning(internals.version()):
            _log.warning("%s", untested)

    # ---- callbacks from hooks.py

    def bind(self, connector: Any, block_pool: Any) -> None:
        """Opens the store while the engine starts. Raises InvalidArgument and NodeRefused."""
        with internals.starting(VLLM_TIER):
            self._offloading = offloading = internals.offloading_of(connector, self)
            config, caches = offloading.vllm_config, offloading.kv_cache_config
            check_offloadable(config, caches)
            spec, facts = spec_of(
                config, caches, offloading.config, self._options, self.block_size_bytes
            )
            self._block_pool, self.trust.model_config = block_pool, config.model_config
            # This call uses vLLM's internals. Try it now, so an incompatible vLLM fails at startup.
            self._caches_are_empty()
            watch_engine(self.trust)
            self._unsafe = why_hits_vary(internals.named_backends(config))
            self._processor = processor_digest(config).encode()
            capacities = self._capacities()
        store = self._options.connection.connect(spec)
        self._described = self._options.connection.describe(spec, facts)
        # A hit needs every KV group, so force LRU eviction, which keeps or evicts them together.
        if len(offloading.groups) > 1:
            store.feedback.evict_by_lru()
        rows = np.asarray(offloading.rows).view(np.uint8)
        self._opened = Chunks(store, rows, self._warnings)
        self._warnings.connected(store, f"{spec.model} in chunks of {spec.block_bytes} bytes")
        self._warnings.compare(capacities)
        if self._unsafe:
            self._warnings.say("unsafe", f"nothing is loaded or saved, since {self._unsafe}")

    def _capacities(self) -> Capacities:
        """Returns the size of the store, and the size of vLLM's largest cache (GPU or CPU)."""
        groups, chunk_bytes = list(self._offloading.groups.values()), self.block_size_bytes
        on_gpu = self._offloading.kv_cache_config.num_blocks * groups[0].tokens_per_block
        return Capacities(
            self._options.connection.store_bytes(),
            max(on_gpu // groups[0].tokens_per_chunk * chunk_bytes, self._offloading.rows.nbytes),
            sum(chunk_bytes / group.tokens_per_chunk for group in groups),
        )

    @property
    def _chunks(self) -> Chunks:
        if self._opened is None:
            raise VLLM_TIER.refusal(internals.version(), "has not bound its KV cache manager")
        return self._opened

    def on_match(self, request: Any) -> None:
        """Tracks a request. Runs before each of vLLM's prefix lookups, including after a
        preemption.
        """
        self.trust.review(self._caches_are_empty)
        tracked = self._tracked.get(request.request_id)
        if tracked is None:
            tracked = _Tracked(request, Lookups(self._salt_of(request)))
            self._tracked[request.request_id] = tracked
            self._name_prompt(tracked)
        # vLLM does not tell a tier what a request has found in its GPU cache or its CPU tier.
        tracked.permit = self.trust.permit(request, inherits=True)

    def _name_prompt(self, tracked: _Tracked) -> None:
        group, *others = self._offloading.groups.values()
        step = group.hashes_per_chunk
        hashes = tracked.request.block_hashes[step - 1 :: step]
        if hashes and not others and group.sliding_window_size_in_chunks is None:
            names = [_vllm.make_offload_key(each, group.group_idx) for each in hashes]
            self._chunks.name_prompt(tracked.lookups.salt, names)

    def _salt_of(self, request: Any) -> bytes:
        """Returns the salt for a request's keys.

        vLLM's block hashes omit the weight version, the processor of media and the positions of
        prompt embeddings, so the salt includes them.
        """
        salt = self.trust.weights.salt
        # A resumable request may get media with a later part of its input.
        if self._processor and (request.mm_features or request.resumable):
            salt += self._processor + b"media"
        if mask := request.prompt_is_token_ids:
            salt += hashlib.sha256(bytes(mask)).digest() + b"mask"
        return salt

    def _on_new_weights(self) -> None:
        for tracked in self._tracked.values():
            tracked.lookups = Lookups(self._salt_of(tracked.request))

    def _caches_are_empty(self) -> bool:
        """Returns whether vLLM's GPU cache and CPU tier are both empty."""
        empty = self._offloading.cpu_tier_is_empty(), internals.pool_is_empty(self._block_pool)
        return all(empty)

    # ---- lookup and load

    def on_new_request(self, req_context: Any) -> Any:
        """Asks vLLM to offload all of a request's chunks, not just the newly computed ones.

        The store may have evicted the older chunks. Offering them again is cheap, because only
        missing chunks are transferred.
        """
        return _vllm.RequestContext(policy=_vllm.OffloadPolicy.REQUEST_LEVEL)

    def lookup(self, key: bytes, req_context: Any) -> Any:
        chunks, tracked = self._chunks, self._tracked.get(req_context.req_id)
        # Unknown requests come from peer engines. A peer's weights may differ, so report a miss.
        if tracked is None or self._unsafe:
            return _Lookup.MISS
        return _RESULTS[chunks.lookup(tracked.lookups, key)]

    def on_schedule_end(self, context: Any) -> None:
        self._chunks.flush()
        # A preempted request needs new lookups, to find the chunks that it saved while running.
        for name in context.preempted_req_ids:
            if (tracked := self._tracked.get(name)) is not None:
                tracked.lookups = Lookups(tracked.lookups.salt)

    def submit_load(self, job_metadata: Any) -> None:
        job, context = job_metadata, job_metadata.req_context
        if not internals.claim_rows(job):
            self._fail(job)
            return
        rows = dict(zip(job.keys, job.chunk_ids.tolist(), strict=True))
        # The chunks are sorted because vLLM lists sliding-window chunks in reverse.
        names = sorted(rows, key=context.get_offload_key_position)
        lookups = self._tracked[context.req_id].lookups
        self._chunks.load(job.job_id, lookups, names, [rows[name] for name in names])

    # ---- save

    def submit_store(self, job_metadata: Any) -> None:
        # vLLM may start a request without a lookup if another connector has deferred it.
        job, tracked = job_metadata, self._tracked.get(job_metadata.req_context.req_id)
        if tracked is None or self._unsafe:
            pass
        # A streaming session can add media after it has got its permit.
        elif self.trust.rejects_media(tracked.request) or not self.trust.allows(tracked.permit):
            # This request's KV may be stale, and vLLM has already copied it to the CPU tier.
            self.trust.revoke()
            self._warnings.say("outdated", self._why_outdated())
        # Skip the save if `max_offload_tokens` is malformed, which vLLM does not check.
        elif read_limits(tracked.request.kv_transfer_params).save_end(1):
            self._chunks.save(job.job_id, tracked.lookups.salt, self._chains(job, tracked.request))
            return
        self._fail(job)

    def _fail(self, job: Any) -> None:
        self._ended.append(Ended(job.job_id, ok=False, loaded=[], seconds=0.0, moved_bytes=0))

    def _why_outdated(self) -> str:
        why = "vLLM's own caches may have KV of earlier weights, so nothing is saved"
        if not self.trust.alone:
            return f"{why}; beside other tiers or connectors, this lasts until a restart"
        return f"{why} until reset_prefix_cache(reset_connector=True)"

    def _chains(self, job: Any, request: Any) -> list[Chain]:
        """Splits a save job into sequences of consecutive chunks.

        The store keeps each sequence on one node, and evicts its last chunks first.
        """
        by_group: dict[int, dict[int, tuple[bytes, int]]] = defaultdict(dict)
        for key, row in zip(job.keys, job.chunk_ids.tolist(), strict=True):
            end = job.req_context.get_offload_key_position(key)
            by_group[_vllm.get_offload_group_idx(key)][end] = key, row
        return [
            chain
            for group, by_end in sorted(by_group.items())
            for chain in _chains_of(self._offloading.groups[group], by_end, request.block_hashes)
        ]

    # ---- job completion and shutdown

    def get_finished_jobs(self) -> Iterable[Any]:
        ended, self._ended = self._ended + self._chunks.poll(), []
        return [
            _vllm.JobResult(each.job, each.ok, each.loaded or None, each.seconds, each.moved_bytes)
            for each in ended
        ]

    def has_pending_work(self) -> bool:
        return bool(self._ended) or self._chunks.busy()

    def drain_jobs(self) -> None:
        self._ended += self._chunks.wait()

    def on_request_finished(self, req_context: Any) -> None:
        self._tracked.pop(req_context.req_id, None)

    def shutdown(self) -> None:
        if self._opened is not None:
            self._opened.close()
            self._described.close()


def _chains_of(
    group: Any, by_end: dict[int, tuple[bytes, int]], hashes: list[bytes]
) -> Iterator[Chain]:
    """Splits the chunks of one KV group into consecutive sequences.

    `by_end` holds each chunk's key and CPU slot, indexed by the token position where it ends.
    """
    size, step = group.tokens_per_chunk, group.hashes_per_chunk
    whole = runs_of(sorted(end // size - 1 for end in by_end if end % size == 0))
    runs = [(run.start, [(number + 1) * size for number in run]) for run in whole]
    # A partial chunk at the end of a prompt is saved separately from the full chunks.
    runs += [(end // size, [end]) for end in by_end if end % size]
    for first, ends in runs:
        # A full-attention chunk depends on all earlier chunks, so tell the store their keys.
        before = hashes[step - 1 : first * step : step]
        if group.sliding_window_size_in_chunks is not None:
            before = []
        names = [_vllm.make_offload_key(each, group.group_idx) for each in before]
        yield Chain(names + [by_end[end][0] for end in ends], [by_end[end][1] for end in ends])
