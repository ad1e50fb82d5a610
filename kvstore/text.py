"""Text files as editors, shells and spreadsheets save them: their encodings, and TOML. It also
has the bounds on lists that people read."""

from __future__ import annotations

import codecs
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

from kvstore.errors import InvalidArgument

NAMES_SHOWN: Final = 5
ROWS_SHOWN: Final = 32
_MARKS: Final = (  # UTF-32's mark begins as UTF-16's does
    (codecs.BOM_UTF32_LE, "utf-32"),
    (codecs.BOM_UTF32_BE, "utf-32"),
    (codecs.BOM_UTF16_LE, "utf-16"),
    (codecs.BOM_UTF16_BE, "utf-16"),
)


def encoding_of(start: bytes) -> str:
    """The codec for a file that begins with these bytes. It drops a byte-order mark."""
    return next((name for mark, name in _MARKS if start.startswith(mark)), "utf-8-sig")


def read_text(path: Path, *, errors: str = "strict") -> str:
    """A file's text, with plain line ends. Raises InvalidArgument that names the file."""
    try:
        data = path.read_bytes()
        text = data.decode(encoding_of(data), errors)
    except OSError as error:
        raise InvalidArgument(f"{path}: {error.strerror or error}") from None
    except UnicodeDecodeError as error:
        before = error.object[: error.start].decode(error.encoding, "replace").split("\n")
        raise InvalidArgument(
            f"{path}: line {len(before)}, column {len(before[-1]) + 1}: this is not "
            f"{error.encoding.upper()}; save the file as UTF-8"
        ) from None
    return text.replace("\r\n", "\n").replace("\r", "\n")


def read_toml(path: Path) -> dict[str, Any]:
    """Raises InvalidArgument with the line and column of what is wrong."""
    if sys.version_info >= (3, 11):
        import tomllib
    else:
        import tomli as tomllib

    text = read_text(path)
    try:
        return dict(tomllib.loads(text))
    except tomllib.TOMLDecodeError as error:
        raise InvalidArgument(
            f'{path} is no TOML: {error}; sizes and text need straight quotes (dram = "64GiB"), '
            "and numbers a decimal point"
        ) from None
    except (ValueError, RecursionError) as error:  # an endless number, or endless nesting
        raise InvalidArgument(f"{path} is no TOML: {error}") from None


def listed(names: Sequence[str]) -> str:
    """For example "a, b, c, d, e and 7 more"."""
    rest = len(names) - NAMES_SHOWN
    return ", ".join(names[:NAMES_SHOWN]) + (f" and {rest:,} more" if rest > 0 else "")


def plain_name(name: str) -> str:
    """A column's or an option's name, whatever its letter case, spaces and hyphens."""
    return "_".join(name.casefold().replace("-", " ").replace("_", " ").split())
