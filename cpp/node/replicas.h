// This class implements both ends of a block copy between nodes. The source node leases the blocks
// and sends them. The destination node reserves slots and commits the copies.
// Threads: any. The class reads no clock; callers pass `now`.
#pragma once

#include "node/evictor.h"
#include "wire/wire_copies.h"

namespace kvstore {

// Describes a block that is being sent to another node.
struct LentBlock {
  wire::CopiedBlock about;
  // `entry` identifies the block in DRAM, where it stays leased while it is being sent. For a block
  // on SSD, `entry` is kNoEntry.
  EntryRef entry = kNoEntry;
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
  // A Scope says which of this node's blocks may be copied to other nodes: those that need several
  // replicas, those in DRAM, or all.
  enum class Scope : uint8_t { kReplicated, kMemory, kAll };
  // Returns the blocks that other nodes could copy, the most recently used first.
  std::vector<wire::ReplicaCandidate> candidates(Scope scope, Nanos now) const;
  // Prepares to send a key's blocks to another node. It appends the matching blocks of all
  // namespaces to `*lent`, without marking them as used. Call end_loan() for each block afterwards.
  void lend(const BlockKey& key, Nanos now, std::vector<LentBlock>* lent);
  void end_loan(const LentBlock& lent);
  uint64_t num_lent() const { return num_lent_.load(); }
  // While a restarted node has yet to replay an unpin, its persistent pins may have ended. They are
  // then neither listed nor passed on, so that no other node takes one over.
  std::atomic<bool> doubts_pins{false};

  // ---- orders from the master, whose keys carry no namespace
  // Updates the access times of blocks whose replicas were accessed on other nodes.
  void refresh(std::span<const wire::UsedBlock> used, Nanos now);
  // Removes blocks that a drain has copied to other nodes. It skips blocks with a persistent pin,
  // because their copies might not be pinned.
  void remove_moved(std::span<const BlockKey> keys);

  // ---- the destination
  // Returns whether any namespace has a block with this key in DRAM. If `kept` is true, the block
  // must also have a persistent pin.
  bool holds_in_memory(const BlockKey& key, bool kept = false) const;
  // Returns true if accepting a replica could bring back a deleted block. This is the case for a
  // while after the node's list of deleted keys overflows.
  bool refuses(const BlockKey& key, Nanos now) const;
  // Allocates a slot for an incoming replica, and evicts other blocks if necessary.
  std::optional<Pool::Taken> reserve(const wire::CopiedBlock& block, Nanos now);
  // Makes an incoming replica visible to readers. `asked_at` is the time at which this node
  // requested the copy, and `copy_epoch` was BlockTable::copy_epoch() then. The source had described
  // the block by `answered_at`. Returns the same statuses as BlockTable::commit(), and kOutOfSpace if
  // a drain's block cannot keep its pin here.
  // REQUIRES: the request is no older than timing.copies.copy_ttl.
  Status commit(const wire::CopiedBlock& block, SlotId slot, wire::CopyReason reason,
                Nanos asked_at, Nanos answered_at, uint64_t copy_epoch);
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
