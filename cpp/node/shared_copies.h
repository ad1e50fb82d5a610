// SharedCopies holds the remote blocks that several ranks of this host are reading, so that each
// crosses the network only once (node_client/shared_reads.h). A copy has this life:
//   1. The first rank that asks for the block is told to fetch it. The other ranks wait.
//   2. That rank fills a slot of its own grant, and publishes it. The slot now belongs to the copy.
//   3. Each rank reads the slot through shared memory, and leaves.
//   4. The slot is freed after the last reader, after a few seconds, or when its room is needed.
//
// A copy never enters the block table. So it is no replica, and no lookup, SSD or restart sees it.
// A reader detects a slot that was freed early by its generation, as after a revoked lease.
//
// Threads: any. The class reads no clock; callers pass `now`.
#pragma once

#include <list>
#include <mutex>
#include <unordered_map>

#include "transfer/batches.h"
#include "wire/wire_shared_reads.h"

namespace kvstore {

class SharedCopies {
 public:
  SharedCopies(Pool& pool, uint64_t pool_bytes);

  // A Reader is a client's session. Only the sessions of one namespace share copies.
  struct Reader {
    const void* session;
    uint64_t namespace_seed;
  };
  // Returns nullopt if the reader has nothing to fetch, and `waits` for a block that is coming.
  std::optional<wire::Shared> ask(Reader reader, const wire::Share& message, bool waits, Nanos now);
  // Takes over all slots of the put that `take_grants` returns, if any. Its items are those of the
  // message's names. The reply says which blocks are ready, without their slots.
  // REQUIRES: the message has a flag for each name.
  wire::Shared publish(Reader reader, const wire::Share& message,
                       const std::function<std::shared_ptr<GrantBatch>()>& take_grants, Nanos now);
  void leave(Reader reader, KeySpan names);
  // Lets others fetch the blocks that an ended session has not published.
  void forget(const void* session);
  // The next two methods return whether they have freed a slot.
  bool end_expired(Nanos now);
  bool drop_idle();

  // This count rises whenever a waiting reader may get another answer.
  uint64_t changes() const { return changes_.load(); }
  uint64_t num_slots() const;

 private:
  struct Copy {
    BlockKey name;
    const void* fetcher;  // This session is fetching the block. It is null once the block is here.
    Nanos until;
    uint32_t readers_left, num_reading = 0;
    Pool::Taken taken{};
    uint64_t bytes = 0;
  };
  using Copies = std::list<Copy>;
  // REQUIRES (all methods below): mutex_ is held.
  Copies::iterator find(Reader reader, const BlockKey& name);
  Copies::iterator erase(Copies::iterator copy);
  bool keep(Copy& copy, const GrantBatch::Item& item, Nanos now);
  void make_room(uint64_t bytes);

  Pool& pool_;
  const uint64_t bytes_max_;
  std::atomic<uint64_t> changes_{0};
  mutable std::mutex mutex_;  // This mutex guards the members below, and comes before the pool's.
  Copies copies_;             // The oldest copy comes first.
  std::unordered_map<BlockKey, Copies::iterator, HashKey> by_name_;
  uint64_t bytes_ = 0, num_slots_ = 0;
};

}  // namespace kvstore
