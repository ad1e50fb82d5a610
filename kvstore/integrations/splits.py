"""Lets an engine load KV from engines that split the model into other pipeline stages.

Each stage stores its own KV groups, so each split has its own namespace. A *family* is the set of
layers that share a page table and a KV format. Families are the same under every split:

    family          layers 0 1 2 3 4 5
    one stage              [ group 0 ]
    two stages             [ 0 ] [ 1 ]

A family's block is available if one split has stored it for all of the family's groups, so
consecutive blocks may come from different splits. The groups of another split are derived from the
engine's own groups and layer names, never from a request. The classes are not thread-safe.
"""

from __future__ import annotations

import hashlib
import itertools
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final

import numpy as np
import numpy.typing as npt

import kvstore
from kvstore import GroupKeys, KVGroup, Span
from kvstore.errors import InvalidArgument

# Each pipeline-parallel layout needs its own connections and lookups, so allow only a few layouts.
SPLITS_MAX: Final = 4
_OPTION: Final = '"pipeline_splits"'


@dataclass(frozen=True, slots=True)
class HeldGroup:
    """A group of layers that are in the same pipeline stage and store their KV together.

    `table` is the index of the group's page table. `layers` holds the layer names in storage order.
    """

    table: int
    group: KVGroup
    layers: tuple[str, ...]

    @property
    def family(self) -> tuple[int, KVGroup]:
        """Returns the kind of layer in this group, as (page table index, KV format of one layer).

        The result does not depend on how the layers are divided among pipeline stages.
        """
        return self.table, _resized(self.group, len(self.layers), 1, "")


@dataclass(frozen=True, slots=True)
class SplitLoad:
    """Describes blocks to load that were saved with a different pipeline-parallel layout.

    `split` is an index into the list of other layouts.
    """

    split: int
    keys: kvstore.Keys
    spans: list[Span]


def group_name(layers: Sequence[str]) -> str:
    """Returns a hash of the layer names, in order.

    The hash is part of the namespace, so engines share blocks only if they group their layers in
    the same way. A model with a single plain full-attention group omits it (see `GroupSpec`).
    """
    return hashlib.sha256("\n".join(layers).encode()).hexdigest()[:16]


def _resized(group: KVGroup, layers: int, wanted: int, name: str) -> KVGroup:
    block_bytes = group.block_bytes // layers * wanted
    return replace(group, layers=group.layers and wanted, block_bytes=block_bytes, name=name)


# ---- deriving the KV groups of another pipeline split --------------------------------------------


def read_splits(given: object, num_layers: int) -> list[tuple[int, ...]]:
    """Parses the "pipeline_splits" option, which lists pipeline-parallel layouts.

    Each layout is returned as a tuple with the number of layers in each stage. Raises
    InvalidArgument.
    """
    if not isinstance(given, list) or len(given) > SPLITS_MAX:
        raise InvalidArgument(
            f"{_OPTION} is {given!r}; pass a list of at most {SPLITS_MAX} splits, such as [1, 2]"
        )
    splits = []
    for split in given:
        if type(split) is int and 1 <= split <= num_layers:
            splits.append(_even_split(num_layers, split))
        elif (
            isinstance(split, list)
            and all(type(count) is int and count > 0 for count in split)
            and sum(split) == num_layers
        ):
            splits.append(tuple(split))
        else:
            raise InvalidArgument(
                f"{_OPTION} has {split!r}; a split is a number of stages, or a list of the layers "
                f"in each stage, of which this model has {num_layers}"
            )
    return splits


def _even_split(num_layers: int, stages: int) -> tuple[int, ...]:
    """Divides the layers among the pipeline stages in the same way as vLLM's default."""
    each, left = divmod(num_layers, stages)
    return (each,) * (stages - 1 - left) + (each + 1,) * left + (each,)


def groups_of_split(own: Sequence[HeldGroup], split: Sequence[int]) -> list[HeldGroup]:
    """Returns the layer groups that an engine with another pipeline layout would have.

    `split` gives the number of layers in each of that engine's stages. `own` lists all groups of
    this engine. Raises InvalidArgument if a layer's number cannot be read from its name.
    """
    families: dict[tuple[int, KVGroup], list[str]] = {}
    for held in sorted(own, key=lambda held: held.table):
        families.setdefault(held.family, []).extend(held.layers)
    numbers = {family: _layer_numbers(names, sum(split)) for family, names in families.items()}
    groups = []
    for first, end in itertools.pairwise([0, *itertools.accumulate(split)]):
        for (table, form), names in families.items():
            numbered = zip(names, numbers[table, form], strict=True)
            if layers := tuple(name for name, number in numbered if first <= number < end):
                group = _resized(form, 1, len(layers), group_name(layers))
                groups.append(HeldGroup(table, group, layers))
    return groups


def _layer_numbers(names: Sequence[str], num_layers: int) -> list[int]:
    """Reads each layer's number from its name, such as 3 from "model.layers.3.attn".

    Raises InvalidArgument if the numbers are out of order. Block keys do not always depend on the
    layer order, so KV could be loaded into the wrong layers.
    """
    numbers = [-1]
    for name in names:
        number = next((int(word) for word in name.split(".") if word.isdecimal()), -1)
        if not numbers[-1] < number < num_layers:
            raise InvalidArgument(
                f"the name {name} does not say where that layer is among the model's {num_layers}, "
                f"so its stage in another split is not known; leave out {_OPTION}"
            )
        numbers.append(number)
    return numbers[1:]


def layers_to_load(groups: Sequence[HeldGroup], views: Mapping[str, Any]) -> dict[int, list[Any]]:
    """Returns the KV memory of each group's layers, in the form that `register_groups` takes.

    If this worker does not run a layer, its entry is None.
    """
    return {
        number: [views.get(name) for name in held.layers]
        for number, held in enumerate(groups)
        if any(name in views for name in held.layers)
    }


# ---- matching a prompt across all pipeline splits ------------------------------------------------


class Splits:
    """Holds one store client per pipeline-parallel layout, with this engine's layout first."""

    def __init__(
        self, stores: Sequence[kvstore.Store], groups: Sequence[Sequence[HeldGroup]]
    ) -> None:
        self.stores, self.own_keys = stores, GroupKeys(stores[0].spec)
        numbers = {family: i for i, family in enumerate({held.family: 0 for held in groups[0]})}
        self.num_families = len(numbers)
        self.families = [[numbers[held.family] for held in split] for split in groups]

    def match_async(
        self, keys: Sequence[kvstore.Keys], *, again: bool = False
    ) -> PendingSplitMatch:
        """Starts looking up a prompt once for each pipeline-parallel layout.

        keys: the prompt's block keys for each layout.
        again: True for a retry, which is left out of the hit statistics.
        """
        pending = [
            store.match_groups_async(chain, again=True, gaps=True)
            for store, chain in zip(self.stores, keys, strict=True)
        ]
        return PendingSplitMatch(self, keys, pending, counts=not again)


@dataclass(slots=True)
class PendingSplitMatch:
    """The running lookups of one prompt, one for each pipeline-parallel layout."""

    splits: Splits
    keys: Sequence[kvstore.Keys]
    pending: Sequence[kvstore.PendingMatch]
    # True if this lookup still has to be recorded in the hit statistics.
    counts: bool

    def done(self) -> bool:
        """Returns whether `wait` would return immediately."""
        return all(each.done() for each in self.pending)

    def wait(self) -> SplitMatch:
        """Waits for all prefix matches and combines them. Raises like `PendingMatch.wait`."""
        match = SplitMatch(self.splits, self.keys, [each.wait() for each in self.pending])
        if self.counts:
            self.counts = False
            self.splits.stores[0].feedback.count_match(self.keys[0], match)
        return match


class SplitMatch(kvstore.GroupMatch):
    """The combined result of looking up a prompt under several pipeline-parallel layouts.

    `longest()` considers the blocks of every layout. `spans()` returns the blocks that are stored
    under this engine's layout, and `other_loads()` returns the remaining blocks.
    """

    def __init__(
        self, splits: Splits, keys: Sequence[kvstore.Keys], matches: Sequence[kvstore.GroupMatch]
    ) -> None:
        self._families, self._chains, self._matches = splits.families, keys, matches
        self._sources = [self._source_of(family) for family in range(splits.num_families)]
        held = [(self._sources[family] >= 0).astype(np.uint16) for family in self._families[0]]
        super().__init__(splits.own_keys, held, all(match.answered for match in matches))
        self.disk_tokens = matches[0].disk_tokens

    def _groups_of(self, split: int, family: int) -> list[int]:
        return [group for group, of in enumerate(self._families[split]) if of == family]

    def _source_of(self, family: int) -> npt.NDArray[np.intp]:
        """Chooses the pipeline-parallel layout to load each block from, for one kind of layer.

        Returns one layout index per block, or -1 for a missing block.
        """
        held = np.array(
            [
                np.all([match.writers(group) for group in self._groups_of(split, family)], axis=0)
                for split, match in enumerate(self._matches)
            ]
        )
        return np.where(held.any(axis=0), held.argmax(axis=0), -1)

    def spans(
        self, tokens: int, tables: Sequence[Sequence[int]], *, computed: int = 0
    ) -> list[Span]:
        """Returns the matched blocks that were saved with this engine's pipeline-parallel layout.

        `other_loads` returns the rest of the hit.
        """
        return list(self._spans_from(0, super().spans(tokens, tables, computed=computed)))

    def other_loads(
        self, tokens: int, tables: Sequence[Sequence[int]], *, computed: int = 0
    ) -> list[SplitLoad]:
        """Returns the matched blocks that were saved with other pipeline-parallel layouts.

        `tables` has one page table for each of this engine's KV groups.
        """
        needed = super().spans(tokens, tables, computed=computed)
        return [
            SplitLoad(split - 1, self._chains[split], spans)
            for split in range(1, len(self._matches))
            if (spans := list(self._spans_from(split, needed)))
        ]

    def _spans_from(self, split: int, needed: Sequence[Span]) -> Iterator[Span]:
        """Yields the block ranges to load from the pipeline-parallel layout with index `split`.

        `needed` lists all block ranges of the hit.
        """
        # Remove duplicates, because several pipeline stages may list the same range of blocks.
        for family, span in {self._families[0][span.group]: span for span in needed}.items():
            served = self._sources[family][span.first : span.end] == split
            edges = np.flatnonzero(np.diff(served, prepend=False, append=False))
            for start, stop in edges.reshape(-1, 2).tolist():
                blocks = slice(span.first + start, span.first + stop)
                for group in self._groups_of(split, family):
                    writers = self._matches[split].writers(group)[blocks].tolist()
                    yield Span(group, blocks.start, span.pages[start:stop], writers)
