// Both ends of a copy between nodes: the source offers and lends its blocks, and the destination
// reserves and commits them. Threads: any. It reads no clock: `now` is an argument.
#pragma once

#include "node/evictor.h"
#include "wire/wire_copies.h"

namespace kvstore {

// A block that is being sent to another node.
struct LentBlock {
  wire::CopiedBlock about;
  EntryRef entry = kNoEntry;  // It is under a lease, unless it is demoted.
  Extents extents;
  std::optional<TierBlock> demoted;
  const Namespace* space = nullptr;
};

class Replicas {
 public:
  Replicas(const Stripes& stripes, NamespaceRegistry& namespaces, const BatchClock& clock,
           Quotas& quotas, TierIndex& tier_index, PerStripe<Tombstones>& tombstones,
           BlockTable& table, Evictor& evictor);

  // ---- the source
  // The blocks that want more than one replica, those in DRAM, or all.
  enum class Scope : uint8_t { kReplicated, kMemory, kAll };
  std::vector<wire::Offer> offers(Scope scope, Nanos now) const;  // the youngest first
  // Adds the block of every namespace that has this key, without touching it.
  void lend(const BlockKey& key, Nanos now, std::vector<LentBlock>* lent);
  void end_loan(const LentBlock& lent);
  uint64_t num_lent() const { return num_lent_.load(); }

  // ---- by key alone, as the master names blocks
  // Marks blocks as used, since their replicas were.
  void refresh(std::span<const wire::UsedBlock> used, Nanos now);
  // Removes blocks that a drain has moved. Pinned ones stay, since the copy may have lost its pin.
  void remove_moved(std::span<const BlockKey> keys);

  // ---- the destination
  bool holds_in_memory(const BlockKey& key) const;     // in any namespace
  bool refuses(const BlockKey& key, Nanos now) const;  // after very many removals
  // A copy keeps its age, so it evicts only what is older.
  std::optional<Pool::Taken> reserve(const wire::CopiedBlock& block, Nanos now);
  // As BlockTable::commit(). REQUIRES: it is called within timing.copies.copy_ttl of `asked_at`.
  Status commit(const wire::CopiedBlock& block, SlotId slot, bool hot, Nanos asked_at);
  void abort(SlotId slot);
  uint64_t num_reserved() const { return num_reserved_.load(); }

 private:
  const Stripes& stripes_;
  NamespaceRegistry& namespaces_;
  const BatchClock& clock_;
  Quotas& quotas_;
  TierIndex& tier_index_;
  PerStripe<Tombstones>& tombstones_;
  BlockTable& table_;
  Evictor& evictor_;
  std::atomic<uint64_t> num_lent_{0}, num_reserved_{0};
};

}  // namespace kvstore
