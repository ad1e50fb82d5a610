"""Tests which engines have the same keys after their weights have changed. No engine is needed."""

from unittest import mock

import pytest

from kvstore.integrations.vllm.identity.versions import WeightVersion

NAMESPACE = bytes(range(32))


def updated(run, version):
    weights = WeightVersion(run, fixed=False, on_change=mock.Mock())
    weights.forget("an update")
    weights.name(version, encoder_cached=False)
    return weights


def test_only_the_same_run_and_version_have_the_same_keys():
    names = [("a", "1"), ("a", "2"), ("b", "1"), ("a1", "1"), ("a", "11")]
    first, second = ([updated(*each) for each in names] for _ in range(2))
    assert [each.salt for each in first] == [each.salt for each in second]
    assert len({b"", *(each.salt for each in first)}) == len(names) + 1
    assert len({"", NAMESPACE.hex(), *(e.shared_as(NAMESPACE) for e in first)}) == len(names) + 2
    assert first[0].shared_as(NAMESPACE) != first[0].shared_as(bytes(32))


@pytest.mark.parametrize(("run", "version"), [("", "1"), ("a", ""), ("a", None)])
def test_keys_stay_private_without_a_run_or_a_version(run, version):
    first, second = updated(run, version), updated(run, version)
    assert first.salt != second.salt
    assert first.shared_as(NAMESPACE) == ""


def test_the_next_change_makes_keys_private_until_a_version_is_named():
    weights = updated("a", "1")
    shared = weights.salt
    weights.forget("a sleep")
    assert (weights.salt == shared, weights.shared_as(NAMESPACE)) == (False, "")
    weights.name("1", encoder_cached=False)
    assert weights.salt == shared


def test_a_new_version_is_a_change_and_the_same_one_is_not():
    changed = mock.Mock()
    weights = WeightVersion("a", fixed=False, on_change=changed)
    assert weights.shared_as(NAMESPACE) == NAMESPACE.hex()
    for version, changes in (("1", 1), ("1", 1), ("2", 2)):
        weights.name(version, encoder_cached=False)
        assert changed.call_count == changes


@pytest.mark.parametrize("run", ["", "a"])
def test_any_change_outdates_an_encoder_cache_that_is_in_use_until_its_reset(run):
    weights = WeightVersion(run, fixed=False, on_change=mock.Mock())
    weights.forget("an update before any image")
    assert weights.use_encoder()
    weights.forget("an update")
    assert not weights.use_encoder()
    weights.on_encoder_reset()
    weights.forget("an update after a pause")
    assert weights.use_encoder()
