// RegisteredPrefixes remembers the keys of long prompts that clients are still appending to. A put
// can then name all earlier blocks with one id, and need not resend their keys. In a cluster, each
// node tracks only its own blocks.
//
// A client stores a long prompt in several puts:
//   1. The first put registers its keys with begin(), add() and keep(). The prefix's id is the
//      chain_id() of its last key.
//   2. A later put passes that id to resume(), adds its new keys, and calls keep() again.
//   3. If the node has forgotten the id, the client sends all the keys again.
//
// All blocks of a prompt share one access time, so that LRU cannot evict the start before the end.
// Updating every block is slow, so the shared time is only refreshed occasionally.
//
// Threads: any. One call owns a prefix from resume() to keep(). The class reads no clock.
// REQUIRES: callers hold none of the block table's locks.
#pragma once

#include <list>

#include "node/table.h"

namespace kvstore {

struct RegisteredPrefix {
  std::vector<BlockKey> keys;
  std::vector<uint16_t> depths;
  // `batch` is the access time that all blocks of the prefix share. It comes from BatchClock.
  uint64_t batch = 0;
  Nanos stamped_at = 0;
  // Holds the value of used_bytes() when the prefix's access times were last refreshed.
  uint64_t used_bytes = 0;
  // Counts how many of the prefix's blocks were on this node when last checked.
  size_t num_held = 0;
  bool hands_over = false;
  // True if the node has lost some blocks or keys of this prefix. The client must then resend all
  // keys of the prefix.
  bool has_lost = false;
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
  // Takes a prefix out of the registry, and refreshes its access times if needed. Call keep() to
  // put it back. Returns nullopt if the id is unknown.
  std::optional<RegisteredPrefix> resume(const Namespace& space, uint64_t id, bool hands_over,
                                         Nanos now);
  // Appends a block to the prefix. The block gets the same last-access time as the earlier blocks.
  // Returns whether the node holds the block.
  bool add(RegisteredPrefix& chain, const BlockName& name, size_t depth, bool used);
  // Appends a key to the prefix without updating the block's access time.
  static void append(RegisteredPrefix& chain, const BlockKey& key, size_t depth, bool held);
  void keep(const Namespace& space, RegisteredPrefix chain, Nanos now);

  // Records that `blocks` blocks were accessed. The amount of such traffic decides how often long
  // prompts get a new access time.
  void note_touches(const Namespace& space, size_t blocks);
  void note_use(uint64_t bytes) { used_bytes_.fetch_add(bytes, std::memory_order_relaxed); }

 private:
  struct Kept {
    uint64_t name;  // Holds a hash of the prefix's id and namespace.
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
