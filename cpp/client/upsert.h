// This file implements the upsert of Mooncake's API on a store whose blocks are immutable.
//
//   1. Look up the keys, and check that the removal and the put can succeed.
//   2. Remove the keys on every node. The tombstones keep node-to-node copies from restoring them.
//   3. Put the new values.
//   4. Compare the values on all nodes, and start again for keys that conflict.
//
// Concurrent upserts of one key may write to different nodes. The later writer sees both values
// when it compares the nodes, and retries. It also retries if the set of nodes has changed, because
// a node that left could return with the other value.
//
// Removing old values costs a round trip to every node, so the first attempt skips it for new keys.
// All nodes must then confirm that they hold no conflicting value. The shortcut is off while
// replicas are being repaired.
#pragma once

#include <algorithm>
#include <functional>
#include <numeric>
#include <vector>

#include "values/types.h"

namespace kvstore {

struct UpsertView {
  bool any_held = true;
  // If set, no blocks are being copied between nodes to repair replicas or drain a node.
  bool quiet = false;
  // If set, the upsert must raise a counter on all nodes (values/upsert_counter.h), so that an
  // offline node can later tell that it missed an upsert. This is needed when masters do not
  // persist the node list.
  bool needs_counter = false;
  // If set, this client has already raised the upsert counter on the current set of nodes.
  bool counter_raised = false;
};

// UpsertIo does the I/O of an upsert, and the simulation replaces it with a fake. Each call applies
// to the keys last passed to look(), and each vector has one flag per key. An exception ends the
// upsert.
class UpsertIo {
 public:
  virtual ~UpsertIo() = default;
  virtual UpsertView look(const std::vector<size_t>& items) = 0;
  // Throws if the removal or the put would fail, so that the old values are not removed in vain.
  virtual void check() = 0;
  // Removes the keys on every node, and returns which of them had a persistent pin.
  virtual std::vector<bool> remove() = 0;
  // Raises the upsert counter on all nodes. Returns false if the node list has changed since
  // look().
  virtual bool raise_counter() = 0;
  // Stores the new values, and pins those marked in `pinned`. Returns which keys another writer had
  // stored first.
  virtual std::vector<bool> put(const std::vector<bool>& pinned) = 0;
  // Returns for each key whether two nodes may hold different bytes.
  virtual std::vector<bool> compare() = 0;
  virtual void pause(Nanos duration) = 0;
  virtual Nanos now() = 0;
};

// Runs an upsert, and returns the indices of the keys that still conflicted with other writers at
// the timeout. Those keys are removed, so that no conflicting values remain.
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

// Raises the upsert counter on all nodes (values/upsert_counter.h). The callback raises every
// node's counter to at least `to`, and returns the highest value found.
inline void raise_upsert_counter(const std::function<uint32_t(uint32_t to)>& raise_at_all) {
  // Start from the highest counter, since the nodes may disagree while another client is raising
  // it.
  const uint32_t from = std::max(1U, raise_at_all(1));
  for (uint32_t to = from; to <= from + 3; ++to) raise_at_all(to);
}

}  // namespace kvstore
