"""Reads text and TOML files in the encodings that editors, shells and spreadsheets produce, and
formats lists and durations for display.
"""

from __future__ import annotations

import codecs
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

from kvstore.errors import InvalidArgument

NAMES_SHOWN: Final = 5
ROWS_SHOWN: Final = 32
_MARKS: Final = (  # UTF-32 is tested first, because its byte-order mark begins with UTF-16's.
    (codecs.BOM_UTF32_LE, "utf-32"),
    (codecs.BOM_UTF32_BE, "utf-32"),
    (codecs.BOM_UTF16_LE, "utf-16"),
    (codecs.BOM_UTF16_BE, "utf-16"),
)


def encoding_of(start: bytes) -> str:
    """Detects a file's encoding from its byte-order mark. The default is UTF-8.

    Decoding with the returned codec removes the mark.
    """
    return next((name for mark, name in _MARKS if start.startswith(mark)), "utf-8-sig")


def read_text(path: Path, *, errors: str = "strict") -> str:
    """Returns a file's text with Unix line endings. Raises InvalidArgument, naming the file."""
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
    """Parses a TOML file. Raises InvalidArgument with the line and column of a syntax error."""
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
    except (ValueError, RecursionError) as error:  # A number is too long, or nesting is too deep.
        raise InvalidArgument(f"{path} is no TOML: {error}") from None


def listed(names: Sequence[str]) -> str:
    """Joins names for display, shortening a long list to "a, b, c, d, e and 7 more"."""
    rest = len(names) - NAMES_SHOWN
    return ", ".join(names[:NAMES_SHOWN]) + (f" and {rest:,} more" if rest > 0 else "")


def duration_text(seconds: float) -> str:
    """Formats a duration, such as "0.4 s", "12 min" or "3.5 h"."""
    if seconds < 120:
        return f"{seconds:.1f} s"
    return f"{seconds / 60:.0f} min" if seconds < 7200 else f"{seconds / 3600:.1f} h"


def plain_name(name: str) -> str:
    """Normalises a column or option name to snake_case, ignoring case, spaces and hyphens."""
    return "_".join(name.casefold().replace("-", " ").replace("_", " ").split())
