// A node's memory as a client on its machine sees it.
//
// Copies in both directions use one mapping, whose page tables are filled from the first copy on: a
// client that only matches has none. Views use a read-only one, which maps only what they touch.
//
// Threads: any.
// Owns: the headers' mapping, and a share in the pool's. Blocks under a hit or view stay readable
//   when the node is dead. Without any, a dead node's pages are freed at once (SegmentTail).
#pragma once

#include <atomic>
#include <cstdint>
#include <memory>
#include <string>
#include <vector>

#include "client/mapped_pool.h"
#include "memory/segment.h"
#include "wire/sockets.h"

namespace kvstore {

class Mapping {
 public:
  // Null with a reason. `node_ended` is called on a thread of its own, unless the node is of 0.2 or older.
  static std::shared_ptr<Mapping> map(const Descriptor& data, const Descriptor& headers,
                                      uint64_t pool_bytes, uint64_t header_bytes,
                                      std::function<void()> node_ended, std::string* error);
  ~Mapping();
  Mapping(const Mapping&) = delete;
  Mapping& operator=(const Mapping&) = delete;

  uint8_t* memory() const { return pool_->memory; }
  uint8_t* for_views() const { return pool_->for_views; }  // Writing there ends the process.
  // Notes that blocks are copied. It returns true for the first call.
  bool begin_use() { return !used_.load() && !used_.exchange(true); }
  bool node_ended() const { return watch_ != nullptr && watch_->owner_ended(); }
  uint64_t bytes() const { return pool_->bytes; }
  // The slot's generation now; zero if there is no such slot, or if its pages may have been freed.
  uint64_t generation(uint32_t slot) const;
  bool contains(const Extent& extent) const {
    return extent.offset <= bytes() && extent.bytes <= bytes() - extent.offset;
  }

  // Enters memory into this process's page tables before a copy has to, up to what the node has
  // backed; true once it is all there.
  bool populate(uint64_t backed, const std::function<bool()>& interrupted);
  bool needs_populating() const { return used_.load() && pool_->populated.load() < bytes(); }

  // Begins to pin what populate() has entered.
  void pin_for(const Device& device);
  const PoolPin& pin() const { return pool_->pin; }

 private:
  Mapping();
  const SegmentTail& tail() const {
    return *reinterpret_cast<const SegmentTail*>(headers_ + header_bytes_ / sizeof(SlotHeader));
  }
  bool pages_unneeded() const { return node_ended() && tail().num_needs.load() == 0; }
  const pid_t owner_;  // in a forked child these addresses are somebody else's
  std::shared_ptr<MappedPool> pool_;
  const SlotHeader* headers_ = nullptr;
  uint64_t header_bytes_ = 0;
  uint64_t header_file_bytes_ = 0;
  std::unique_ptr<LivenessWatch> watch_;
  std::atomic<bool> used_{false};
};

}  // namespace kvstore
