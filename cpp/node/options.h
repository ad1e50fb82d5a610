// The options of a node, each with its default. Python reads the defaults from here, and passes the
// options by the names in fields(). kvstore/config.py and kvstore/node/options.py explain them.
#pragma once

#include "policy/policy.h"

namespace kvstore {

struct NodeOptions {
  uint64_t dram_bytes = 0;
  bool lock_memory = false;
  bool grow = false;  // Memory is populated as blocks need it, not all at the start.
  std::string huge_pages = "auto";
  std::string numa = "auto";
  std::string host_root;        // Tests put made-up /proc and /sys files there.
  uint64_t reserve_blocks = 0;  // free slots to keep for each size in use; 0 chooses by the size
  double view_fraction = 0.25;  // of the pool
  double pin_fraction = 1;      // of the pool, for each tenant
  Nanos lease_ns = 30'000 * kMillisecond;
  Nanos grant_ns = 60'000 * kMillisecond;  // An older grant counts as stuck; 0 means the default.
  Nanos timeout_ns = 0;                    // of the calls in this process that name none
  unsigned copy_threads = 0;
  bool log_evictions = false;
  PolicyKind policy = PolicyKind::kLru;
  bool in_cluster = false;       // Batches follow the clock, so that ages compare between nodes.
  std::vector<std::string> ssd;  // a folder on each device
  uint64_t ssd_bytes = 0;        // of each
  std::string ssd_admission = "all";  // or "reused"
  double ssd_write_budget = 0;        // drive writes a day; 0 has no bound
  bool io_uring = true;               // where the system has it
  Nanos keep_pool_ns = 0;  // The pool can be handed to a process that starts within this time.
  // The memory and the manifest of the last process's pool, or none. The node closes them.
  std::vector<int> kept_pool;
  std::vector<std::string> dead_disks;  // If all of `ssd` have failed at the start, it says why.
  bool threads = true;                  // A simulation has none, and calls Node::step() instead.

  void fields(auto& c) {
    c("dram_bytes", dram_bytes)("lock_memory", lock_memory)("grow", grow);
    c("huge_pages", huge_pages)("numa", numa)("host_root", host_root);
    c("reserve_blocks", reserve_blocks)("view_fraction", view_fraction);
    c("pin_fraction", pin_fraction)("lease_ns", lease_ns)("grant_ns", grant_ns);
    c("copy_threads", copy_threads)("log_evictions", log_evictions)("policy", policy);
    c("in_cluster", in_cluster)("ssd", ssd)("ssd_bytes", ssd_bytes)("io_uring", io_uring);
    c("ssd_admission", ssd_admission)("ssd_write_budget", ssd_write_budget);
    c("keep_pool_ns", keep_pool_ns)("timeout_ns", timeout_ns);
  }
};

}  // namespace kvstore
