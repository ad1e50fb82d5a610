"""Makes vLLM believe that it runs on 8 B200 GPUs, or on 8 H100s if RIG_GPU=H100.

Import this module before vLLM. Compiled kernels, NVML, CUDA streams and process groups are fakes,
and tensors go to the meta device. vLLM itself chooses the backend, block sizes, layout and groups.
"""

import importlib.abc
import importlib.machinery
import importlib.metadata
import os
import sys
import types
from unittest import mock

import torch
import transformers
import tvm_ffi  # noqa: F401 - imported early, or it would mistake the fake `cuda` for real

MAJOR, NAME, BYTES, SMS = {
    "B200": (10, "NVIDIA B200", 180 << 30, 148),
    "H100": (9, "NVIDIA H100 80GB HBM3", 80 << 30, 132),
}[os.environ.get("RIG_GPU", "B200")]
ABSENT = [
    "vllm._C_stable_libtorch",
    "vllm._moe_C_stable_libtorch",
    "vllm._flashmla_C",
    "vllm._flashmla_extension_C",
    "vllm.vllm_flash_attn._vllm_fa2_C",
    "vllm.vllm_flash_attn._vllm_fa3_C",
    "flashinfer",
    "flashinfer_cubin",
    "vllm._flashkda_C",
    "deep_gemm",
    "cutlass",
    "cuda",
    "quack",
    "torchvision",
]


class Absent(types.ModuleType):
    def __getattr__(self, name):
        if name == "__version__":
            return "99.0"
        if name.startswith("__"):
            raise AttributeError(name)
        setattr(self, name, value := mock.MagicMock(name=name))
        return value


class Finder(importlib.abc.MetaPathFinder, importlib.abc.Loader):
    def find_spec(self, name, *_):
        if name == "vllm.third_party.pynvml" or any(
            name == each or name.startswith(each + ".") for each in ABSENT
        ):
            return importlib.machinery.ModuleSpec(name, self, is_package=True)
        return None

    def create_module(self, spec):
        module = Absent(spec.name)
        if spec.name.endswith("pynvml"):
            vars(module).update(
                {name: getattr(nvml, name) for name in dir(nvml) if "nvml" in name.lower()}
            )
        return module

    def exec_module(self, module):
        pass


# transformers caches this result, so it will not import the fake torchvision later.
assert not transformers.utils.is_torchvision_available()
sys.meta_path.insert(0, Finder())
nvml = mock.MagicMock(NVMLError=type("NVMLError", (Exception,), {}))
nvml.nvmlDeviceGetCount.return_value = 8
nvml.nvmlDeviceGetCudaComputeCapability.return_value = (MAJOR, 0)
nvml.nvmlDeviceGetName.return_value = NAME
nvml.nvmlDeviceGetMemoryInfo.return_value = types.SimpleNamespace(total=BYTES, free=BYTES, used=0)
properties = types.SimpleNamespace(
    name=NAME,
    major=MAJOR,
    minor=0,
    total_memory=BYTES,
    multi_processor_count=SMS,
    is_integrated=0,
    shared_memory_per_block_optin=232448,
)
torch.cuda.get_device_properties = lambda *_: properties
torch.cuda.get_device_capability = lambda *_: (MAJOR, 0)
torch.cuda.get_device_name = lambda *_: NAME
torch.cuda.current_device = torch.accelerator.current_device_index = lambda: 0
torch.cuda.set_stream = lambda _: None
for kind in ("Stream", "Event"):
    setattr(torch.cuda, kind, type(kind, (), {"__init__": lambda *_, **__: None}))

plain_version = importlib.metadata.version
importlib.metadata.version = lambda name: (
    plain_version(name).removesuffix("+cpu") if name == "vllm" else plain_version(name)
)
importlib.import_module("vllm.platforms.cuda")._cuda_device_count_stateless = lambda *_: 8


class Operations:
    """Supplies a placeholder for each compiled operation that vLLM's CPU wheel lacks."""

    plain = torch._ops._OpNamespace.__getattr__

    def lookup(self, name):
        try:
            return Operations.plain(self, name)
        except AttributeError:
            if name.startswith("_") or self.name not in ("_C", "_moe_C", "_C_cache_ops"):
                raise
            return mock.MagicMock(name=name)


torch._ops._OpNamespace.__getattr__ = Operations.lookup
torch.ops._flashkda_C.get_workspace_size = lambda *_: 256
plain_fake = torch.library.Library._register_fake
torch.library.Library._register_fake = lambda self, name, *given, **named: (
    None if self.ns in ("_C", "_moe_C", "_C_cache_ops") else plain_fake(self, name, *given, **named)
)


class OnMeta(torch.overrides.TorchFunctionMode):
    def __torch_function__(self, function, _, args=(), kwargs=None):
        def moved(value):
            named = isinstance(value, (str, torch.device)) and str(value).startswith("cuda")
            return "meta" if named else value

        kwargs = {
            name: moved(value) for name, value in (kwargs or {}).items() if name != "pin_memory"
        }
        if isinstance(kwargs.get("device"), int):
            kwargs["device"] = "meta"
        if function is torch.Tensor.to:
            args = [moved(each) for each in args]
        return function(*args, **kwargs)


def join_groups(ranks, context_ranks):
    """Installs mock process groups, in which this process is rank 0."""
    from vllm.distributed import parallel_state as state

    def group(size):
        one = mock.MagicMock(world_size=size, rank_in_group=0, rank=0, local_rank=0)
        one.configure_mock(ranks=list(range(size)), is_first_rank=True, is_last_rank=True)
        one.configure_mock(unique_name="group", device_communicator=None)
        one.device_group.size.return_value, one.device_group.rank.return_value = size, 0
        return one

    state._TP, state._DCP = group(ranks), group(context_ranks)
    state._WORLD = state._EP = state._ETP = group(ranks)
    state._PP, state._DP, state._PCP = group(1), group(1), group(1)
