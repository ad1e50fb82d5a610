"""Tests that every test that tests/field-reports.md names exists."""

import re
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
REPORTS = (ROOT / "tests" / "field-reports.md").read_text()


def test_every_named_python_test_exists():
    named = re.findall(r"`(tests/[\w/]+\.py)::(\w+)`", REPORTS)
    assert named
    assert [name for file, name in named if f"def {name}(" not in (ROOT / file).read_text()] == []


def test_every_named_native_test_exists():
    named = re.findall(r'`("[^"`]+")`', REPORTS)
    sources = "".join(path.read_text() for path in (ROOT / "tests" / "cpp").glob("*.cc"))
    assert named
    assert [name for name in named if name not in sources] == []
