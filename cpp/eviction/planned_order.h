// PlannedOrder applies the adaptive policy's eviction hints to the blocks in DRAM. The hints come
// from a plan (policy/plan.h) that runs on the leading master, or on the node itself if it has no
// master. Each block is in one of these states:
//
//   unclassified  The block has no hint. It becomes *overdue*, and so the preferred victim, when
//                 LRU would have evicted it.
//   retain        The block stays regardless of age. It is overdue only if the plan has forgotten
//                 it.
//   evict first   The block is evicted when space is needed and no block is overdue. A read makes
//                 it unclassified again.
//   deferred      The block becomes evict-first when its grace period ends (policy/grace.h). Until
//                 then it does not count as spare space.
//   awaited       The block is reserved for a decode engine (a *handover*). It cannot be overdue
//                 for a minute, and its first read makes it unclassified.
//
// EvictionOrder has separate lists for unclassified, awaited and other blocks. It chooses the
// victim unless a recent plan is active and supplies one. Under other policies this class does
// nothing.
// Threads: any. mutex_ may be taken while a stripe is locked.
#pragma once

#include "eviction/quotas.h"
#include "policy/grace.h"
#include "transfer/batches.h"
#include "wire/wire_eviction.h"

namespace kvstore {

// An Exemption is a reason why eviction hints do not apply to a block.
enum class Exemption : uint8_t {
  kNone,
  kUnchained,  // The block is treated as a standalone object, not as part of a prompt.
  kHandover,   // The block is reserved for a decode engine's first read, for up to a minute.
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
  // Allocates the state for a new entry. This may throw bad_alloc, so that exempt() never does.
  void make_room(const LockedStripe& stripe, uint32_t id);
  void exempt(const LockedStripe& stripe, uint32_t id, Exemption exemption);
  void erase(const LockedStripe& stripe, uint32_t id);
  void read(const LockedStripe& stripe, uint32_t id);
  // Protects the block from eviction for the grace period of the next put to commit.
  void protect(const LockedStripe& stripe, uint32_t id);
  // Returns whether a prefix block, in either tier, is close enough to the start of its prompt to
  // be protected along with a put's new blocks. A client's explicit touch has no such limit,
  // because it may replace a put of blocks that are already stored.
  bool shares_grace(Stamp stamp, uint64_t length) const {
    return static_cast<uint16_t>(~stamp) * length < prefix_bytes_max_;
  }
  void protect_prefix(const LockedStripe& stripe, uint32_t id);

  // Starts the grace period of a committed put. The first `num_prefix` keys are its prefix.
  // REQUIRES: no stripe is locked. The same holds for hand_over() and renew().
  void end_put(KeySpan chain, size_t num_prefix, const Namespace& space, uint64_t bytes);
  // Reserves blocks that a prefill engine has used, until a decode engine reads them.
  void hand_over(KeySpan keys, const Namespace& space);
  // Adopts the plan's age limits and extends its lifetime. The caller applies the per-block hints
  // with classify().
  PlanTerms renew(const wire::EvictionPlan& plan, Nanos now);

  // ---- eviction hints
  // Applies an eviction hint. A retained block that was not accessed recently gets `now` as its
  // last-access time.
  void classify(const LockedStripe& stripe, uint32_t id, bool retain, Stamp now);
  EvictionClass eviction_class(const LockedStripe& stripe, uint32_t id) const;
  // Returns whether the node evicts by the plan. A standalone node's plan does not expire while the
  // node is idle, since the next call renews it.
  bool is_followed(Nanos now) const { return is_active(clock_.timed() ? BatchClock::at(now) : 0); }
  int64_t gain_ppm() const { return gain_ppm_.load(std::memory_order_relaxed); }

  // ---- victim selection
  bool is_active(uint64_t batch) const { return batch < until_.load(std::memory_order_relaxed); }
  // Returns whether the plan overrides LRU for the next victim. It does not while the least
  // recently used block is due for eviction anyway.
  bool decides() const;
  // Returns the last-access time of the oldest block that is past its age limit, or kNoStamp.
  Stamp oldest_overdue() const { return overdue().victim.stamp; }
  Stamp horizon() const { return overdue_before_[kUnclassified].load(std::memory_order_relaxed); }
  uint64_t evict_first_bytes() const { return evict_first_bytes_.load(std::memory_order_relaxed); }
  // Returns whether the block is retained or reserved for decode, and so is kept past its LRU age.
  bool spares(const LockedStripe& stripe, uint32_t id) const;
  // Both functions return a victim of any size that is neither leased nor pinned. A null `tenant`
  // means any tenant.
  std::optional<LockedEntry> first_overdue();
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
    // True if grace_ references this entry, possibly for a block that had the entry earlier.
    bool in_grace : 1 = false;
    // Holds the low bits of the number of the put whose grace period protects the block.
    uint32_t put : kPutBits = 0;
    uint32_t place = 0;  // Gives the block's position in the evict-first queue.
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
  PerStripe<std::vector<Mark>> marks_;  // The index is the entry id.
  std::atomic<uint64_t> until_{0};      // The current plan expires at this BatchClock time.
  // Blocks last accessed before their list's cutoff time are the preferred victims.
  std::array<std::atomic<Stamp>, 2> overdue_before_{};
  std::atomic<uint64_t> evict_first_bytes_{0};
  std::atomic<int64_t> gain_ppm_{0};
  std::mutex mutex_;  // Guards evict_first_, last_place_ and grace_.
  // Each tenant's evict-first blocks are queued in the order of their hints. Tenants without a
  // quota share the null key.
  std::map<const Tenant*, std::set<std::pair<uint32_t, EntryRef>>> evict_first_;
  uint32_t last_place_ = 0;
  Grace grace_;
  std::atomic<uint64_t> next_put_{grace_.next()};
  std::mutex ending_put_;  // Serialises end_put(), and must be taken before any stripe's lock.
};

}  // namespace kvstore
