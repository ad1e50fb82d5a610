// WarmRestart lets a node keep its DRAM blocks across a restart (docs/restarts.md). The old process
// writes a *manifest*, which lists the blocks and their places in the memory pool.
//
// After a restart, the new process restores the old blocks in three steps:
//   1. take_slots() reserves their memory.
//   2. The node starts serving, with the old blocks hidden. Clients can already remove them.
//   3. commit() makes the old blocks readable, or drop() discards them.
//
// After a restart, old clients may still access some slots through shared memory. Such a slot is
// called a *hold*. It cannot be reused until those clients have unmapped the pool and released
// their file locks.
//
// Threads: any. The class has no thread of its own, but uses the Copier's threads to fill the
//   table.
#pragma once

#include "memory/copier.h"
#include "node/awaited_pins.h"
#include "node/manifest.h"
#include "node/session.h"

namespace kvstore {

class WarmRestart {
 public:
  WarmRestart(Segment& segment, Pool& pool, Blocks& blocks, Copier& copier)
      : segment_(segment), pool_(pool), blocks_(blocks), copier_(copier) {}

  // Checks that this node can reuse the previous process's memory pool, and returns the list of
  // blocks in it. On failure, returns null and puts the reason in `*why`.
  static std::unique_ptr<Manifest> claim(const Descriptor& data, const Descriptor& manifest,
                                         const NodeOptions& options, std::string* why);
  void take_slots(std::unique_ptr<Manifest> manifest);  // REQUIRES: nobody uses the pool yet.
  // Call this after the SSD's journals are restored, and before any client connects.
  void restore_namespaces();
  bool pending() const { return blocks_.awaits_kept_pool.load(); }
  Nanos kept_at() const { return kept_at_; }  // Returns when the previous process stopped.
  // Returns whether the hidden blocks include this one, with a persistent pin.
  bool hides_pin(const BlockName& name) const;
  // Prevents a block from being restored, because a client is removing it. Returns true if the
  // block would have been restored with a persistent pin. Call this before BlockTable::remove().
  bool note_removal(const BlockKey& key, const Namespace& space);
  // Prevents any other value of this name from being restored. Call this before
  // BlockTable::drop_older_value().
  void note_put(const wire::NamedPut& put, const Namespace& space);
  // Prevents a namespace's blocks from being restored. Call this before BlockTable::remove_all().
  void note_removal_of_all(const Namespace& space);
  // Prevents a namespace's soft pins from being restored. Call this before TimedPins::end_all().
  void note_end_of_soft_pins(const Namespace& space);
  // commit() restores the blocks from before the restart, and drop() discards them. Both end the
  // warm restart, and return the number of those blocks.
  uint64_t commit();
  uint64_t drop();
  // This drop() passes the slots of pinned blocks to the PinRoom, and calls `take_over` before their
  // pins stop counting toward the pin fraction.
  uint64_t drop_for_ssd(const std::function<void()>& take_over);
  // Clients from before the restart may still access some slots through shared memory. This frees
  // each such slot once its clients have unmapped the pool. Returns true if any slots remain.
  bool free_holds();
  uint64_t held_bytes() const;
  // Returns how many uncommitted slots and how many leases this object holds, for Node::audit().
  std::pair<uint64_t, uint64_t> grants_and_leases() const;

  // Writes the list of DRAM blocks that the next process will restore. Also lists the slots that
  // clients may still access.
  // REQUIRES: no other thread uses the node.
  Descriptor write_manifest(ManifestHead head, std::span<const std::shared_ptr<Session>> sessions,
                            std::string* error);

 private:
  struct Hold {
    uint64_t length = 0;
    std::vector<uint64_t> locks;
    // If the slot contains a restored block, we lease that block so that the slot cannot be freed.
    EntryRef lease = kNoEntry;
    bool is_for_pin = false;  // If set, the slot passes to the PinRoom at the end of the hold.
  };
  enum class Fate : uint8_t { kCommit, kDrop, kDropForSsd };
  uint64_t settle(Fate fate);
  // A Lane is one thread's list of blocks to restore or discard, oldest first.
  using Lane = std::vector<std::pair<Manifest::Cursor, SlotId>>;
  // Distributes the next batch of blocks among the threads. Returns false if no blocks were left.
  // REQUIRES: settle() holds mutex_ during this method and the next three.
  bool distribute_batch(std::span<Lane> lanes);
  void settle_lane(const Lane& lane, Fate fate);
  Status commit_one(ManifestBlock& block, SlotId slot, PartSizeId part_size,
                    BlockTable::Lease* lease);
  void restore_soft_pin(const ManifestBlock& block);

  Segment& segment_;
  Pool& pool_;
  Blocks& blocks_;
  Copier& copier_;
  std::atomic<uint64_t> lost_pins_{0};
  AwaitedPins awaited_pins_;
  Nanos kept_at_ = 0;         // Only take_slots() sets it.
  mutable std::mutex mutex_;  // Guards the members below. Take it before any block table lock.
  std::unique_ptr<Manifest> manifest_;
  std::optional<Manifest::Cursor> next_block_;
  std::vector<std::pair<Namespace*, ManifestNamespace>> namespaces_;
  // slots_[i] is the slot of the i-th block to restore, or kNoSlot if reserving that slot failed.
  std::vector<SlotId> slots_;
  size_t num_settled_ = 0;
  // `removed_` holds the hashes of the blocks that were removed during the restart. `pinned_` holds
  // the hashes of the blocks that had a persistent pin before the restart.
  std::unordered_set<uint64_t> removed_, pinned_;
  AwaitedPins::Bytes pinned_bytes_;
  // This maps the hash of each name that was put again to the content id of its new value.
  std::unordered_map<uint64_t, uint32_t> put_again_;
  std::unordered_map<uint64_t, Nanos> soft_deadlines_;  // Its keys are ManifestSoftPin::offset.
  std::unordered_set<const Namespace*> without_soft_pins_;
  std::unordered_map<SlotId, Hold> holds_;
};

}  // namespace kvstore
