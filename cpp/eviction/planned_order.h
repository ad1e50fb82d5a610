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
// Victims come from the eviction plan while that plan is active and up to date, and from
// EvictionOrder otherwise. This class does nothing unless the policy is adaptive.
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
  // Protects the block from eviction until shortly after the next put commits.
  void protect(const LockedStripe& stripe, uint32_t id);
  // Returns whether the block is within the first prefix_bytes_max_ bytes of its prompt. A put
  // protects only that much of an already cached prefix from eviction.
  bool shares_grace(Stamp stamp, uint64_t length) const {
    return static_cast<uint16_t>(~stamp) * length < prefix_bytes_max_;
  }
  void protect_prefix(const LockedStripe& stripe, uint32_t id);

  // Briefly protects a committed put's blocks from eviction. `num_prefix` is the number of leading
  // keys that were sent only as the prompt's prefix.
  // REQUIRES: no stripe is locked during end_put(), hand_over() or renew().
  void end_put(KeySpan chain, size_t num_prefix, const Namespace& space, uint64_t bytes);
  // Protects a prefill engine's blocks from eviction until a decode engine reads them.
  void hand_over(KeySpan keys, const Namespace& space);
  // Stores a new eviction plan's expiry time and its limits on block age. The caller applies the
  // per-block hints separately, with classify().
  PlanTerms renew(const wire::EvictionPlan& plan, Nanos now);

  // ---- eviction hints
  // Marks a block as retained or evict-first. Retaining an old block also sets its last-access time
  // to `now`.
  void classify(const LockedStripe& stripe, uint32_t id, bool retain, Stamp now);
  EvictionClass eviction_class(const LockedStripe& stripe, uint32_t id) const;
  // Returns whether the node follows the eviction plan. A standalone node skips the expiry check,
  // because it computes its own plan and renews it on the next request.
  bool is_followed(Nanos now) const { return is_active(clock_.timed() ? BatchClock::at(now) : 0); }
  int64_t gain_ppm() const { return gain_ppm_.load(std::memory_order_relaxed); }

  // ---- victim selection
  bool is_active(uint64_t batch) const { return batch < until_.load(std::memory_order_relaxed); }
  // Returns whether the eviction plan is active and would choose a different victim than LRU.
  bool decides() const;
  // Returns the last-access time of the oldest block that is past its age limit, or kNoStamp.
  Stamp oldest_overdue() const { return overdue().victim.stamp; }
  Stamp horizon() const { return overdue_before_[kUnclassified].load(std::memory_order_relaxed); }
  uint64_t evict_first_bytes() const { return evict_first_bytes_.load(std::memory_order_relaxed); }
  // Returns whether the block is exempt from LRU eviction. It is exempt while the eviction plan
  // retains it, or while it waits for a decode engine.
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
    // True if this entry's id is queued in grace_. The flag stays set if the entry is reused for
    // another block.
    bool in_grace : 1 = false;
    // Identifies the put that protects this block from eviction. Only the low bits of the put's
    // sequence number are stored.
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
  // Blocks last accessed before these cutoff times are evicted first. Element 0 applies to blocks
  // without an eviction hint, and element 1 to blocks with one.
  std::array<std::atomic<Stamp>, 2> overdue_before_{};
  std::atomic<uint64_t> evict_first_bytes_{0};
  std::atomic<int64_t> gain_ppm_{0};
  std::mutex mutex_;  // Guards evict_first_, last_place_ and grace_.
  // Queues each tenant's evict-first blocks in the order in which they were marked. All tenants
  // without a quota share the queue under nullptr.
  std::map<const Tenant*, std::set<std::pair<uint32_t, EntryRef>>> evict_first_;
  uint32_t last_place_ = 0;
  Grace grace_;
  std::atomic<uint64_t> next_put_{grace_.next()};
  std::mutex ending_put_;  // Serialises end_put(), and must be taken before any stripe's lock.
};

}  // namespace kvstore
