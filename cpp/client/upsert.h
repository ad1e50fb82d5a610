// A client's decisions in an upsert of Mooncake's API, on a store whose blocks are immutable. It is
// a step machine: the caller does what step() names for items(), and reports the result.
//
//   look → check → remove at every member → put → compare the nodes' values; again after a dispute
//
// The removal's tombstones stop the copies that are under way. Of two writers whose puts went to
// different nodes, the later one sees both values and begins again, so readers end up with one.
// Exactly the nodes that the removal has reached must answer, since one that has gone in between
// may come back with the other writer's value.
// The removal costs a round trip to every node, so the first round leaves it out for new keys in a
// quiet cluster. Every node must then answer the comparison.
// Threads: one. No clock or socket in here: `now` is an argument.
#pragma once

#include <algorithm>
#include <functional>
#include <numeric>
#include <optional>
#include <vector>

#include "values/types.h"

namespace kvstore {

class Upsert {
 public:
  enum class Step : uint8_t {
    kLook,
    kCheck,  // It is a removal of no keys, which fails where a real one would.
    kRemove,
    kRaiseCounter,  // (values/upsert_counter.h)
    kPut,
    kCompare,
    kPause,
    kDone,
    kTimedOut,  // Other writers kept coming between; items() have no value now.
  };
  Upsert(size_t items, Nanos timeout, uint64_t seed, Nanos now)
      : items_(items), pinned_(items), deadline_(later(now, timeout)), random_(seed) {
    std::iota(items_.begin(), items_.end(), 0);
  }
  Step step() const { return step_; }
  const std::vector<size_t>& items() const { return items_; }
  bool has_removed() const { return has_removed_; }
  bool was_pinned(size_t item) const { return pinned_[item]; }  // Its new value keeps that pin.

  struct View {
    bool any_held = true, quiet = false;  // The second is as in wire::Located.
    bool needs_counter = false;           // The members are not durable.
    bool counter_raised = false;          // on this list of nodes
  };
  void on_look(const View& view) {
    view_ = view;
    const bool first = std::exchange(is_first_, false);
    if (!first || !view.quiet || view.any_held) {
      step_ = has_removed_ ? Step::kRemove : Step::kCheck;
    } else {
      step_ = view.needs_counter && !view.counter_raised ? Step::kRaiseCounter : Step::kPut;
    }
  }
  void on_checked() { step_ = Step::kRemove; }
  // These take a flag for each of items(). A dispute is ended by a removal also before giving up.
  void on_removed(const std::vector<bool>& was_pinned, Nanos now) {
    for (size_t i = 0; i < was_pinned.size(); ++i)
      pinned_[items_[i]] = pinned_[items_[i]] || was_pinned[i];
    const bool again = std::exchange(has_removed_, true);
    step_ = view_.needs_counter ? Step::kRaiseCounter : Step::kPut;
    if (again && now >= deadline_) step_ = Step::kTimedOut;
  }
  // If the list of nodes has changed since the look, the removal may have missed a node.
  void on_counter(bool same_list) { step_ = same_list ? Step::kPut : next_round(); }
  void on_put(std::vector<bool> existed) {
    existed_ = std::move(existed);
    step_ = Step::kCompare;
  }
  void on_compared(const std::vector<bool>& disputed) {
    std::vector<size_t> left;
    for (size_t i = 0; i < items_.size(); ++i) {
      if (existed_[i] || disputed[i]) left.push_back(items_[i]);
    }
    items_ = std::move(left);
    step_ = items_.empty() ? Step::kDone : next_round();
  }
  Nanos take_pause() {  // The next step follows after so long.
    step_ = Step::kLook;
    const Nanos most = std::exchange(pause_, std::min(2 * pause_, kPauseMax));
    return static_cast<Nanos>(mix(++random_) % static_cast<uint64_t>(most));
  }

 private:
  static constexpr Nanos kPauseMax = 100 * kMillisecond;
  Step next_round() const { return has_removed_ ? Step::kPause : Step::kLook; }

  Step step_ = Step::kLook;
  std::vector<size_t> items_;
  std::vector<bool> pinned_, existed_;
  const Nanos deadline_;
  uint64_t random_;
  Nanos pause_ = 2 * kMillisecond;
  View view_;
  bool is_first_ = true, has_removed_ = false;
};

// Raises an upsert counter by `raise_at_all`, which returns the highest value that a node has then.
// All nodes first get the highest one, since another client may be halfway through.
inline void raise_upsert_counter(const std::function<uint32_t(uint32_t to)>& raise_at_all) {
  const uint32_t from = std::max(1U, raise_at_all(1));
  for (uint32_t to = from; to <= from + 3; ++to) raise_at_all(to);
}

}  // namespace kvstore
