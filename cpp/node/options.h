// NodeOptions defines a node's options and their defaults. Python reads the defaults from here, and
// passes options by the names in fields(). kvstore/config.py and kvstore/node/options.py document
// them.
#pragma once

#include "policy/policy.h"

namespace kvstore {

struct NodeOptions {
  uint64_t dram_bytes = 0;
  bool lock_memory = false;
  bool grow = false;  // If true, memory is populated on demand instead of at startup.
  std::string huge_pages = "auto";
  std::string numa = "auto";
  std::string host_root;  // Tests point this at a folder with fake /proc and /sys files.
  // The evictor keeps this many slots free for each block size in use. Zero means automatic.
  uint64_t reserve_blocks = 0;
  double view_fraction = 0.25;  // Zero-copy views may hold this fraction of the pool.
  double pin_fraction = 1;      // Each tenant may pin this fraction of the pool.
  Nanos lease_ns = 30'000 * kMillisecond;
  // A put that has not committed within this time counts as stuck. Zero selects the default.
  Nanos grant_ns = 60'000 * kMillisecond;
  Nanos timeout_ns = 0;  // In-process calls use this timeout unless they specify their own.
  unsigned copy_threads = 0;
  bool log_evictions = false;
  PolicyKind policy = PolicyKind::kLru;
  // True for a cluster node. Its access times come from a real clock, so that nodes can compare the
  // ages of their blocks.
  bool in_cluster = false;
  std::vector<std::string> ssd;       // Lists one folder for each SSD.
  uint64_t ssd_bytes = 0;             // This capacity applies to each SSD separately.
  std::string ssd_admission = "all";  // The SSD tier admits "all" blocks or only "reused" ones.
  double ssd_write_budget = 0;        // The unit is drive writes per day. Zero means no limit.
  bool io_uring = true;  // If true, disk I/O uses io_uring where the kernel supports it.
  // For a warm restart, the new process must start within this time after the old one stops.
  Nanos keep_pool_ns = 0;
  // For a warm restart, holds two file descriptors: the previous pool's memory and its manifest.
  // The node closes them.
  std::vector<int> kept_pool;
  // Holds the error messages if every disk in `ssd` failed at startup.
  std::vector<std::string> dead_disks;
  // Simulations turn off the background threads, and call Node::step() instead.
  bool threads = true;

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
