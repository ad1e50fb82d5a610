// The protocol's waits (values/timing.h) by name, in seconds.
#include <cmath>

#include "python/bindings.h"
#include "values/timing.h"

namespace kvstore {
namespace {

#define WAIT(name) std::pair(#name, &Timing::name)
// clang-format off
constexpr std::array kWaits{
    WAIT(connect), WAIT(reconnect), WAIT(next_address), WAIT(first_backoff), WAIT(silence),
    WAIT(goodbye), WAIT(unmap_wait), WAIT(maintenance_busy), WAIT(maintenance_idle), WAIT(slow_lookup),
    WAIT(room_slice), WAIT(late_commit), WAIT(scan), WAIT(copy), WAIT(save_yield),
    WAIT(cluster_retry), WAIT(next_master), WAIT(master_stay), WAIT(master_doubt),
    WAIT(master_turn), WAIT(put_report_far),
    WAIT(location_ttl), WAIT(chain_ttl), WAIT(save_order), WAIT(chain_stamp), WAIT(load_ttl_min), WAIT(load_ttl_max), WAIT(no_room_pause),
    WAIT(slow_call), WAIT(avoid_min), WAIT(avoid_max), WAIT(stall_min), WAIT(stall_max),
    WAIT(control_stall), WAIT(path_rest), WAIT(path_healed), WAIT(nic_choice), WAIT(path_rate_ttl), WAIT(path_log),
    WAIT(rdma_try_min), WAIT(rdma_try_max), WAIT(rdma_probe), WAIT(rdma_node_probe),
    WAIT(rdma_node_read), WAIT(rdma_finish), WAIT(rdma_drain), WAIT(rdma_idle), WAIT(hello),
    WAIT(stalled_peer), WAIT(deadline_check), WAIT(accept_pause), WAIT(revocations_wait),
    WAIT(token_grace), WAIT(put_report), WAIT(pin_report), WAIT(ssd_promote), WAIT(master_lookup),
    WAIT(master_lookup_again), WAIT(join), WAIT(join_again), WAIT(report_pause),
    WAIT(orders_poll), WAIT(heartbeat), WAIT(report), WAIT(leave), WAIT(listed_for),
    WAIT(replica_wait), WAIT(use_period_max), WAIT(pool_holder), WAIT(relay_ttl), WAIT(relay_delay), WAIT(plan_ttl),
    WAIT(warn_again), WAIT(pull), WAIT(pull_stall), WAIT(pull_room), WAIT(pull_ssd),
    WAIT(pull_pause_max), WAIT(pull_idle), WAIT(copy_ttl), WAIT(hot_window), WAIT(drain_silence),
    WAIT(drain_election), WAIT(settling), WAIT(master_tick), WAIT(tick_gap), WAIT(master_asleep),
    WAIT(absence), WAIT(fence), WAIT(idle_namespace),
    WAIT(complaint_pause), WAIT(unreachable_after), WAIT(complaint_ttl), WAIT(recent_period),
    WAIT(slow_node_ttl), WAIT(restart_max), WAIT(rescan_min), WAIT(rescan_max),
    WAIT(plan_silence), WAIT(share_counts), WAIT(shared_counts_ttl), WAIT(admin_nodes),
    WAIT(admin_clear), WAIT(last_report), WAIT(etcd_sync), WAIT(etcd_request), WAIT(etcd_lease),
    WAIT(etcd_leads), WAIT(etcd_holds), WAIT(etcd_behind)};
// clang-format on
#undef WAIT
static_assert(kWaits.size() * sizeof(Nanos) == sizeof(Timing), "a wait is missing here");

Nanos& wait_named(const std::string& name) {
  for (const auto& [known, member] : kWaits) {
    if (name == known) return timing.*member;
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
