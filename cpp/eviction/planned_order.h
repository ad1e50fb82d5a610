// What the adaptive policy says of the blocks in DRAM. The verdicts come from a plan (policy/plan.h),
// which the leading master runs, or a node without one. A block is one of these:
//
//   loose     No verdict holds for it. It goes when LRU would have evicted it: it is then *overdue*.
//   wanted    It stays however old it is. It is overdue if the plan has forgotten it.
//   unwanted  It goes when room is needed and nothing is overdue. A read makes it loose again.
//   deferred  It is unwanted once its grace has ended (policy/grace.h), and no spare room till then.
//   awaited   A handover. It is loose after its first read, and not overdue for a minute.
//
// The eviction order has lists for the loose, the awaited and the other blocks. It names the victim
// unless a recent plan is in force and has one. With another policy every call returns at once.
// Threads: any. Its mutex is taken inside a stripe's.
#pragma once

#include "eviction/quotas.h"
#include "policy/grace.h"
#include "transfer/batches.h"
#include "wire/wire_eviction.h"

namespace kvstore {

// Why verdicts do not hold for a block.
enum class Exemption : uint8_t {
  kNone,
  kUnchained,  // No chain decides about its use.
  kHandover,   // It waits for its first read, for a minute at most.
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
        head_bytes_max_(Grace::head_max(pool_bytes)),
        grace_(pool_bytes) {}
  bool on() const { return on_; }

  // ---- what the table calls
  void make_room(const LockedStripe& stripe, uint32_t id);  // It may throw; exempt() does not.
  void exempt(const LockedStripe& stripe, uint32_t id, Exemption exemption);
  void erase(const LockedStripe& stripe, uint32_t id);
  void read(const LockedStripe& stripe, uint32_t id);
  void protect(const LockedStripe& stripe, uint32_t id);  // It shares the grace of the next put.
  // A put names its head, whose blocks up to some depth share its grace, in either tier. A client's
  // touch has no such bound, since it may stand for a put of held blocks.
  bool shares_grace(Stamp stamp, uint64_t length) const {
    return static_cast<uint16_t>(~stamp) * length < head_bytes_max_;
  }
  void protect_head(const LockedStripe& stripe, uint32_t id);

  // REQUIRES (all): no stripe is locked.
  void end_put(KeySpan chain, size_t num_head, const Namespace& space, uint64_t bytes);
  void hand_over(KeySpan keys, const Namespace& space);  // A prefill engine has used them.
  PlanTerms renew(const wire::EvictionPlan& plan,
                  Nanos now);  // It leaves the verdicts to classify().

  // ---- verdicts
  // A wanted block that was last used long before counts as used `now`.
  void classify(const LockedStripe& stripe, uint32_t id, bool retain, Stamp now);
  EvictionClass eviction_class(const LockedStripe& stripe, uint32_t id) const;
  // A node's own plan is renewed by the next call, so it does not lapse in between.
  bool is_followed(Nanos now) const { return is_active(clock_.timed() ? BatchClock::at(now) : 0); }
  int64_t gain_ppm() const { return gain_ppm_.load(std::memory_order_relaxed); }

  // ---- who goes
  bool is_active(uint64_t batch) const { return batch < until_.load(std::memory_order_relaxed); }
  // Whether the plan changes who goes next. It does not while the oldest block is overdue.
  bool decides() const;
  Stamp oldest_overdue() const { return overdue().victim.stamp; }  // or kNoStamp
  Stamp horizon() const { return overdue_before_[kUnclassified].load(std::memory_order_relaxed); }
  uint64_t evict_first_bytes() const { return evict_first_bytes_.load(std::memory_order_relaxed); }
  bool spares(const LockedStripe& stripe, uint32_t id) const;  // however old it is
  // These two return an idle block of any size. The second one takes a tenant, or null for any.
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
    bool in_grace : 1 = false;    // Its entry is held by grace_, perhaps from an earlier block.
    uint32_t put : kPutBits = 0;  // the low bits of the put whose grace it has
    uint32_t place = 0;           // among the unwanted blocks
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
  const uint64_t head_bytes_max_;
  PerStripe<std::vector<Mark>> marks_;                  // by id
  std::atomic<uint64_t> until_{0};                      // the batch at which the last plan ends
  std::array<std::atomic<Stamp>, 2> overdue_before_{};  // by list
  std::atomic<uint64_t> evict_first_bytes_{0};
  std::atomic<int64_t> gain_ppm_{0};
  std::mutex mutex_;  // It guards the next three.
  // The unwanted blocks in the order of their verdicts, by tenant; null has those without a quota.
  std::map<const Tenant*, std::set<std::pair<uint32_t, EntryRef>>> evict_first_;
  uint32_t last_place_ = 0;
  Grace grace_;
  std::atomic<uint64_t> next_put_{grace_.next()};
  std::mutex ending_put_;  // It is taken outside a stripe's.
};

}  // namespace kvstore
