"""Lets vLLM's CPU build start beside LMCache; serve.sh puts this folder into PYTHONPATH.

Without Triton, vLLM looks into the `__dict__` of every global of every module. LMCache imports
llvmlite, whose library object takes that name for a C function's.
"""

from llvmlite.binding import ffi

function_named = type(ffi.lib).__getattr__


def only_functions(library, name):
    """Looks up a C function in llvmlite, but rejects Python's names such as `__dict__`."""
    if name.startswith("__"):
        raise AttributeError(name)
    return function_named(library, name)


type(ffi.lib).__getattr__ = only_functions
