"""Implements the module `mooncake.store` on top of kvstore (docs/mooncake.md)."""

from kvstore.integrations.mooncake import *  # noqa: F403 - This module re-exports the whole API.
