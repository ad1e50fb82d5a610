"""UCX on real verbs: Soft-RoCE between two emulated hosts. rdma_checks.py has what runs in them.

tests/transport/test_ucx_paths.py has the quick cases. KVSTORE_UCX_FOLDER names the libraries of
conda-forge's UCX, and Debian's is the system's.
"""

import os
import socket
from contextlib import ExitStack, closing

import pytest
from guest import Guest, prepare

pytestmark = [pytest.mark.long, pytest.mark.timeout(1500)]

CHECKS = [
    "both_nics_carry_the_packets",
    "one_link_fails_then_both_and_they_return",
    "a_connect_without_a_working_link_names_its_cause",
    "a_killed_client_leaves_the_node_running",
    "a_killed_node_leaves_the_client_running",
]


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    prepare(made := tmp_path_factory.mktemp("guests"))
    return made


@pytest.fixture(scope="module", params=["conda-forge", "debian"])
def client(request, folder):
    libraries = os.environ["KVSTORE_UCX_FOLDER"] if request.param == "conda-forge" else ""
    with ExitStack() as stack:
        ends = zip(*(map(stack.enter_context, socket.socketpair()) for _ in range(3)), strict=True)
        node, client = (
            stack.enter_context(
                closing(Guest(folder, checks="rdma_checks", links=links, libraries=libraries))
            )
            for links in ends
        )
        node.begin("serve")
        client.check("join")
        yield client


@pytest.mark.parametrize("name", CHECKS)
def test_between_two_guests(client, name):
    client.check(name)
