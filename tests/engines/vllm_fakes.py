"""Patches that let vLLM's CPU build run other connectors and modes; see `Engine(prepare=...)`."""

import ctypes
import os
import runpy
import subprocess
import sys
import time
from pathlib import Path
from unittest import mock

import torch


def fake_cuda_events():
    """Mocks the CUDA event that vLLM's Mooncake connector records before each save."""
    torch.cuda.Event = mock.Mock


def move_to_host(boot_id):
    """Mounts the file `boot_id` over this process's boot id to fake another host, like pool.py."""
    assert ctypes.CDLL(None).unshare(0x20000) == 0  # The flag is CLONE_NEWNS.
    subprocess.run(["mount", "--make-rprivate", "/"], check=True)
    subprocess.run(["mount", "--bind", boot_id, "/proc/sys/kernel/random/boot_id"], check=True)


def leave_out_store_events():
    """Makes the engine publish only vLLM's own KV events."""
    from kvstore.integrations.vllm.scheduler import scheduler

    scheduler.HostEvents = lambda *_: None


def keep_remote_code_in(folder):
    """Makes transformers copy a checkpoint's code into this folder, and not into the user's."""
    from transformers import dynamic_module_utils

    dynamic_module_utils.HF_MODULES_CACHE = folder


def make_room_for_lmcache():
    runpy.run_path(Path(__file__).parents[2] / "examples/lmcache/cpu/sitecustomize.py")


def allow_tiered_offloading():
    """Makes the CPU offloading worker in bench/vllm_cpu_tiering.py importable."""
    sys.path.append(str(Path(__file__).parents[2] / "bench"))


def allow_async_scheduling():
    """Keeps vLLM's CPU platform from disabling async scheduling, which works there."""
    from vllm.platforms.cpu import CpuPlatform

    plain = CpuPlatform.check_and_update_config

    def keeping_it(config):
        wanted = config.scheduler_config.async_scheduling
        plain(config)
        config.scheduler_config.async_scheduling = wanted

    CpuPlatform.check_and_update_config = staticmethod(keeping_it)


def fake_fp8_attention_without_avx512():
    """Emulates vLLM's fp8 attention kernels on CPUs without AVX-512.

    The pages stay in fp8, but each kernel call gets a bfloat16 copy of them.
    """
    if torch.cpu._is_avx512_supported():
        return
    from vllm.v1.attention.backends import cpu_attn

    cpu_attn.CPUAttentionBackend.supports_kv_cache_dtype = lambda _: True
    isa_of, kind = cpu_attn._get_attn_isa, cpu_attn.CPUAttentionBackendImpl
    cpu_attn._get_attn_isa = lambda dtype, block_size, head_size, *_, **__: isa_of(
        dtype, block_size, head_size
    )
    plan = cpu_attn.ops.cpu_attn_get_scheduler_metadata
    cpu_attn.ops.cpu_attn_get_scheduler_metadata = lambda **named: plan(
        **named | {"kv_cache_dtype": "auto"}
    )
    forward, update = kind.forward, kind.do_kv_cache_update

    def widened(attention, pages):
        attention.kv_cache_dtype = "auto"
        return pages.view(torch.float8_e4m3fn).bfloat16()

    def forward_on_a_copy(self, layer, query, key, value, pages, *more, **named):
        return forward(self, layer, query, key, value, widened(self, pages), *more, **named)

    def update_through_a_copy(self, layer, key, value, pages, slots):
        update(self, layer, key, value, wide := widened(self, pages), slots)
        # Write back only the changed pages, because others may be in a transfer.
        changed = slots[slots >= 0].unique() // pages.shape[2]
        pages[changed] = wide[changed].to(torch.float8_e4m3fn).view(pages.dtype)

    kind.forward, kind.do_kv_cache_update = forward_on_a_copy, update_through_a_copy


def simulate_routing_in_the_last_worker():
    """Sets an environment variable in the last worker only, as can happen on another host."""
    from vllm.distributed import get_tp_group

    from kvstore.integrations.vllm.worker.worker import Worker

    plain = Worker.__init__

    def with_variable(*given):
        if get_tp_group().is_last_rank:
            os.environ["VLLM_MOE_ROUTING_SIMULATION_STRATEGY"] = "uniform_random"
        plain(*given)

    Worker.__init__ = with_variable


def swap_two_layers_in_loads():
    """Makes every load put the first two layers' KV into each other's pages."""
    from kvstore.integrations.vllm.worker import Worker

    plain = Worker.load

    def load(worker, loads):
        plain(worker, loads)
        for pages in (move.pages() for move in loads):
            worker.fence(pages)
            for first, second in zip(*worker._views[0][:2], strict=True):
                first[pages], second[pages] = second[pages], first[pages]

    Worker.load = load


def ignore_the_implementation():
    """Takes out the guard that keeps engines with another --model-impl apart."""
    from kvstore.integrations.vllm import internals

    internals.other_implementation = lambda _: ""


def make_up_a_kind():
    """Gives every attention layer a KV cache manager of a type that the connector does not know."""
    from vllm.model_executor.layers.attention import Attention
    from vllm.v1.core import single_type_kv_cache_manager as managers

    class MadeUpManager(managers.SingleTypeKVCacheManager):
        find_longest_cache_hit = managers.FullAttentionManager.find_longest_cache_hit

    plain = Attention.get_kv_cache_config
    Attention.get_kv_cache_config = lambda *given: MadeUpManager.layer_config(plain(*given).spec)


def scale_the_host_down():
    """Removes the private node's minimum size, and fakes a host with 1 GiB free."""
    from kvstore.integrations import capacity
    from kvstore.integrations.vllm import link

    capacity.PRIVATE_BYTES_MIN = 0
    link.read_rooms = lambda **_: [capacity.Room(1 << 30, 1)]


def use_the_fake_gpu():
    """Puts the pages on a fake GPU with 264 MiB free, which writes the KV to be saved 50 ms
    late.
    """
    import vllm_on_fake_gpu as gpu

    from kvstore.integrations.vllm.worker.worker import Worker

    gpu.move_pages()
    gpu.driver.fake_limit_memory(ctypes.c_uint64(264 << 20), ctypes.c_uint64(16))
    plain = Worker.save

    def save_before_the_step_ends(worker, saves):
        numbers = [page for move in saves.values() for page in move.pages()]
        pages = [layer[number] for layer in worker.pages.values() for number in numbers]
        for page in pages:
            gpu.queue_write(page)
            page.fill_(torch.nan)
        plain(worker, saves)
        time.sleep(0.05 * bool(pages))
        gpu.finish(len(pages))

    Worker.save = save_before_the_step_ends
