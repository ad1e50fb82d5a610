"""Tracks the version of an engine's weights as a salt for its block keys.

1. At startup the salt is empty, since the namespace covers the weight files.
2. Once the weights may have changed, the salt is random, so no other engine shares the keys.
3. When the trainer sets a weight version, the salt is derived from the run's name and that version,
   so replicas share KV again. The next change leads back to step 2.

Only the scheduler's thread may use this module.
"""

from __future__ import annotations

import hashlib
import json
import logging
import os
from collections.abc import Callable
from typing import Final

from kvstore.errors import InvalidArgument
from kvstore.integrations.options import AdapterOptions

_log = logging.getLogger("vllm.kvstore")
_VERSION_TAG: Final = "kvstore.weight-version.v1"


def read_run(options: AdapterOptions) -> str:
    """Returns the "run" option, which names the training run that updates the engine's weights.

    Raises InvalidArgument if "fixed_weights" is set as well.
    """
    run = options.text("run")
    if run and options.flag("fixed_weights"):
        raise InvalidArgument(
            '"run" is for weights that change, and "fixed_weights" promises that they do not; '
            "leave out one of the two"
        )
    return run


class WeightVersion:
    """Holds a salt that gives each version of the weights its own block keys.

    When the weights change, it calls `on_change`. Any KV that vLLM holds at that moment is stale
    and must not be saved.
    """

    def __init__(self, run: str, *, fixed: bool, on_change: Callable[[], None]) -> None:
        self._run, self._fixed, self._on_change = run, fixed, on_change
        self.salt = b""
        self.named = False  # If true, the salt comes from a weight version that a trainer set.
        self._encoder_used = False  # If true, vLLM's encoder cache may hold outputs.
        self._encoder_outdated = False  # If true, some of them may come from old weights.
        self._encoder_warned = False

    def forget(self, why: str) -> None:
        """Picks a random salt for block keys, so that lookups no longer find the old weights' KV.

        Does nothing if the "fixed_weights" option is set.
        """
        if self._fixed:
            return
        if self._run and (self.named or not self.salt):
            _log.info("%s: this engine shares no KV until its weight version is named", why)
        elif not self.salt:
            _log.warning(
                "%s, so the weights may have changed: until it is restarted, this engine shares no "
                'KV with others. If they never change, set "fixed_weights": true; if a trainer '
                'names their versions, set "run"',
                why,
            )
        self._change(os.urandom(16), named=False)

    def name(self, version: object, *, encoder_cached: bool) -> None:
        """Derives a new key salt from the training run's name and the weight `version`.

        Engines with the same run and version then share KV. Does nothing without the "run" option.
        """
        if not self._run:
            return
        if version in ("", None):
            self.forget("the weight version is empty")
            return
        salt = hashlib.sha256(json.dumps([_VERSION_TAG, self._run, str(version)]).encode()).digest()
        if salt == self.salt:
            return
        _log.info("this engine shares KV with version %r of the run %r", version, self._run)
        self._encoder_used = encoder_cached
        self._change(salt, named=True)

    def _change(self, salt: bytes, *, named: bool) -> None:
        # Even under a random salt, stale KV in the store would outlast a reset of vLLM's caches.
        self.salt, self.named, self._encoder_outdated = salt, named, self._encoder_used
        self._on_change()

    def use_encoder(self) -> bool:
        """Records a request with media. Returns False if it may get outputs of old weights."""
        self._encoder_used = True
        if self._encoder_outdated and not self._encoder_warned:
            self._encoder_warned = True
            _log.warning(
                "vLLM's encoder cache has outputs of earlier weights. Until you reset it, requests "
                "with images or other media save nothing"
            )
        return not self._encoder_outdated

    def on_encoder_reset(self) -> None:
        """Records that vLLM has emptied its encoder cache."""
        self._encoder_used = self._encoder_outdated = self._encoder_warned = False

    def shared_as(self, namespace_id: bytes) -> str:
        """Returns an id of the namespace and weight version, or "" if the version is unknown.

        Engines with the same id can share blocks.
        """
        if self.named:
            return hashlib.sha256(namespace_id + self.salt).hexdigest()
        return "" if self.salt else namespace_id.hex()
