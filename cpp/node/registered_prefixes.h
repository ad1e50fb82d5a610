// The long chains that puts are extending, so that a put need neither name nor touch its head.
//
//   begin() | resume() → add() ... → keep()
//
// A chain's new blocks take its last *stamp*, so its head is never older than its tail. A put stamps
// the whole chain again only once that stamp is stale. In a cluster a node knows only its part of a
// chain. A part goes by the chain_id() of its last key; whoever finds it unknown names it again.
// Threads: any; a chain belongs to one call from resume() to keep(). REQUIRES: no stripe is locked.
//   No clock in here: `now` is an argument.
#pragma once

#include <list>

#include "node/table.h"

namespace kvstore {

struct RegisteredPrefix {
  std::vector<BlockKey> keys;
  std::vector<uint16_t> depths;
  uint64_t batch = 0;  // of its stamp
  Nanos stamped_at = 0;
  uint64_t used_bytes = 0;  // of the node at that time
  size_t num_held = 0;      // at that time, or when they were added
  bool hands_over = false;
  bool has_lost = false;  // Some of its blocks may be elsewhere by now, or it lacks some keys.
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
  // Takes the chain out, and stamps it again if that is due.
  std::optional<RegisteredPrefix> resume(const Namespace& space, uint64_t id, bool hands_over,
                                         Nanos now);
  // Touches a block with the chain's stamp, and returns whether it is held.
  bool add(RegisteredPrefix& chain, const BlockName& name, size_t depth, bool used);
  static void append(RegisteredPrefix& chain, const BlockKey& key, size_t depth,
                     bool held);  // without a touch
  void keep(const Namespace& space, RegisteredPrefix chain, Nanos now);

  // Blocks have been read or touched, and are younger than all stamps.
  void note_touches(const Namespace& space, size_t blocks);
  void note_use(uint64_t bytes) { used_bytes_.fetch_add(bytes, std::memory_order_relaxed); }

 private:
  struct Kept {
    uint64_t name;  // of its id and namespace
    Nanos since;
    RegisteredPrefix chain;
  };
  uint64_t used_bytes() const;
  bool is_stale(const RegisteredPrefix& chain, const Namespace& space, Nanos now) const;
  RegisteredPrefix take(std::list<Kept>::iterator kept);  // REQUIRES: mutex_ held.

  const Stripes& stripes_;
  BatchClock& clock_;
  BlockTable& table_;
  PlannedOrder& planned_;
  const uint64_t pool_bytes_;
  std::atomic<uint64_t> used_bytes_{0};
  std::mutex mutex_;
  // Guarded by mutex_.
  std::list<Kept> kept_;  // the oldest first
  std::unordered_map<uint64_t, std::list<Kept>::iterator> by_name_;
  size_t num_keys_ = 0;
};

}  // namespace kvstore
