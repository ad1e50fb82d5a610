// ReplicationState holds the state that a node's threads share for copying blocks between nodes:
// the rate limit, the list of frequently read blocks, and the progress of draining the node.
//
// Threads: any. The class reads no clock; callers pass `now`.
#pragma once

#include <array>
#include <atomic>
#include <cstdint>
#include <mutex>
#include <vector>

#include "node/replicas.h"
#include "wire/wire_copies.h"

namespace kvstore {

class ReplicationState {
 public:
  // A block is hot if one remote host reads it kHotReads times within a time window. It is also hot
  // if all remote hosts together read it kBusyReads times.
  static constexpr uint32_t kHotReads = 4, kBusyReads = 16;

  // Marks the node as a cluster member and sets its copy rate limit, where zero means unlimited.
  // REQUIRES: join() is called at most once.
  void join(uint64_t host, uint64_t bytes_per_second);
  bool joined() const { return host_.load(std::memory_order_acquire) != 0; }

  // ---- the rate limit, shared by incoming and outgoing copies
  uint64_t pull_bytes() const;  // Returns the most bytes to fetch from a node in one request.
  // Charges `bytes` to the rate limit, and returns how long to pause before the next copy.
  Nanos pace(uint64_t bytes, Nanos now);
  void count_copied(wire::CopyReason reason, uint64_t bytes) {
    copied_bytes_[static_cast<size_t>(reason)].fetch_add(bytes, std::memory_order_relaxed);
  }
  std::array<uint64_t, wire::kCopyReasons> copied_bytes() const;

  // ---- hot blocks
  bool is_remote(uint64_t reader) const {
    return reader != 0 && joined() && reader != host_.load();
  }
  void count_read(const BlockKey& key, uint64_t bytes, uint64_t reader, Nanos now);
  std::vector<wire::HotBlock> take_hot();

  // ---- draining
  struct Drain {
    // Identifies the current drain. Zero means that the node is not draining.
    uint32_t number = 0;
    Replicas::Scope scope = Replicas::Scope::kReplicated;
    wire::DrainProgress progress;
    // `is_final` is true if the operator wants the node gone, and `retires` once such a drain has
    // finished. Both outlast the further drain that a stop begins.
    bool is_final = false, retires = false;
  };
  Drain drain() const;
  bool draining() const { return draining_.load(std::memory_order_relaxed); }
  // Starts moving the blocks in `scope` to other nodes. A second call can widen the scope, but
  // cannot narrow it. A drain of all blocks is always final.
  void begin_drain(Replicas::Scope scope, bool is_final = false);
  void cancel_drain();
  void note_drain(uint32_t number, const wire::DrainProgress& progress);
  // Records which blocks of this draining node have reached other nodes. The node scans its blocks
  // repeatedly, and a new `scan` number discards the earlier records.
  void note_moved(uint64_t scan, std::span<const BlockKey> keys);
  // Returns and clears the list of blocks that this draining node has moved to other nodes. The
  // list is filled only when an operator asked for the drain.
  std::vector<BlockKey> take_moved();

  // ---- a dry run of a drain
  struct DryRun {
    // `number` identifies the current dry run of a drain. Zero means that there is none.
    uint32_t number = 0;
    wire::DrainStage stage = wire::DrainStage::kNone;
    wire::DryRun result{};
  };
  DryRun dry_run() const;
  void begin_dry_run();
  void end_dry_run(wire::DrainStage stage, const wire::DryRun& result = {});

  // Holds a hash of the cluster's member list, as last received from a master.
  std::atomic<uint64_t> member_records{0};

 private:
  static constexpr size_t kCounters = size_t{1} << 16;
  uint32_t count(uint64_t name);

  std::atomic<uint64_t> host_{0};
  std::atomic<uint64_t> bytes_per_second_{0};
  std::atomic<bool> draining_{false};
  std::array<std::atomic<uint64_t>, wire::kCopyReasons> copied_bytes_{};
  // `reads_` is a hash table that counts remote reads, to find hot blocks. Each entry holds a
  // 24-bit hash tag and an 8-bit count. A collision overwrites the entry.
  std::vector<std::atomic<uint32_t>> reads_;
  mutable std::mutex mutex_;
  // mutex_ guards the members below.
  Nanos paid_until_ = 0;
  std::vector<wire::HotBlock> hot_;
  Drain drain_;
  uint32_t num_drains_ = 0;
  DryRun dry_run_;
  uint64_t moved_in_scan_ = 0;
  std::vector<BlockKey> moved_;
};

}  // namespace kvstore
