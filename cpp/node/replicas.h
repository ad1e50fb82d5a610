// Replicas implements both ends of a block copy between nodes. The source offers blocks and leases
// them for sending; the destination reserves slots and commits the copies.
// Threads: any. The class reads no clock; callers pass `now`.
#pragma once

#include "node/evictor.h"
#include "wire/wire_copies.h"

namespace kvstore {

// Describes a block that is being sent to another node.
struct LentBlock {
  wire::CopiedBlock about;
  EntryRef entry = kNoEntry;  // Refers to the leased DRAM entry, or is kNoEntry for a block on SSD.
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
  // Selects the blocks to offer: those that need several replicas, those in DRAM, or all.
  enum class Scope : uint8_t { kReplicated, kMemory, kAll };
  // Returns the blocks that other nodes could copy, the most recently used first.
  std::vector<wire::ReplicaCandidate> candidates(Scope scope, Nanos now) const;
  // Finds the blocks with this key in all namespaces, for sending to another node, and appends them
  // to `*lent`. Their access times do not change. The caller must call end_loan() for each block.
  void lend(const BlockKey& key, Nanos now, std::vector<LentBlock>* lent);
  void end_loan(const LentBlock& lent);
  uint64_t num_lent() const { return num_lent_.load(); }

  // ---- orders from the master, whose keys carry no namespace
  // Updates the access times of blocks whose replicas were accessed on other nodes.
  void refresh(std::span<const wire::UsedBlock> used, Nanos now);
  // Removes the blocks that a drain has copied to other nodes. Blocks with a persistent pin stay,
  // because their copies might not be pinned.
  void remove_moved(std::span<const BlockKey> keys);

  // ---- the destination
  // Returns whether any namespace has a block with this key in DRAM.
  bool holds_in_memory(const BlockKey& key) const;
  // Returns true if replicas of this key are temporarily refused. After a burst of removals the
  // node cannot remember every removed key, so a replica might bring a removed block back.
  bool refuses(const BlockKey& key, Nanos now) const;
  // Allocates a slot for an incoming replica. The replica keeps its original age, so it may
  // displace only older blocks.
  std::optional<Pool::Taken> reserve(const wire::CopiedBlock& block, Nanos now);
  // Commits an incoming replica, with the same results as BlockTable::commit().
  // REQUIRES: at most timing.copies.copy_ttl has passed since `asked_at`.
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
