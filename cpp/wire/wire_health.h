// A node sends these structs with each report and with its usage, so that its health can be judged
// by what its clients get (docs/health.md, and docs/wire.md for version 6).
#pragma once

#include <cstdint>

namespace kvstore::wire {

// Outcomes counts what has become of the blocks that a node was given.
struct Outcomes {
  uint64_t stored = 0;
  // A put found no room for the `refused` blocks. The `dropped` blocks were stored, but left the node
  // right after their last use. Neither counts what a quota or an eviction plan has asked for.
  uint64_t refused = 0, dropped = 0;
  // These count the blocks that the SSD tier should have taken, by whether it did.
  uint64_t demoted = 0, not_demoted = 0;
  uint64_t corrupt = 0;
  void fields(auto& c) { c(stored)(refused)(dropped)(demoted)(not_demoted)(corrupt); }
  Outcomes since(const Outcomes& then) const {
    return {stored - then.stored,   refused - then.refused,         dropped - then.dropped,
            demoted - then.demoted, not_demoted - then.not_demoted, corrupt - then.corrupt};
  }
};

struct NodeHealth {
  // The node keeps the window itself, so that a master that has just started knows it too.
  Outcomes recent;
  uint64_t busy_bytes = 0;  // Pins and leases keep this much of the pool from eviction.
  // The node repeats the leader's Reported::blocks_to_repair for the standby masters.
  uint64_t blocks_to_repair = 0;
  uint8_t leaders = 0;  // This many of the node's masters claim to lead.
  // Clients that use the node without a master have reported lasting failures.
  bool puts_failing = false, loads_failing = false;
  void fields(auto& c) {
    c(recent)(busy_bytes)(blocks_to_repair)(leaders)(puts_failing)(loads_failing);
  }
};

}  // namespace kvstore::wire
