// Promoter copies blocks from the SSD tier into DRAM, from which all reads are served:
//   1. Claim the block, so that concurrent calls wait instead of reading it again.
//   2. Allocate a slot and read the block, directly into the slot if the tier can.
//   3. Verify the checksum, commit the block and lease it.
//   4. Release the claim. Waiting calls then lease the block in DRAM.
//
// Threads: any. A call waits for its SSD reads, and for other threads that load the same blocks.
#pragma once

#include <unordered_set>

#include "node/blocks.h"
#include "node/late_slots.h"

namespace kvstore {

class Promoter {
 public:
  Promoter(Segment& segment, Blocks& blocks, LateSlots& late_slots)
      : segment_(segment), blocks_(blocks), late_slots_(late_slots) {}

  // Keeps the blocks of one promote() call leased in DRAM until this object is destroyed.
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
    // `entries` lists the blocks that the call found in DRAM. `promoted` lists the blocks that it
    // loaded from the SSD.
    std::vector<EntryRef> entries;
    std::vector<EntryRef> promoted;
  };
  // An OnRead callback runs for each block loaded from the SSD, as soon as that block is in DRAM
  // and leased. The SSD keeps reading the remaining blocks meanwhile.
  using OnRead = std::function<void(size_t item, const Found&)>;
  // Copies blocks from SSD to DRAM until space or time runs out. For a prefix lookup (`run` is
  // true), it stops at the first missing block.
  Leases promote(KeySpan keys, const Namespace& space, bool run, const CallLimits& limits,
                 const OnRead& on_read = {});
  // Loads blocks whose pins are about to be restored, and leases them even if all are in DRAM
  // already. It evicts unpinned blocks of any age, and does not wait for the SSD to take those,
  // because the caller is the thread that frees the SSD's space.
  Leases promote_pinned(KeySpan keys, const Namespace& space, const CallLimits& limits) {
    return load(keys, space, false, limits, {}, true);
  }
  // Reads blocks from the SSD without promoting them, and passes those that arrive intact to `take`.
  using Take = std::function<void(size_t block, std::span<const uint8_t> bytes, Checksums parts)>;
  void read(std::span<const TierBlock> blocks, Nanos deadline, const Take& take);

 private:
  struct Promotion;
  struct Claims;
  Leases load(KeySpan keys, const Namespace& space, bool run, const CallLimits& limits,
              const OnRead& on_read, bool restores_pins);
  void promote_claimed(std::vector<Promotion>& promotions, const CallLimits& limits,
                       const OnRead& on_read, Leases* leases);
  bool take_slot(Promotion* promotion, Nanos began, const CallLimits& limits, Leases* leases);
  bool verify_and_commit(Promotion& promotion, TierReader::Result result,
                         std::span<const uint8_t> bytes, BlockTable::Lease* lease);
  bool commit(const Promotion& promotion, Checksums parts, BlockTable::Lease* lease);
  void drop_damaged(const TierBlock& block, TierReader::Result result);
  bool claim(const BlockName& name);
  void unclaim(Promotion& promotion);
  void await_claim(const BlockName& name, const CallLimits& limits);

  Segment& segment_;
  Blocks& blocks_;
  LateSlots& late_slots_;
  std::mutex mutex_;
  // Holds the fingerprints of the blocks being promoted. Guarded by mutex_.
  std::unordered_set<uint64_t> claimed_;
  std::condition_variable released_;
};

}  // namespace kvstore
