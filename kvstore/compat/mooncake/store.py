"""`mooncake.store` over kvstore (docs/mooncake.md)."""

from kvstore.integrations.mooncake import *  # noqa: F403 - all that it exports
