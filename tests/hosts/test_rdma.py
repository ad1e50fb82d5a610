"""Tests UCX on real verbs, with Soft-RoCE between two emulated hosts that run rdma_checks.py.

tests/transport/test_ucx_paths.py has the quick cases. KVSTORE_UCX_FOLDER points to conda-forge's
UCX libraries.
"""

import os
import socket
import subprocess
from contextlib import ExitStack, closing, contextmanager

import pytest
from guest import Guest

pytestmark = [pytest.mark.long, pytest.mark.timeout(1500)]

CHECKS = [
    "both_nics_carry_the_packets",
    "one_link_fails_then_both_and_they_return",
    "a_read_that_has_timed_out_never_lands_and_leaves_no_descriptor",
    "a_connect_without_a_working_link_names_its_cause",
    "a_killed_client_leaves_the_node_running",
    "a_killed_node_leaves_the_client_running",
    "sixteen_ranks_lose_no_call_when_some_are_killed_and_a_repair_crosses_rdma",
]


@pytest.fixture(scope="module")
def client(folder):
    with two_guests(folder, os.environ["KVSTORE_UCX_FOLDER"]) as (node, client):
        node.begin("serve")
        client.check("join")
        yield client


@contextmanager
def two_guests(folder, libraries):
    with ExitStack() as stack:
        ends = zip(*(map(stack.enter_context, socket.socketpair()) for _ in range(3)), strict=True)
        guests = (Guest(folder, checks="rdma_checks", links=at, libraries=libraries) for at in ends)
        yield [stack.enter_context(closing(guest)) for guest in guests]


def test_debians_ucx_is_refused_for_a_nic(folder):
    # The package is only unpacked. Once installed, it would replace the UCX of all other tests.
    subprocess.run(["apt-get", "download", "-qq", "libucx0"], cwd=folder, check=True)
    subprocess.run(["dpkg-deb", "-x", *folder.glob("libucx0*.deb"), folder / "ucx"], check=True)
    with two_guests(folder, folder / "ucx/usr/lib/x86_64-linux-gnu") as (first, _):
        first.check("an_old_ucx_is_refused_with_advice")


@pytest.mark.parametrize("name", CHECKS)
def test_between_two_guests(client, name):
    client.check(name)
