"""The loads and saves of one step that go layer by layer, by vLLM's names of its layers.

    load() → wait_for(layer) before each attention → end_loads()
    save() → computed(layer) after each attention → end_save()

vLLM calls between attention layers only, so recurrent states go at the step's end. One thread.
"""

from __future__ import annotations

import contextlib
from collections.abc import Mapping, Sequence

import kvstore
from kvstore.integrations.vllm.plan import Move


class StepLayers:
    """`hooked` is false once vLLM has computed a layer without waiting for its load."""

    def __init__(self) -> None:
        self.hooked = True
        self._places: dict[str, tuple[int, int]] = {}  # group, and number within it
        self._loads: list[tuple[int, kvstore.LayerLoad]] = []
        self._waited: set[str] = set()
        self._saves: dict[int, list[tuple[int, kvstore.LayerSave]]] = {}

    def name(self, groups: Mapping[int, Sequence[str]]) -> None:
        """The layers of each group, in the order of its blocks."""
        self._places = {
            name: (group, layer)
            for group, names in groups.items()
            for layer, name in enumerate(names)
        }

    def load(self, cache: kvstore.GroupCache, move: Move) -> None:
        """Begins it."""
        self._loads += cache.load_layers(move.keys, move.spans, tag=move.request)

    def wait_for(self, name: str) -> None:
        """Returns when the layer has come, or will not."""
        if not self._loads or name not in self._places:  # or it shares an earlier layer's KV
            return
        self._waited.add(name)
        group, layer = self._places[name]
        for of, load in self._loads:
            if of == group:
                with contextlib.suppress(Exception):  # of whatever kind: `drain` reports it
                    load.wait_layer(layer)

    def end_loads(self) -> bool:
        """Whether each layer was waited for before it was used."""
        if self._loads and self._waited != self._places.keys():
            self.hooked = False
        self._loads, self._waited = [], set()
        return self.hooked

    def save(self, cache: kvstore.GroupCache, number: int, move: Move) -> None:
        """Begins it."""
        self._saves[number] = cache.save_layers(move.keys, move.spans, tag=number, node=move.node)

    def computed(self, name: str) -> None:
        """Sends this layer of all saves. One that cannot be sent is left for `end_save`."""
        group, layer = self._places.get(name, (-1, 0))
        for saves in self._saves.values():
            for of, save in saves:
                if of == group and layer in save.missing:
                    with contextlib.suppress(Exception):  # of whatever kind: the step goes on
                        save.layer(layer)

    def end_save(self, number: int, *, keep: bool) -> int:
        """Sends the layers that are left and commits, or aborts; returns the blocks it saves."""
        saves = [save for _, save in self._saves.pop(number)]
        for save in saves:
            if keep:
                for layer in save.missing:
                    save.layer(layer)
                save.commit()
            else:
                save.abort()
        return sum(save.blocks for save in saves) if keep else 0
