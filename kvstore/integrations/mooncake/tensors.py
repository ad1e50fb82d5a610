"""Serializes PyTorch tensors as Mooncake does: a 304-byte header, then row-major elements.

The layout is visible to programs, because the zero-copy calls read and fill buffers in this format.
PyTorch is imported only when needed. Any thread may call these functions.
"""

from __future__ import annotations

import ctypes
import math
import struct
from dataclasses import dataclass
from typing import Any, Final

from kvstore.errors import InvalidArgument

DIMS_MAX: Final = 8
# Mooncake's tensor header starts with: magic, version, size, dtype, ndim, shard marker, flags.
# Mooncake's tensor header ends with: data offset, data size, global shape, local shape, shard axes.
HEADER: Final = struct.Struct(f"<IHHiiIIQQ{DIMS_MAX}q{DIMS_MAX}q136x")
MAGIC, VERSION = 0x4D4F4F4E, 1
# A tensor's dtype is stored as an index into this table of (name, bytes per element).
DTYPES: Final = (
    ("float32", 4),
    ("float64", 8),
    ("int8", 1),
    ("uint8", 1),
    ("int16", 2),
    ("uint16", 2),
    ("int32", 4),
    ("uint32", 4),
    ("int64", 8),
    ("uint64", 8),
    ("bool", 1),
    ("float16", 2),
    ("bfloat16", 2),
    ("float8_e4m3fn", 1),
    ("float8_e5m2", 1),
)
_ANY_MEMORY: Final = ctypes.c_ubyte * (1 << 48)
_NUMBERS: Final = {f"torch.{name}": number for number, (name, _) in enumerate(DTYPES)}


@dataclass(frozen=True, slots=True)
class Layout:
    """A decoded tensor header. `offset` is the byte at which the tensor's data starts."""

    dtype: str
    shape: tuple[int, ...]
    offset: int


def pieces_of(tensor: Any) -> list[Any]:
    """Returns the tensor's header and elements as buffers for a put.

    The tensor is copied only if it is on a GPU or is not contiguous. Raises InvalidArgument.
    """
    import torch

    if not isinstance(tensor, torch.Tensor):
        raise InvalidArgument(f"a tensor is {type(tensor).__name__}; pass a torch.Tensor")
    if str(tensor.dtype) not in _NUMBERS:
        raise InvalidArgument(f"Mooncake's tensors have no dtype {tensor.dtype}")
    if tensor.layout != torch.strided or tensor.is_meta or tensor.is_nested:
        raise InvalidArgument("a tensor is sparse, nested or without data; pass a dense one")
    if tensor.ndim > DIMS_MAX:
        raise InvalidArgument(f"a tensor has {tensor.ndim} dimensions; the most is {DIMS_MAX}")
    shape = (*tensor.shape, *[-1] * (DIMS_MAX - tensor.ndim))
    kind = _NUMBERS[str(tensor.dtype)], tensor.ndim, 0, 0
    header = HEADER.pack(MAGIC, VERSION, HEADER.size, *kind, HEADER.size, tensor.nbytes, *shape * 2)
    if not tensor.nbytes:
        return [header]
    dense = tensor.detach().cpu().resolve_neg().contiguous()
    return [header, dense.as_strided((dense.numel(),), (1,)).view(torch.uint8).numpy()]


def layout_of(memory: Any) -> Layout:
    """Decodes the header of a complete object. Raises InvalidArgument if it is not a tensor."""
    if len(memory) >= HEADER.size:
        magic, version, size, dtype, ndim, _, _, offset, nbytes, *dims = HEADER.unpack_from(memory)
        known = (magic, version, size) == (MAGIC, VERSION, HEADER.size)
        if known and 0 <= dtype < len(DTYPES) and 0 <= ndim <= DIMS_MAX:
            (name, element_bytes), shape = DTYPES[dtype], tuple(dims[DIMS_MAX:][:ndim])
            whole = nbytes == math.prod(shape) * element_bytes == len(memory) - offset
            if whole and offset >= HEADER.size and min(shape, default=0) >= 0:
                return Layout(name, shape, offset)
    raise InvalidArgument("an object or buffer is not a tensor: its header is missing or wrong")


def tensor_in(memory: Any) -> Any:
    """Returns a tensor that shares `memory` and keeps it alive. Raises InvalidArgument."""
    import torch

    layout = layout_of(memory)
    dtype = getattr(torch, layout.dtype)
    if layout.offset == len(memory):
        return torch.empty(layout.shape, dtype=dtype)
    shape = layout.shape or (1,)  # Mooncake returns a scalar with the shape (1,).
    return torch.frombuffer(memory, dtype=dtype, offset=layout.offset).reshape(shape)


def memory_at(address: int, size: int) -> Any:
    """Returns a memoryview of the caller's host buffer. Raises InvalidArgument."""
    if address <= 0 or size < 0:
        raise InvalidArgument(f"invalid buffer at {address} with {size} bytes")
    # Use one huge ctypes array type for all buffers. Otherwise ctypes would cache a type per size.
    return memoryview(_ANY_MEMORY.from_address(address)).cast("B")[:size]
