"""Puts kvstore in the place of `mooncake.store`. An installed Mooncake keeps its other modules."""

from pkgutil import extend_path

__path__ = extend_path(__path__, __name__)
