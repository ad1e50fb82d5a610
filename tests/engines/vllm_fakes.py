"""What other connectors need on vLLM's CPU build. They run there, by `Engine(prepare=...)`."""

import runpy
from pathlib import Path
from unittest import mock

import torch


def fake_cuda_events():
    """vLLM's Mooncake connector records one before each save. A CPU has nothing to wait for."""
    torch.cuda.Event = mock.Mock


def make_room_for_lmcache():
    runpy.run_path(Path(__file__).parents[2] / "examples/lmcache/cpu/sitecustomize.py")
