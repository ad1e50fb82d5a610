"""Runs vLLM's tiered offloading without a GPU, for benchmarks and tests.

vLLM normally refuses to do so. This module replaces only the worker, which copies between KV pages
and the shared memory region. The scheduler side, which drives the secondary tiers, is unchanged.
"""

from __future__ import annotations

import ctypes
from pathlib import Path
from typing import Any

import numpy as np
from vllm.v1.kv_offload import base
from vllm.v1.kv_offload.base import OffloadingWorker, TransferResult
from vllm.v1.kv_offload.cpu.shared_offload_region import SharedOffloadRegion
from vllm.v1.kv_offload.tiering.spec import TieringOffloadingSpec


class RegionCopies(OffloadingWorker):
    """Copies between KV pages and the shared region synchronously, when a job is submitted."""

    def __init__(self, kv_caches: Any, region: Any, blocks_per_chunk: int) -> None:
        self._region, self._blocks_per_chunk = region, blocks_per_chunk
        self._tensors = [
            (
                each.tensor.numpy(),
                region.create_next_worker_view(each.page_size_bytes * blocks_per_chunk)
                .unflatten(1, (blocks_per_chunk, -1))
                .numpy(),
            )
            for each in kv_caches.tensors
        ]
        self._finished: list[TransferResult] = []

    def submit_store(self, job_id: int, source: Any, target: Any) -> bool:
        for page, chunk, place in self._places(source, target):
            for pages, chunks in self._tensors:
                chunks[chunk, place] = pages[page]
        return self._finish(job_id)

    def submit_load(self, job_id: int, source: Any, target: Any) -> bool:
        for page, chunk, place in self._places(target, source):
            for pages, chunks in self._tensors:
                pages[page] = chunks[chunk, place]
        return self._finish(job_id)

    def _places(self, paged: Any, chunked: Any) -> list[tuple[int, int, int]]:
        """Returns (page, chunk, index within the chunk) for each page."""
        slots = self._slots(paged.group_sizes, paged.block_indices, chunked)
        return [(page, *slot) for page, slot in zip(paged.block_ids.tolist(), slots, strict=True)]

    def _slots(self, counts: Any, firsts: Any, chunked: Any) -> list[tuple[int, int]]:
        """Returns (chunk, index within the chunk) per block. A KV group may start mid-chunk."""
        chunks, places, used = [], [], 0
        for count, first in zip(counts, firsts, strict=True):
            if count:
                blocks = first % self._blocks_per_chunk + np.arange(count)
                numbers, within = np.divmod(blocks, self._blocks_per_chunk)
                chunks += chunked.chunk_ids[used + numbers].tolist()
                places += within.tolist()
                used += int(numbers[-1]) + 1
        assert used == len(chunked.chunk_ids)
        return list(zip(chunks, places, strict=True))

    def make_compute_wait(self, job_ids: Any) -> None: ...

    def _finish(self, job_id: int) -> bool:
        self._finished.append(TransferResult(job_id, True))
        return True

    def get_finished(self) -> list[TransferResult]:
        finished, self._finished = self._finished, []
        return finished

    def wait(self, job_ids: Any) -> None: ...

    def shutdown(self) -> None:
        self._tensors = []
        self._region.cleanup()


class PointerCopies(RegionCopies):
    """Handles jobs of vLLM 0.34 and later, which list page addresses by group, tensor and block."""

    def __init__(self, kv_caches: Any, region: Any, blocks_per_chunk: int) -> None:
        super().__init__(kv_caches, region, blocks_per_chunk)
        self._refs = kv_caches.group_data_refs

    def submit_store(self, job_id: int, source: Any, target: Any) -> bool:
        for page, slot, size in self._pieces(source, target):
            ctypes.memmove(slot, page, size)
        return self._finish(job_id)

    def submit_load(self, job_id: int, source: Any, target: Any, *_: Any, **__: Any) -> bool:
        for page, slot, size in self._pieces(target, source):
            ctypes.memmove(page, slot, size)
        return self._finish(job_id)

    def _pieces(self, pointers: Any, chunked: Any) -> list[tuple[int, int, int]]:
        """Returns each page's address, the matching address in a chunk, and the page's size."""
        counts, slots = pointers.group_block_counts, []
        places = iter(self._slots(counts, pointers.block_indices, chunked))
        for count, refs in zip(counts, self._refs, strict=True):
            of_group = [next(places) for _ in range(count)]
            slots += [
                self._tensors[ref.tensor_idx][1][at].ctypes.data for ref in refs for at in of_group
            ]
        return list(zip(pointers.ptrs.tolist(), slots, pointers.sizes.tolist(), strict=True))


class CpuTiering(TieringOffloadingSpec):
    def get_worker(self, kv_caches: Any) -> OffloadingWorker:
        if self._worker is None:
            region = SharedOffloadRegion(
                engine_id=self._engine_id,
                num_chunks=self.num_chunks,
                rank=0 if self.replicated_layout else self.config.parallel.rank,
                kv_bytes_per_chunk=self.kv_bytes_per_chunk,
                cpu_page_size=self.cpu_page_size_per_worker,
            )
            kind = PointerCopies if hasattr(base, "DevicePointers") else RegionCopies
            self._worker = kind(kv_caches, region, self.blocks_per_chunk)
        return self._worker

    def get_manager(self) -> Any:
        """Also unlinks the shared region, so that a killed engine leaks no file. All processes have
        mapped the region by now.
        """
        try:
            return super().get_manager()
        finally:
            Path(f"/dev/shm/vllm_offload_{self._engine_id}.mmap").unlink(missing_ok=True)
