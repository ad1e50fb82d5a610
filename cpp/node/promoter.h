// Promotes blocks from the lower tier to DRAM, where all readers find them.
//
//   claim → take a slot → read, straight into it if the tier can → verify → commit → lease
//
// Threads: any. A call waits for the tier, and for other calls that promote the same blocks.
#pragma once

#include <unordered_set>

#include "node/blocks.h"
#include "node/late_slots.h"

namespace kvstore {

class Promoter {
 public:
  Promoter(Segment& segment, Blocks& blocks, LateSlots& late_slots)
      : segment_(segment), blocks_(blocks), late_slots_(late_slots) {}

  // Leases that keep the blocks of a call in DRAM while they live.
  struct Leases {
    explicit Leases(BlockTable& of) : table(of) {}
    Leases(Leases&& other) noexcept : table(other.table) {
      entries.swap(other.entries);
      promoted.swap(other.promoted);
    }
    ~Leases() {
      for (const EntryRef entry : entries) table.release(entry);
      for (const EntryRef entry : promoted) table.release(entry);
    }
    BlockTable& table;
    std::vector<EntryRef> entries;  // These blocks were in DRAM, or another call has promoted them.
    std::vector<EntryRef> promoted;
  };
  // Promotes as many blocks as find room by the deadline; with `run` it stops at the first miss.
  // It promotes none if they exceed the limits' `ssd_bytes_max`.
  // `on_read` gets a block as soon as it is leased, while the tier reads the next.
  using OnRead = std::function<void(size_t item, const Found&)>;
  Leases promote(KeySpan keys, const Namespace& space, bool run, const CallLimits& limits,
                 const OnRead& on_read = {});

 private:
  struct Promotion;
  struct Claims;
  void promote_claimed(std::vector<Promotion>& promotions, const CallLimits& limits,
                       const OnRead& on_read, Leases* leases);
  bool take_slot(Promotion* promotion, Nanos began, const CallLimits& limits, Leases* leases);
  bool land(Promotion& promotion, TierReader::Result result, std::span<const uint8_t> bytes);
  bool commit(const Promotion& promotion);
  bool claim(const BlockName& name);
  void unclaim(Promotion& promotion);
  void await_claim(const BlockName& name, const CallLimits& limits);

  Segment& segment_;
  Blocks& blocks_;
  LateSlots& late_slots_;
  std::mutex mutex_;
  std::unordered_set<uint64_t> claimed_;  // fingerprints; guarded by mutex_
  std::condition_variable released_;
};

}  // namespace kvstore
