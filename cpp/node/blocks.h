// The parts that keep a node's blocks, wired together, and the few calls that need several of them.
// A part holds only those above it in the list. table.h has the life of a block, and stripe.h the
// locking rules. Threads: any. No part has a thread, reads a clock or waits; node.h does that.
#pragma once

#include "node/eviction_hints.h"
#include "node/options.h"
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
  // `seed` is that of the keys' hash. The tier may be null.
  Blocks(Segment& segment, Pool& pool, Tier* tier, const NodeOptions& options, uint64_t seed,
         Nanos now);

  // Returns kOk with a granted slot, kExists after touching the block, kStale or kOutOfSpace.
  Status reserve(const BlockKey& key, const Namespace& space, uint32_t version, uint64_t length,
                 Stamp stamp, const EvictionLimits& limits, Pool::Taken* taken);
  // Grants free slots to a put's leading new blocks, under one lock. It evicts nothing, and leaves
  // all other blocks to reserve().
  void reserve_free(KeySpan keys, std::span<const uint64_t> lengths, const Namespace& space,
                    GrantBatch* grants);
  void note_refusal(const BlockKey& key, const Namespace& space);  // A put has found no room.
  std::vector<Listed> list(const Namespace& space) const;
  // The first call is a resync. A large one takes several calls, and all but the last have more.
  std::vector<StripeChanges> take_changes(size_t master, bool* has_more);
  NodeLoad load(Nanos now) const;
  uint64_t free_bytes() const;  // These two are as in NodeLoad.
  uint64_t spare_bytes(Nanos now) const;
  uint64_t mean_block_bytes() const;  // in DRAM
  // Describes the first contradiction between the parts, given how many grants and leases the
  // sessions hold. It is exact only while nothing runs.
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
  EvictionHints hints{stripes, namespaces, planned, tier_index};
  BlockTable table;
  TimedPins timed_pins{table, segment_.bytes()};
  RegisteredPrefixes chains;
  Evictor evictor;
  Replicas replicas;
  Scrubber scrubber;
};

}  // namespace kvstore
