"""Runs the layer-wise loads and saves of one step, using vLLM's layer names.

1. `load` and `save` start the transfers.
2. `wait_for` is called before each attention layer, and `computed` after it.
3. `end_loads` and `end_save` finish the transfers.

vLLM calls the connector only around attention layers, so recurrent states are saved at the end of
the step. The class is not thread-safe.
"""

from __future__ import annotations

import contextlib
from collections.abc import Mapping, Sequence

import kvstore
from kvstore.integrations.vllm.plan import Move


class StepLayers:
    """Tracks the layer-wise transfers of the current step.

    vLLM is expected to call `wait_for` before it computes each layer.
    """

    def __init__(self) -> None:
        # `hooked` is True while vLLM calls `wait_for` on every layer, as layer-wise loads require.
        self.hooked = True
        # `_places` maps a layer name to its KV group and its index within that group.
        self._places: dict[str, tuple[int, int]] = {}
        self._loads: list[tuple[int, kvstore.LayerLoad]] = []
        self._waited: set[str] = set()
        self._saves: dict[int, list[tuple[int, kvstore.LayerSave]]] = {}

    def name(self, groups: Mapping[int, Sequence[str]]) -> None:
        """Registers the layer names of each KV cache group. The names must be in storage order."""
        self._places = {
            name: (group, layer)
            for group, names in groups.items()
            for layer, name in enumerate(names)
        }

    def load(self, cache: kvstore.GroupCache, move: Move) -> None:
        """Starts a layer-wise load."""
        self._loads += cache.load_layers(move.keys, move.spans, tag=move.request)

    def wait_for(self, name: str) -> None:
        """Blocks until the layer's KV has been loaded, or its load has failed."""
        # A layer that reuses an earlier layer's KV has nothing to load, and is not in `_places`.
        if not self._loads or name not in self._places:
            return
        self._waited.add(name)
        group, layer = self._places[name]
        for of, load in self._loads:
            if of == group:
                # Errors are ignored here because `GroupCache.drain` reports the failed load.
                with contextlib.suppress(Exception):
                    load.wait_layer(layer)

    def end_loads(self) -> bool:
        """Ends the step's loads, and returns whether vLLM waited for every layer."""
        if self._loads and self._waited != self._places.keys():
            self.hooked = False
        self._loads, self._waited = [], set()
        return self.hooked

    def save(self, cache: kvstore.GroupCache, number: int, move: Move) -> None:
        """Starts a layer-wise save."""
        self._saves[number] = cache.save_layers(move.keys, move.spans, tag=number, node=move.node)

    def computed(self, name: str) -> None:
        """Sends a layer's newly computed KV to the store, for every save in progress.

        If sending fails, `end_save` tries again.
        """
        group, layer = self._places.get(name, (-1, 0))
        for saves in self._saves.values():
            for of, save in saves:
                if of == group and layer in save.missing:
                    # A failed save must not interrupt the forward pass.
                    with contextlib.suppress(Exception):
                        save.layer(layer)

    def end_save(self, number: int, *, keep: bool) -> int:
        """Sends the remaining layers and commits the save, or aborts it if `keep` is false.

        Returns the number of blocks that are being saved.
        """
        saves = [save for _, save in self._saves.pop(number)]
        for save in saves:
            if keep:
                for layer in save.missing:
                    save.layer(layer)
                save.commit()
            else:
                save.abort()
        return sum(save.blocks for save in saves) if keep else 0
