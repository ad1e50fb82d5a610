// The Blocks class owns the components that manage a node's blocks. Each component may use only
// those declared before it.
//
// See table.h for a block's life cycle, and stripes/stripe.h for the locking rules.
// Threads: any. The components start no threads and never wait for space or I/O; Node does that.
#pragma once

#include "node/eviction_hints.h"
#include "node/options.h"
#include "node/pin_room.h"
#include "node/registered_prefixes.h"
#include "node/replicas.h"
#include "node/scrubber.h"
#include "node/timed_pins.h"
#include "transfer/transport.h"

namespace kvstore {

class Blocks {
  Segment& segment_;
  Pool& pool_;

 public:
  // `seed` randomises the hashing of keys. `tier` is null on a node without an SSD tier.
  Blocks(Segment& segment, Pool& pool, Tier* tier, const NodeOptions& options, uint64_t seed,
         Nanos now);

  // Reserves a slot for one block, evicting if necessary. On kOk, the slot is returned in `*taken`.
  // If the block is already stored, updates its access time and returns kExists. May also return
  // kStale or kOutOfSpace.
  Status reserve(const BlockKey& key, const Namespace& space, uint32_t version, uint64_t length,
                 Stamp stamp, const EvictionLimits& limits, Pool::Taken* taken);
  // This is a fast path for reserve(): it reserves many slots under one pool lock, and never
  // evicts. It stops at the first block that is already stored.
  void reserve_free(KeySpan keys, std::span<const uint64_t> lengths, const Namespace& space,
                    GrantBatch* grants);
  // Records that a put found no space for this block, so that a later miss can be explained.
  void note_refusal(const BlockKey& key, const Namespace& space);
  std::vector<Listed> list(const Namespace& space) const;
  // Returns the block changes that this master has not been told about. A new master first gets a
  // list of all blocks. That list may take several calls, and `*has_more` is true until it is
  // complete.
  std::vector<StripeChanges> take_changes(size_t master, bool* has_more);
  NodeLoad load(Nanos now) const;
  // Returns the free space in DRAM and on SSD. An SSD with a limited write rate is not counted.
  uint64_t free_bytes() const;
  // Returns how many more bytes the node can store before it must evict valuable blocks. The
  // adaptive eviction policy decides which blocks are valuable.
  uint64_t spare_bytes(Nanos now) const;
  uint64_t mean_block_bytes() const;  // Returns the mean size of the blocks in DRAM.
  // Checks the bookkeeping of an idle node, and returns the first error or "". `grants` and
  // `leases` are the expected numbers of reserved slots and read leases.
  std::string audit(uint64_t grants, uint64_t leases) const;

  BatchClock clock;
  NamespaceRegistry namespaces;
  Stripes stripes;
  EvictionRecords eviction_records;
  ChangeLog change_log;
  PerStripe<Tombstones> tombstones;
  UseLog uses{clock};
  TierIndex tier_index;
  EvictionOrder order;
  Quotas quotas;
  PlannedOrder planned;
  Victims victims{segment_.num_frames(), stripes, clock, order, quotas, planned};
  EvictionHints hints{stripes, namespaces, clock, planned, tier_index};
  BlockTable table;
  TimedPins timed_pins{table};
  // True while a kept pool's blocks are still hidden (warm_restart.h).
  std::atomic<bool> awaits_kept_pool{false};
  // While this is set, new puts get no slots, because pins from before a restart wait for room.
  std::atomic<bool> pins_lack_room{false};
  PinRoom pin_room{pool_};
  RegisteredPrefixes chains;
  Evictor evictor;
  Replicas replicas;
  Scrubber scrubber;
};

}  // namespace kvstore
