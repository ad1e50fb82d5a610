"""Replaces `mooncake.store` with kvstore.

If Mooncake is installed, its other modules can still be imported.
"""

from pkgutil import extend_path

__path__ = extend_path(__path__, __name__)
