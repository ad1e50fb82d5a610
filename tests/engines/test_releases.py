"""Tests which engine releases are accepted, and which releases and settings share blocks."""

import enum
import importlib
from dataclasses import dataclass

import pytest

from kvstore import InvalidArgument
from kvstore.integrations.releases import VLLM, VLLM_TIER, unknown_settings
from kvstore.integrations.sglang.versions import SGLANG


@pytest.mark.parametrize("version", ["0.30.1", "0.9.2", "dev"])
def test_an_older_release_is_refused_with_its_version_the_range_and_advice(version):
    with pytest.raises(InvalidArgument, match=f"vLLM {version}, .* install vLLM 0.31 to 0.36"):
        VLLM.check(version)


def test_the_tier_needs_a_later_release_than_the_connector():
    VLLM.check("0.31.0+cpu")
    with pytest.raises(InvalidArgument, match=r"KvstoreTier .* 0\.32 to 0\.36"):
        VLLM_TIER.check("0.31.0+cpu")


def test_only_an_untested_version_is_warned_of():
    versions = ("0.31.0", "0.36.2+cpu", "0.36.1.dev5", "0.37.0", "1.0.0")
    assert [each for each in versions if each in VLLM.warning(each)] == list(versions[2:])


def test_each_later_minor_release_has_its_own_namespace():
    assert [VLLM.namespace_facts(f"0.{minor}.1") for minor in (31, 32, 33)] == [[]] * 3
    assert VLLM.namespace_facts("0.34.0") == VLLM.namespace_facts("0.34.2+cpu") == ["vLLM 0.34"]
    versions = ("0.33.0", "0.33.1.dev7", "0.34.0", "0.35.0", "0.36.0", "0.37.0", "1.0.0")
    assert len({tuple(VLLM.namespace_facts(each)) for each in versions}) == len(versions)


def test_sglangs_third_number_names_a_release_before_1_0():
    with pytest.raises(InvalidArgument, match=r"install SGLang 0\.5\.23 to 1\.0"):
        SGLANG.check("0.5.22")
    versions = ("0.5.23", "0.5.23.post1", "0.5.24", "1.0.1", "1.1.0")
    assert [bool(SGLANG.warning(each)) for each in versions] == [False, False, True, False, True]
    facts = [[], [], ["SGLang 0.5.24"], ["SGLang 1.0"], ["SGLang 1.1"]]
    assert [SGLANG.namespace_facts(each) for each in versions] == facts


def test_only_unknown_settings_without_their_default_separate():
    values = {"known": 2, "usual": 1, "changed": 2, "required": None}
    defaults = {"known": 1, "usual": 1, "changed": 1}
    assert unknown_settings(values, defaults, {"known"}) == ["changed=2", "required=None"]


def test_a_settings_text_does_not_depend_on_the_order_of_its_parts():
    @dataclass(repr=False)
    class Nested:
        names: set
        by_name: dict

    mode = enum.Enum("Mode", {"FAST": "fast"}).FAST
    given = {"a": Nested({"y", "x"}, {"z": [1], "b": mode})}
    assert unknown_settings(given, {}, ()) == [
        "a={'by_name': {'b': 'fast', 'z': [1]}, 'names': {'x', 'y'}}"
    ]


@pytest.mark.parametrize("name", ["chunks", "handover", "limits", "options", "plugin", "versions"])
def test_a_released_module_name_is_the_module_in_the_package(name):
    released = importlib.import_module(f"kvstore.integrations.vllm_{name}")
    assert released is importlib.import_module(f"kvstore.integrations.vllm.{name}")
    assert released is importlib.import_module(released.__name__)
    assert released.__name__.startswith("kvstore.integrations.vllm.")
