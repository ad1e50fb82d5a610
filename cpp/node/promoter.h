// Promotes blocks from the lower tier to DRAM, where all readers find them.
//
//   claim → read, and take slots meanwhile → verify → commit → lease
//
// Threads: any. A call waits for the tier, and for other calls that promote the same blocks.
#pragma once

#include <unordered_set>

#include "node/blocks.h"

namespace kvstore {

class Promoter {
 public:
  Promoter(Segment& segment, Blocks& blocks) : segment_(segment), blocks_(blocks) {}

  // Leases that keep the blocks of a call in DRAM while they live.
  struct Leases {
    explicit Leases(BlockTable& of) : table(of) {}
    Leases(Leases&& other) noexcept : table(other.table) { entries.swap(other.entries); }
    ~Leases() {
      for (const EntryRef entry : entries) table.release(entry);
    }
    BlockTable& table;
    std::vector<EntryRef> entries;
  };
  // Promotes as many blocks as find room by the deadline; with `run` it stops at the first miss.
  // `on_read` gets a block's bytes as soon as they are there, while the tier reads the next.
  using OnRead = std::function<void(size_t item, const BlockRecord&, std::span<const uint8_t>)>;
  Leases promote(KeySpan keys, const Namespace& space, bool run, const CallLimits& limits,
                 const OnRead& on_read = {});

 private:
  struct Promotion;
  struct Claims;
  void promote_claimed(std::vector<Promotion>& promotions, const CallLimits& limits,
                       const OnRead& on_read, Leases* leases);
  bool take_slot(Promotion* promotion, Nanos began, const CallLimits& limits, Leases* leases);
  bool commit(const Promotion& promotion);
  bool claim(const BlockName& name);

  Segment& segment_;
  Blocks& blocks_;
  std::mutex mutex_;
  std::unordered_set<uint64_t> claimed_;  // fingerprints; guarded by mutex_
  std::condition_variable released_;
};

}  // namespace kvstore
