"""Tests container limits, huge pages, NUMA and memory pressure on a real kernel in QEMU.

The guests run checks.py. tests/store/test_host_memory.py has the quick cases.
"""

from contextlib import closing

import pytest
from guest import Guest

pytestmark = [pytest.mark.long, pytest.mark.timeout(1500)]

OF_CGROUPS = [
    "page_cache_is_free_memory",
    "a_limit_that_is_too_small_is_refused_with_figures",
    "a_growing_pool_stops_below_the_limit_and_goes_on_when_it_is_raised",
    "two_engines_fill_their_private_nodes_and_then_grow",
    "a_pod_without_huge_pages_takes_ordinary_ones",
    "a_hidden_limit_of_no_huge_pages_is_found_by_trying",
    "a_cpuset_confines_the_pool",
    "the_kernel_kills_the_node_before_its_clients",
    "clients_free_the_pool_of_a_killed_node_and_go_on",
]
OTHERS = [
    "a_node_that_cannot_populate_its_pool_ends_with_an_error",
    "a_pool_is_interleaved_whatever_the_affinity",
    "a_memory_policy_of_the_process_holds",
    "a_pool_is_interleaved_under_vllms_binding",
    "a_seccomp_filter_costs_neither_the_interleaving_nor_the_ssd",
    "an_engine_that_is_not_root_shares_memory_by_its_group",
    "root_without_the_capability_has_a_limit_on_locked_memory",
    "systemd_keeps_the_pool_at_a_restart_and_frees_it_at_a_stop",
    "a_kept_pool_needs_no_room_in_the_next_cgroup_nor_further_huge_pages",
    "huge_pages_are_used_though_little_else_is_free",
]


@pytest.fixture(scope="class")
def guest(request, folder):
    with closing(Guest(folder, request.cls.cgroups)) as booted:
        yield booted


class TestCgroupV2:
    cgroups = 2

    @pytest.mark.parametrize("name", OF_CGROUPS + OTHERS)
    def test_in_a_guest(self, guest, name):
        guest.check(name)


class TestCgroupV1:
    cgroups = 1

    @pytest.mark.parametrize("name", OF_CGROUPS)
    def test_in_a_guest(self, guest, name):
        guest.check(name)
