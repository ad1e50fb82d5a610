// This file has the steps of an upsert of Mooncake's API, on a store whose blocks are immutable.
//
//   look → check → remove at every member → put → compare the nodes' values; again after a dispute
//
// The removal's tombstones stop the copies that are under way. Of two writers whose puts went to
// different nodes, the later one sees both values and begins again, so readers end up with one.
// Exactly the nodes that the removal has reached must answer, since one that has gone in between
// may come back with the other writer's value.
// The removal costs a round trip to every node, so the first round leaves it out for new keys in a
// quiet cluster. Every node must then answer the comparison.
// The I/O and the clock come from an UpsertIo, so that the simulation runs the same steps.
#pragma once

#include <algorithm>
#include <functional>
#include <numeric>
#include <vector>

#include "values/types.h"

namespace kvstore {

struct UpsertView {
  bool any_held = true;
  bool quiet = false;           // No repair or drain is copying blocks (wire::Located).
  bool needs_counter = false;   // The masters do not store the membership.
  bool counter_raised = false;  // This client has raised the upsert counter on this list of nodes.
};

// Each call applies to the items that look() was last given, and each vector has one flag for each of
// them. A call that throws ends the upsert.
class UpsertIo {
 public:
  virtual ~UpsertIo() = default;
  virtual UpsertView look(const std::vector<size_t>& items) = 0;
  // Throws if the removal or the put would fail, while the old values are still there.
  virtual void check() = 0;
  // Removes the items at every member, and returns which of them had a persistent pin.
  virtual std::vector<bool> remove() = 0;
  // Returns false if the list of nodes has changed since look(), so that a node may have been missed.
  virtual bool raise_counter() = 0;
  // Stores and pins the new values, and returns which keys another writer had filled meanwhile.
  virtual std::vector<bool> put(const std::vector<bool>& pinned) = 0;
  // Returns under which keys two nodes may hold different bytes.
  virtual std::vector<bool> compare() = 0;
  virtual void pause(Nanos duration) = 0;
  virtual Nanos now() = 0;
};

// Returns the items for which other writers kept coming between until the timeout. Those have no
// value now, since a conflict is ended by a removal even then.
inline std::vector<size_t> run_upsert(UpsertIo& io, size_t num_items, Nanos timeout,
                                      uint64_t seed) {
  constexpr Nanos kPauseMax = 100 * kMillisecond;
  const Nanos deadline = later(io.now(), timeout);
  std::vector<size_t> items(num_items);
  std::iota(items.begin(), items.end(), 0);
  std::vector<bool> pinned(num_items);
  const auto put_and_keep_conflicts = [&] {
    const std::vector<bool> existed = io.put(pinned), differs = io.compare();
    size_t kept = 0;
    for (size_t i = 0; i < items.size(); ++i) {
      if (!existed[i] && !differs[i]) continue;
      items[kept] = items[i];
      pinned[kept++] = pinned[i];
    }
    items.resize(kept);
    pinned.resize(kept);
  };

  UpsertView view = io.look(items);
  if (view.quiet && !view.any_held) {
    if (!view.needs_counter || view.counter_raised || io.raise_counter()) put_and_keep_conflicts();
    if (items.empty()) return items;
    view = io.look(items);
  }
  io.check();
  Nanos pause = 2 * kMillisecond;
  for (bool is_retry = false;; is_retry = true) {
    const std::vector<bool> had_pin = io.remove();
    for (size_t i = 0; i < had_pin.size(); ++i) pinned[i] = pinned[i] || had_pin[i];
    if (is_retry && io.now() >= deadline) return items;
    if (!view.needs_counter || io.raise_counter()) put_and_keep_conflicts();
    if (items.empty()) return items;
    io.pause(static_cast<Nanos>(mix(++seed) % static_cast<uint64_t>(pause)));
    pause = std::min(2 * pause, kPauseMax);
    view = io.look(items);
  }
}

// Raises an upsert counter by `raise_at_all`, which returns the highest value that a node has then.
// All nodes first get the highest one, since another client may be halfway through.
inline void raise_upsert_counter(const std::function<uint32_t(uint32_t to)>& raise_at_all) {
  const uint32_t from = std::max(1U, raise_at_all(1));
  for (uint32_t to = from; to <= from + 3; ++to) raise_at_all(to);
}

}  // namespace kvstore
