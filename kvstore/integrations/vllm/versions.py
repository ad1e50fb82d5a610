"""Which weights an engine has now, as a salt for its keys.

1. At the start the salt is empty, since the namespace covers the weight files.
2. Once the weights may have changed it is random, so no other engine shares these keys.
3. When the trainer names their version it follows from the run's name and that version, so
   replicas share again. The next change leads back to 2.

One thread: the scheduler's.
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
    """The option `run`. Raises InvalidArgument."""
    run = options.text("run")
    if run and options.flag("fixed_weights"):
        raise InvalidArgument(
            '"run" is for weights that change, and "fixed_weights" promises that they do not; '
            "leave out one of the two"
        )
    return run


class WeightVersion:
    """`on_change` is called after each change of `salt`. From then on, neither running requests
    nor hits in vLLM's own caches may be saved: their KV is of the weights before."""

    def __init__(self, run: str, *, fixed: bool, on_change: Callable[[], None]) -> None:
        self._run, self._fixed, self._on_change = run, fixed, on_change
        self.salt = b""
        self.named = False  # the salt is a version's
        self.encoder_outdated = False  # vLLM's encoder cache has outputs from before that version

    def forget(self, why: str) -> None:
        """The weights may be others from now on."""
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
        self.salt, self.named = os.urandom(16), False
        self._on_change()

    def name(self, version: object, *, encoder_cached: bool) -> None:
        """The weights are those of this version. Without a run's name, versions mean nothing."""
        if not self._run:
            return
        if version in ("", None):
            self.forget("the weight version is empty")
            return
        salt = hashlib.sha256(json.dumps([_VERSION_TAG, self._run, str(version)]).encode()).digest()
        if salt == self.salt:
            return
        _log.info("this engine shares KV with version %r of the run %r", version, self._run)
        self.salt, self.named, self.encoder_outdated = salt, True, encoder_cached
        if encoder_cached:
            _log.warning(
                "vLLM's encoder cache has outputs of earlier weights. Until you reset it, requests "
                "with images or other media save nothing"
            )
        self._on_change()

    def shared_as(self, namespace_id: bytes) -> str:
        """A name that is equal for engines that share keys; empty if no other engine can."""
        if self.named:
            return hashlib.sha256(namespace_id + self.salt).hexdigest()
        return "" if self.salt else namespace_id.hex()
