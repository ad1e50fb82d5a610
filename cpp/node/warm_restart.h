// What a node has of the process before it, and what it leaves to the next (docs/restarts.md).
//
//   take_slots() → the node serves, without those blocks → commit() | drop() → free_holds() ...
//
// A *hold* is a slot that a client of an earlier process may still read or write. It stays out of use
// until the locks of all those clients are gone.
// Threads: any. It has no thread of its own; the copier's help to fill the table.
#pragma once

#include "memory/copier.h"
#include "node/manifest.h"
#include "node/session.h"

namespace kvstore {

class WarmRestart {
 public:
  WarmRestart(Segment& segment, Pool& pool, Blocks& blocks, Copier& copier)
      : segment_(segment), pool_(pool), blocks_(blocks), copier_(copier) {}

  // Returns the manifest if the pool that it describes suits these options; else null, and why.
  static std::unique_ptr<Manifest> claim(const Descriptor& data, const Descriptor& manifest,
                                         const NodeOptions& options, std::string* why);
  void take_slots(std::unique_ptr<Manifest> manifest);  // REQUIRES: nobody uses the pool yet.
  void restore_namespaces();  // It comes after the SSD's journals, and before any client.
  bool pending() const { return pending_.load(); }
  // It comes before the removal, and returns whether a block that is still to come had a pin.
  bool note_removal(const BlockKey& key, const Namespace& space);
  void note_removal_of_all(const Namespace& space);  // the same
  // These two end pending(), and return the number of blocks that the manifest had.
  uint64_t commit() { return settle(true); }
  uint64_t drop() { return settle(false); }
  bool free_holds();  // Returns whether any are left.
  uint64_t held_bytes() const;
  std::pair<uint64_t, uint64_t> grants_and_leases() const;  // for an audit

  // Describes the table, the holds, and the slots of these sessions. REQUIRES: nothing else runs.
  Descriptor write_manifest(ManifestHead head, std::span<const std::shared_ptr<Session>> sessions,
                            std::string* error);

 private:
  struct Hold {
    uint64_t length = 0;
    std::vector<uint64_t> locks;
    EntryRef lease = kNoEntry;  // if its block is in the table; else the slot is granted
  };
  uint64_t settle(bool commits);
  // Blocks of the manifest that one thread settles, the oldest first.
  using Lane = std::vector<std::pair<Manifest::Cursor, SlotId>>;
  // REQUIRES (these three): mutex_, held by the thread that is in settle().
  bool deal(std::span<Lane> lanes);  // Returns whether there were any blocks left.
  void settle_lane(const Lane& lane, bool commits);
  bool commit_one(ManifestBlock& block, SlotId slot, PartSizeId part_size, EntryRef* lease);

  Segment& segment_;
  Pool& pool_;
  Blocks& blocks_;
  Copier& copier_;
  std::atomic<bool> pending_{false};
  mutable std::mutex mutex_;  // It guards the rest, and comes before a stripe's.
  std::unique_ptr<Manifest> manifest_;
  std::optional<Manifest::Cursor> next_block_;
  std::vector<std::pair<Namespace*, ManifestNamespace>> namespaces_;
  std::vector<SlotId> slots_;  // of the manifest's blocks; kNoSlot where there is none
  size_t num_settled_ = 0;
  std::unordered_set<uint64_t> removed_, pinned_;  // fingerprints
  std::unordered_map<SlotId, Hold> holds_;
};

}  // namespace kvstore
