// The adaptive policy gives blocks an eviction hint: "retain" or "evict first". PlannedOrder
// applies these hints to the blocks in DRAM. The leading master computes the hints (policy/plan.h),
// and a standalone node computes its own.
//
// A block without an eviction hint is *overdue* if plain LRU would already have evicted it.
//
// A block with the "retain" hint is kept longer than under LRU. It becomes overdue for eviction
// only when the adaptive policy stops tracking it.
//
// When the node needs space, it starts with the blocks that are overdue for eviction. It then takes
// the blocks with the "evict first" hint. Reading a block cancels that hint.
//
// A client must be able to read a block that it has just stored. The "evict first" hint therefore
// takes effect only after a short grace period (policy/grace.h). Until then the block is
// *deferred*, and does not count as spare space.
//
// A block that a prefill engine stores for a decode engine is called *awaited*. It is protected
// from eviction for up to a minute. Its first read ends the protection.
//
// Only the adaptive policy uses this class. If the policy's eviction hints expire or are switched
// off, the node falls back to LRU (EvictionOrder).
//
// The class is thread-safe. Lock order: first a block table lock, then mutex_.
#pragma once

#include "eviction/quotas.h"
#include "policy/grace.h"
#include "transfer/batches.h"
#include "wire/wire_eviction.h"

namespace kvstore {

// This enum says why a block is exempt from the adaptive eviction policy.
enum class Exemption : uint8_t {
  kNone,
  kUnchained,  // The block is treated as a standalone object, not as part of a prompt.
  // The block is protected from eviction until a decode engine reads it, for at most a minute.
  kHandover,
};

class PlannedOrder {
 public:
  PlannedOrder(bool on, const Stripes& stripes, const BatchClock& clock, EvictionOrder& order,
               Quotas& quotas, uint64_t pool_bytes)
      : on_(on),
        stripes_(stripes),
        clock_(clock),
        order_(order),
        quotas_(quotas),
        prefix_bytes_max_(Grace::prefix_max(pool_bytes)),
        grace_(pool_bytes) {}
  bool on() const { return on_; }

  // ---- called by BlockTable
  // Preallocates a new block's eviction state, so that exempt() cannot fail. May throw bad_alloc.
  void make_room(const LockedStripe& stripe, uint32_t id);
  void exempt(const LockedStripe& stripe, uint32_t id, Exemption exemption);
  void erase(const LockedStripe& stripe, uint32_t id);
  void read(const LockedStripe& stripe, uint32_t id);
  // Protects the block from early eviction until shortly after the next put commits.
  void protect(const LockedStripe& stripe, uint32_t id);
  // When a client extends a prompt, the start of the prompt is briefly protected from eviction.
  // Returns whether this block is in the protected part.
  bool shares_grace(Stamp stamp, uint64_t length) const {
    return static_cast<uint16_t>(~stamp) * length < prefix_bytes_max_;
  }
  void protect_prefix(const LockedStripe& stripe, uint32_t id);

  // Briefly protects the blocks of a committed put from eviction. In `chain`, the first
  // `num_prefix` keys are the prompt's prefix, and the rest are the new blocks.
  // REQUIRES: the caller holds no lock of the block table.
  void end_put(KeySpan chain, size_t num_prefix, const Namespace& space, uint64_t bytes);
  // Protects a prefill engine's blocks from eviction until a decode engine reads them.
  // REQUIRES: the caller holds no lock of the block table.
  void hand_over(KeySpan keys, const Namespace& space);
  // Stores a new eviction plan's expiry time and its limits on block age. The caller applies the
  // per-block hints separately, with classify().
  // REQUIRES: the caller holds no lock of the block table.
  PlanTerms renew(const wire::EvictionPlan& plan, Nanos now);

  // ---- eviction hints
  // Marks a block as either "retain" or "evict first". When an old block is retained, its
  // last-access time is reset to `now`.
  void classify(const LockedStripe& stripe, uint32_t id, bool retain, Stamp now);
  void classify_arrival(const LockedStripe& stripe, uint32_t id, bool retain, Nanos now);
  EvictionClass eviction_class(const LockedStripe& stripe, uint32_t id) const;
  // Returns whether this node follows the adaptive policy's eviction hints. A standalone node
  // renews its own hints on the next request, so their expiry time is not checked there.
  bool is_followed(Nanos now) const { return is_active(clock_.timed() ? BatchClock::at(now) : 0); }
  int64_t gain_ppm() const { return gain_ppm_.load(std::memory_order_relaxed); }

  // ---- victim selection
  bool is_active(uint64_t batch) const { return batch < until_.load(std::memory_order_relaxed); }
  // Returns true if the adaptive policy is active and disagrees with LRU on what to evict next.
  bool decides() const;
  // Finds the oldest block that is overdue for eviction, and returns its last-access time. Returns
  // kNoStamp if there is none.
  Stamp oldest_overdue() const { return overdue().victim.stamp; }
  Stamp horizon() const { return overdue_before_[kUnclassified].load(std::memory_order_relaxed); }
  uint64_t evict_first_bytes() const { return evict_first_bytes_.load(std::memory_order_relaxed); }
  // Returns true if LRU eviction should skip this block. Either the adaptive policy wants to keep
  // the block, or a decode engine has yet to read it.
  bool spares(const LockedStripe& stripe, uint32_t id) const;
  // Returns the oldest block that is past its maximum age. Leased and pinned blocks are skipped.
  std::optional<LockedEntry> first_overdue();
  // Returns the next block in the tenant's "evict first" queue, skipping leased and pinned blocks.
  // If `tenant` is null, all queues are searched.
  std::optional<LockedEntry> next_to_evict_first(const Tenant* tenant);
  std::string audit() const;

 private:
  static constexpr unsigned kUnclassified = EvictionOrder::kUnclassified,
                            kClassified = EvictionOrder::kClassified,
                            kAwaited = EvictionOrder::kAwaited;
  static constexpr unsigned kPutBits = 26;
  static constexpr uint64_t kPutMask = (1U << kPutBits) - 1;
  struct Mark {
    Exemption exemption : 2 = Exemption::kNone;
    bool evict_first : 1 = false;
    bool deferred : 1 = false;
    // `in_grace` is true while grace_ holds this block id. It stays true when the id is reused for
    // another block.
    bool in_grace : 1 = false;
    // Each put request briefly protects its blocks from eviction. This field holds the low bits of
    // that request's sequence number.
    uint32_t put : kPutBits = 0;
    uint32_t place = 0;  // `place` is the block's position in the "evict first" queue.
  };
  struct Overdue {
    SizeClass size_class = 0;
    EvictionOrder::Victim victim;
  };
  Overdue overdue() const;
  void dequeue(const LockedStripe& stripe, uint32_t id);
  void unclassify(const LockedStripe& stripe, uint32_t id);
  void set_evict_first(const LockedStripe& stripe, uint32_t id, bool evict_first);
  void advance_grace(uint64_t put_bytes, uint64_t batch);
  void reclassify(const LockedStripe& stripe, uint32_t id);

  const bool on_;
  const Stripes& stripes_;
  const BatchClock& clock_;
  EvictionOrder& order_;
  Quotas& quotas_;
  const uint64_t prefix_bytes_max_;
  // marks_[stripe][id] is the eviction state of one block.
  PerStripe<std::vector<Mark>> marks_;
  std::atomic<uint64_t> until_{0};  // The eviction hints expire at this BatchClock time.
  // This array holds a cutoff time for ordinary blocks, and one for blocks marked "retain". A block
  // that is older than its cutoff is overdue for eviction.
  std::array<std::atomic<Stamp>, 2> overdue_before_{};
  std::atomic<uint64_t> evict_first_bytes_{0};
  std::atomic<int64_t> gain_ppm_{0};
  std::mutex mutex_;  // Guards evict_first_, last_place_ and grace_.
  // Blocks marked "evict first" wait in these FIFO queues. Each tenant with a quota has its own
  // queue. The other tenants share one, whose key is nullptr.
  std::map<const Tenant*, std::set<std::pair<uint32_t, EntryRef>>> evict_first_;
  uint32_t last_place_ = 0;
  Grace grace_;
  std::atomic<uint64_t> next_put_{grace_.next()};
  // This mutex lets only one end_put() run at a time. Take it before any block table lock.
  std::mutex ending_put_;
};

}  // namespace kvstore
