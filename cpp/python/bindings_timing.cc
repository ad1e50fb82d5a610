// This file exposes the timeouts and intervals of values/timing.h to Python, by name and in
// seconds.
#include <cmath>

#include "python/bindings.h"
#include "values/timing.h"

namespace kvstore {
namespace {

#define WAIT(group, name) std::pair(#name, &timing_for_tests.group.name)
#define ETCD_WAIT(name) std::pair("etcd_" #name, &timing_for_tests.etcd.name)
// clang-format off
constexpr std::array kWaits{
    WAIT(session, connect), WAIT(session, reconnect), WAIT(session, next_address),
    WAIT(session, first_backoff), WAIT(session, silence), WAIT(session, goodbye),
    WAIT(session, unmap_wait), WAIT(session, maintenance_busy), WAIT(session, maintenance_idle),
    WAIT(session, close_unused), WAIT(session, slow_lookup),
    WAIT(call, room_slice), WAIT(call, late_commit), WAIT(call, scan), WAIT(call, copy),
    WAIT(call, save_order), WAIT(call, save_yield), WAIT(call, share_slice),
    WAIT(cluster, cluster_retry), WAIT(cluster, master_turn), WAIT(cluster, next_master),
    WAIT(cluster, master_stay), WAIT(cluster, master_doubt), WAIT(cluster, location_ttl),
    WAIT(cluster, chain_ttl), WAIT(cluster, chain_stamp), WAIT(cluster, load_ttl_min),
    WAIT(cluster, unreported_put), WAIT(cluster, own_put_search), WAIT(cluster, replicate_stall),
    WAIT(cluster, load_ttl_max), WAIT(cluster, no_room_pause), WAIT(cluster, slow_call),
    WAIT(cluster, avoid_min), WAIT(cluster, avoid_max),
    WAIT(network, stall_min), WAIT(network, stall_max), WAIT(network, control_stall),
    WAIT(network, path_rest), WAIT(network, path_healed), WAIT(network, nic_choice),
    WAIT(network, path_rate_ttl), WAIT(network, path_log), WAIT(network, rdma_try_min),
    WAIT(network, rdma_try_max), WAIT(network, rdma_probe), WAIT(network, rdma_node_probe),
    WAIT(network, rdma_node_read), WAIT(network, rdma_finish), WAIT(network, rdma_drain),
    WAIT(network, rdma_idle),
    WAIT(server, hello), WAIT(server, stalled_peer), WAIT(server, deadline_check),
    WAIT(server, accept_pause), WAIT(server, revocations_wait), WAIT(server, token_grace),
    WAIT(server, put_report), WAIT(server, put_report_far), WAIT(server, pin_report),
    WAIT(server, removal_report),
    WAIT(server, ssd_promote),
    WAIT(member, master_lookup), WAIT(member, master_lookup_again), WAIT(member, join),
    WAIT(member, join_again), WAIT(member, report_pause), WAIT(member, orders_poll),
    WAIT(member, heartbeat), WAIT(member, report), WAIT(member, leave), WAIT(member, listed_for),
    WAIT(member, pool_holder), WAIT(member, relay_ttl), WAIT(member, relay_delay),
    WAIT(member, plan_ttl), WAIT(member, empty_namespace), WAIT(member, hung_disk),
    WAIT(member, unread_prefetch), WAIT(member, warn_again),
    WAIT(copies, pull), WAIT(copies, pull_stall), WAIT(copies, pull_room), WAIT(copies, pull_ssd),
    WAIT(copies, pull_pause_max), WAIT(copies, pull_idle), WAIT(copies, copy_ttl),
    WAIT(copies, replica_wait), WAIT(copies, use_period_max), WAIT(copies, hot_window),
    WAIT(copies, drain_silence), WAIT(copies, drain_election),
    WAIT(master, settling), WAIT(master, absence), WAIT(master, fence),
    WAIT(master, idle_namespace), WAIT(master, master_tick), WAIT(master, tick_gap),
    WAIT(master, master_asleep), WAIT(master, slow_node_ttl), WAIT(master, complaint_pause),
    WAIT(master, unreachable_after), WAIT(master, complaint_ttl), WAIT(master, recent_period),
    WAIT(master, restart_max), WAIT(master, rescan_min), WAIT(master, rescan_max),
    WAIT(master, new_room),
    WAIT(master, plan_silence), WAIT(master, share_counts), WAIT(master, shared_counts_ttl),
    WAIT(master, admin_nodes), WAIT(master, admin_clear), WAIT(master, last_report),
    ETCD_WAIT(sync), ETCD_WAIT(request), ETCD_WAIT(lease), ETCD_WAIT(leads), ETCD_WAIT(holds),
    ETCD_WAIT(behind)};
// clang-format on
#undef WAIT
#undef ETCD_WAIT
static_assert(kWaits.size() * sizeof(Nanos) == sizeof(Timing), "a wait is missing here");

Nanos& wait_named(const std::string& name) {
  for (const auto& [known, wait] : kWaits) {
    if (name == known) return *wait;
  }
  throw pybind11::key_error(name);
}

}  // namespace

void bind_timing(pybind11::module_& m) {
  m.def("timing_s",
        [](const std::string& name) { return static_cast<double>(wait_named(name)) / 1e9; });
  m.def("set_timing_s", [](const std::string& name, double seconds) {
    wait_named(name) = std::llround(seconds * 1e9);
  });
}

}  // namespace kvstore
