// WarmRestart takes over the DRAM blocks of the node's previous process, and describes the pool for
// the next one (docs/restarts.md).
//
//   1. take_slots() allocates the slots that the manifest lists.
//   2. The node starts serving without those blocks, and records removals with note_removal().
//   3. commit() adds the blocks that were not removed to the table, or drop() discards them all.
//   4. free_holds() is called periodically until no hold is left.
//
// A *hold* is a slot that a client of an earlier process may still read or write. It is not reused
// until the file locks of all such clients are gone.
// Threads: any. The class has no thread of its own, but uses the Copier's threads to fill the
//   table.
#pragma once

#include "memory/copier.h"
#include "node/manifest.h"
#include "node/session.h"

namespace kvstore {

class WarmRestart {
 public:
  WarmRestart(Segment& segment, Pool& pool, Blocks& blocks, Copier& copier)
      : segment_(segment), pool_(pool), blocks_(blocks), copier_(copier) {}

  // Returns the manifest if its pool is compatible with `options`. Otherwise returns null and sets
  // `*why`.
  static std::unique_ptr<Manifest> claim(const Descriptor& data, const Descriptor& manifest,
                                         const NodeOptions& options, std::string* why);
  void take_slots(std::unique_ptr<Manifest> manifest);  // REQUIRES: nobody uses the pool yet.
  // Call this after the SSD's journals are restored, and before any client connects.
  void restore_namespaces();
  bool pending() const { return pending_.load(); }
  // Keeps a block from being restored. Call this before removing the block from the table. Returns
  // true if this cancels the restore of a block with a persistent pin.
  bool note_removal(const BlockKey& key, const Namespace& space);
  // Keeps all of a namespace's blocks from being restored; call it before removing them.
  void note_removal_of_all(const Namespace& space);
  // commit() restores the manifest's blocks, and drop() discards them. Both clear pending(), and
  // return the number of blocks in the manifest.
  uint64_t commit() { return settle(true); }
  uint64_t drop() { return settle(false); }
  // Frees the slots whose old clients have unmapped the pool. Returns whether any are still held.
  bool free_holds();
  uint64_t held_bytes() const;
  // Returns how many uncommitted slots and how many leases this object holds, for Node::audit().
  std::pair<uint64_t, uint64_t> grants_and_leases() const;

  // Writes a manifest of all blocks in DRAM, and of the slots that clients may still access.
  // REQUIRES: no other thread uses the node.
  Descriptor write_manifest(ManifestHead head, std::span<const std::shared_ptr<Session>> sessions,
                            std::string* error);

 private:
  struct Hold {
    uint64_t length = 0;
    std::vector<uint64_t> locks;
    // This lease keeps the slot from being reused. It is kNoEntry if the slot has no committed
    // block.
    EntryRef lease = kNoEntry;
  };
  uint64_t settle(bool commits);
  // Lists the manifest's blocks that one thread restores or discards, oldest first.
  using Lane = std::vector<std::pair<Manifest::Cursor, SlotId>>;
  // Distributes the next batch of blocks among the threads. Returns false if no blocks were left.
  // REQUIRES: settle() holds mutex_ while this function and the next two run.
  bool deal(std::span<Lane> lanes);
  void settle_lane(const Lane& lane, bool commits);
  bool commit_one(ManifestBlock& block, SlotId slot, PartSizeId part_size, EntryRef* lease);

  Segment& segment_;
  Pool& pool_;
  Blocks& blocks_;
  Copier& copier_;
  std::atomic<bool> pending_{false};
  mutable std::mutex mutex_;  // Guards the members below, and is taken before any stripe's lock.
  std::unique_ptr<Manifest> manifest_;
  std::optional<Manifest::Cursor> next_block_;
  std::vector<std::pair<Namespace*, ManifestNamespace>> namespaces_;
  // Holds the slot of each block in the manifest, or kNoSlot if it could not be allocated.
  std::vector<SlotId> slots_;
  size_t num_settled_ = 0;
  // These sets hold the fingerprints of the blocks removed during the restart, and of the blocks
  // that the previous process had pinned.
  std::unordered_set<uint64_t> removed_, pinned_;
  std::unordered_map<SlotId, Hold> holds_;
};

}  // namespace kvstore
