// What a node's server, its reporter and its puller share about copies between nodes: the copy
// rate, the blocks that are hot, and whether the node drains.
//
// Threads: any. No clock in here: `now` is an argument.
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
  // A block is hot for a host that reads it kHotReads times within a window, and hot in all if
  // other hosts read it kBusyReads times.
  static constexpr uint32_t kHotReads = 4, kBusyReads = 16;

  // Without this call the node is in no cluster. A rate of zero has no bound.
  // REQUIRES: it is called once.
  void join(uint64_t host, uint64_t bytes_per_second);
  bool joined() const { return host_.load(std::memory_order_acquire) != 0; }

  // ---- the copy rate, which bounds what comes and what goes together
  uint64_t pull_bytes() const;            // the most that one pull should move
  Nanos pace(uint64_t bytes, Nanos now);  // Counts them, and returns the pause that follows.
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
    uint32_t number = 0;  // It is zero while the node does not drain.
    Replicas::Scope scope = Replicas::Scope::kReplicated;
    wire::DrainProgress progress;
  };
  Drain drain() const;
  bool draining() const { return draining_.load(std::memory_order_relaxed); }
  void begin_drain(Replicas::Scope scope);  // That of a drain under way may be wider, and stays.
  void cancel_drain();
  void note_drain(uint32_t number, const wire::DrainProgress& progress);
  // The master names the blocks that other nodes have taken over, anew in each survey of the drain.
  void note_moved(uint64_t scan, std::span<const BlockKey> keys);
  std::vector<BlockKey> take_moved();  // There are none unless an operator has begun the drain.

  // ---- a dry run of a drain
  struct DryRun {
    uint32_t number = 0;  // It is zero unless one is under way.
    wire::DrainStage stage = wire::DrainStage::kNone;
    wire::DryRun result{};
  };
  DryRun dry_run() const;
  void begin_dry_run();
  void end_dry_run(wire::DrainStage stage, const wire::DryRun& result = {});

  std::atomic<uint64_t> member_records{0};  // as in the last reply of a master

 private:
  static constexpr size_t kCounters = size_t{1} << 16;
  uint32_t count(uint64_t name);

  std::atomic<uint64_t> host_{0};
  std::atomic<uint64_t> bytes_per_second_{0};
  std::atomic<bool> draining_{false};
  std::array<std::atomic<uint64_t>, wire::kCopyReasons> copied_bytes_{};
  // An entry has 24 bits of a name and 8 of its count. A later name overwrites an earlier one.
  std::vector<std::atomic<uint32_t>> reads_;
  mutable std::mutex mutex_;
  // Guarded by mutex_.
  Nanos paid_until_ = 0;
  std::vector<wire::HotBlock> hot_;
  Drain drain_;
  uint32_t num_drains_ = 0;
  DryRun dry_run_;
  uint64_t moved_in_scan_ = 0;
  std::vector<BlockKey> moved_;
};

}  // namespace kvstore
