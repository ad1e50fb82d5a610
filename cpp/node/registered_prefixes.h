// RegisteredPrefixes remembers the long prefixes that puts are extending, so that a put need not
// resend or touch every block of its prefix.
//
//   1. The first put calls begin(), add() for each key, and keep(), which stores the prefix under
//      the chain_id() of its last key.
//   2. A later put passes that id to resume(), adds its new keys, and calls keep() again.
//   3. If the node no longer knows the id, the client registers the prefix again.
//
// New blocks inherit the prefix's last-access time, so a prefix is never older than its suffix. A
// put touches the whole prefix only once that time is stale. In a cluster, each node knows only its
// own part of a prefix.
// Threads: any. One call owns a prefix from resume() to keep(). The class reads no clock.
// REQUIRES: callers hold no stripe lock.
#pragma once

#include <list>

#include "node/table.h"

namespace kvstore {

struct RegisteredPrefix {
  std::vector<BlockKey> keys;
  std::vector<uint16_t> depths;
  uint64_t batch = 0;  // The whole prefix was last touched at this BatchClock time.
  Nanos stamped_at = 0;
  // Holds the value of the node's traffic counter when the prefix was last touched.
  uint64_t used_bytes = 0;
  // Counts the blocks that the node held when they were last touched or added.
  size_t num_held = 0;
  bool hands_over = false;
  bool has_lost = false;  // True if some keys are missing here, or some blocks have left this node.
};

class RegisteredPrefixes {
 public:
  RegisteredPrefixes(const Stripes& stripes, BatchClock& clock, BlockTable& table,
                     PlannedOrder& planned, uint64_t pool_bytes)
      : stripes_(stripes),
        clock_(clock),
        table_(table),
        planned_(planned),
        pool_bytes_(pool_bytes) {}

  RegisteredPrefix begin(bool hands_over, Nanos now);
  // Takes a prefix out of the registry until keep(), and touches its blocks if their access time is
  // stale. Returns nullopt if the id is unknown.
  std::optional<RegisteredPrefix> resume(const Namespace& space, uint64_t id, bool hands_over,
                                         Nanos now);
  // Appends a block and touches it with the prefix's access time. Returns whether the node holds
  // it.
  bool add(RegisteredPrefix& chain, const BlockName& name, size_t depth, bool used);
  // Appends a key to the prefix without touching its block.
  static void append(RegisteredPrefix& chain, const BlockKey& key, size_t depth, bool held);
  void keep(const Namespace& space, RegisteredPrefix chain, Nanos now);

  // Counts accesses to other blocks, which push the registered prefixes closer to eviction and so
  // make their next refresh due sooner.
  void note_touches(const Namespace& space, size_t blocks);
  void note_use(uint64_t bytes) { used_bytes_.fetch_add(bytes, std::memory_order_relaxed); }

 private:
  struct Kept {
    uint64_t name;  // The name is a hash of the prefix's id and namespace.
    Nanos since;
    RegisteredPrefix chain;
  };
  uint64_t used_bytes() const;
  bool is_stale(const RegisteredPrefix& chain, const Namespace& space, Nanos now) const;
  RegisteredPrefix take(std::list<Kept>::iterator kept);  // REQUIRES: mutex_ is held.

  const Stripes& stripes_;
  BatchClock& clock_;
  BlockTable& table_;
  PlannedOrder& planned_;
  const uint64_t pool_bytes_;
  std::atomic<uint64_t> used_bytes_{0};
  std::mutex mutex_;
  // mutex_ guards the members below.
  std::list<Kept> kept_;  // The least recently used prefix comes first.
  std::unordered_map<uint64_t, std::list<Kept>::iterator> by_name_;
  size_t num_keys_ = 0;
};

}  // namespace kvstore
