"""Tests that every adapter reads the options of its connection in the same way. No engine
is needed.
"""

from pathlib import Path
from unittest import mock

import pytest
from builders import write_private

from kvstore.errors import InvalidArgument
from kvstore.integrations.lmcache import KvstoreL2Connector
from kvstore.integrations.vllm.options import read_options
from kvstore.tokens import tenant_token


def vllm_options(given):
    config = mock.Mock(speculative_config=None)
    config.kv_transfer_config.kv_connector_extra_config = given
    config.parallel_config.configure_mock(
        use_ubatching=False, nnodes_within_dp=1, data_parallel_index=0
    )
    return read_options(config)


@pytest.fixture(autouse=True)
def _no_store_in_the_environment(monkeypatch):
    for name in ("KVSTORE_ADDRESS", "KVSTORE_TOKEN_FILE"):
        monkeypatch.delenv(name, raising=False)


@pytest.fixture(params=["vllm", "lmcache"])
def connects_with(request):
    """Provides a function that returns the arguments an adapter passes to `kvstore.connect`."""

    def call(**given):
        with mock.patch("kvstore.connect") as connect:
            if request.param == "vllm":
                vllm_options(given).connection.probe()
            else:
                KvstoreL2Connector(**given).close()
        address, spec = connect.call_args.args
        assert not spec.salt  # With a salt, a version 0.1 node would require `send_salt`.
        return {"address": address, "tenant": spec.tenant, **connect.call_args.kwargs}

    return call


def test_the_options_of_a_connection_reach_it(connects_with):
    given = {"address": "a:1", "placement": "local", "send_salt": False, "replicas": 2}
    given |= {"transport": "tcp", "timeout_s": 2.5, "tenant": "alice"}
    assert given.items() <= connects_with(**given).items()


@pytest.mark.parametrize("replicas", [2, 2.0, "2"])
def test_a_number_may_be_written_as_a_template_writes_it(connects_with, replicas):
    found = connects_with(address="a:1", replicas=replicas, timeout_s="1.5")
    assert (found["replicas"], type(found["replicas"]), found["timeout_s"]) == (2, int, 1.5)


def test_the_token_of_the_environment_counts_wherever_the_address_comes_from(
    connects_with, tmp_path, monkeypatch
):
    token = write_private(tmp_path / "alice", tenant_token(b"secret", "alice").decode())
    own = write_private(tmp_path / "own", "secret")
    monkeypatch.setenv("KVSTORE_TOKEN_FILE", str(token))
    found = connects_with(address="a:1")
    assert (found["token"], found["tenant"]) == (token, "alice")
    monkeypatch.setenv("KVSTORE_ADDRESS", "b:2")
    assert {"address": "b:2", "token": token}.items() <= connects_with().items()
    assert connects_with(token_file=own)["token"] == own


def test_a_private_node_takes_no_token_of_the_environment(monkeypatch):
    monkeypatch.setenv("KVSTORE_TOKEN_FILE", str(Path("/no/such/file")))
    options = vllm_options({})
    assert (options.private.dram, options.connection.options.token) == (4 << 30, None)


@pytest.mark.parametrize(
    ("given", "words"),
    [
        ({"replicas": 2.7}, '"replicas" is 2.7 in .*; pass a whole number'),
        ({"replicas": True}, '"replicas" is True in .*; pass a number'),
        ({"replicas": "inf"}, "pass a whole number"),
        ({"replicas": 10**400}, "pass a number"),
        ({"replicas": 0}, "replicas=0"),
        ({"timeout_s": "soon"}, "pass a number"),
        ({"timeout_s": None}, "pass a number"),
        ({"timeout_s": "nan"}, "timeout_s=nan"),
        ({"send_salt": "false"}, "pass true or false"),
        ({"tenant": 7}, "pass text"),
        ({"placement": ["age"]}, "pass text"),
        ({"address": ""}, "give HOST:PORT, or leave it out"),
        ({"adress": "a:1"}, "has adress; known: address"),
    ],
    ids=lambda each: "" if isinstance(each, str) else repr(each)[:24],
)
def test_a_bad_option_is_refused_by_name(connects_with, given, words):
    with pytest.raises(InvalidArgument, match=words):
        connects_with(**{"address": "a:1"} | given)


@pytest.mark.parametrize(
    ("given", "words"),
    [
        ({"address": "127.0.0.1:1", "dram": "1GiB"}, "leave out one of the two"),
        ({"placement": "local"}, 'placement" is given without "address"'),
        ({"dram": "much"}, "dram='much'"),
        ({"draft": "eagle"}, "no draft model that keeps KV"),
        ({"run": "a", "fixed_weights": True}, "leave out one of the two"),
        ({"run": 7}, "pass text"),
        ({"layerwise": 1}, "pass true or false"),
    ],
)
def test_vllms_own_options_are_checked(given, words):
    with pytest.raises(InvalidArgument, match=words):
        vllm_options(given)
