"""Fails if a test in pytest's report was skipped without being allowed to: `skips.py JUNIT.xml`."""

import os
import sys
from fnmatch import fnmatchcase
from xml.etree import ElementTree as ET

# These need what a container or an engine may not give. A pattern for
# `module::test[parameters]` maps to how the message of its skip begins.
ALLOWED = {
    "test_*::*[[]*tcp6*": "this machine has no [::1]",
    "test_bad_input::test_a_locked_pool_is_locked": "no privilege to lock",
    "test_hostile_limits::test_a_pool_beyond_the_cgroup_is_an_error_*": "no mounts of one's own",
    "test_reports::test_numeric_addresses_need_no_names": "the machine's names cannot be",
    "test_vllm_releases::*": "this vLLM ",  # It is too old for the feature; the newest runs them.
}


def excuse(case: ET.Element, name: str, message: str) -> str | None:
    """Why this test may be skipped, or None."""
    markers = [each.get("value") for each in case.iter("property") if each.get("name") == "marker"]
    if "trace" in markers and "KVSTORE_TRACES" not in os.environ:
        return "there is no folder of traces"
    on_vllm = name.startswith(("test_vllm", "test_transformers"))  # its environment has both
    if on_vllm and "KVSTORE_VLLM_PYTHON" not in os.environ:
        return "it runs in the step for the engines"
    allowed = tuple(start for pattern, start in ALLOWED.items() if fnmatchcase(name, pattern))
    return message if message.startswith(allowed) else None


def main() -> int:
    """Prints each skip, and returns the exit code."""
    cases = list(ET.parse(sys.argv[1]).iter("testcase"))
    failed = not cases
    for case in cases:
        skipped = case.find("skipped")
        # The report lists an expected failure as a skip, although the test has run.
        if skipped is None or skipped.get("type") == "pytest.xfail":
            continue
        path = case.get("classname", "").split(".")
        module = next((part for part in path if part.startswith("test_")), "")
        name = f"{module}::{case.get('name')}"
        message = skipped.get("message", "")
        why = excuse(case, name, message)
        failed = failed or why is None
        print(f"skipped: {name}: {why}" if why else f"MUST NOT SKIP: {name}: {message}")
    return int(failed)


if __name__ == "__main__":
    sys.exit(main())
