// Mapping gives a client access to the shared memory of a node on the same host.
//
// The pool is mapped twice: read-write for copies, and read-only for zero-copy views. Pre-faulting
// of the read-write mapping starts with the first copy or GPU use. A client that only does lookups
// therefore pays for no page tables.
//
// When a node dies, its clients free its memory at once, unless the memory is still needed. For
// example, a zero-copy read may be in progress (see SegmentTail).
//
// Threads: all methods are thread-safe.
// Ownership: a Mapping maps the slot headers itself, but shares its MappedPool with other sessions.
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
  // Maps the node's memory, or returns null and sets `error`. When the node exits, a watcher thread
  // calls `node_ended`. Nodes of kvstore 0.2 or older are not watched.
  static std::shared_ptr<Mapping> map(const Descriptor& data, const Descriptor& headers,
                                      uint64_t pool_bytes, uint64_t header_bytes,
                                      std::function<void()> node_ended, std::string* error);
  ~Mapping();
  Mapping(const Mapping&) = delete;
  Mapping& operator=(const Mapping&) = delete;

  uint8_t* memory() const { return pool_->memory; }
  // Returns the read-only mapping. Writing to it crashes the process.
  uint8_t* for_views() const { return pool_->for_views; }
  // Marks the pool as in use, which enables pre-faulting. Returns true on the first call.
  bool begin_use() { return !used_.load() && !used_.exchange(true); }
  bool node_ended() const { return watch_ != nullptr && watch_->owner_ended(); }
  uint64_t bytes() const { return pool_->bytes; }
  // Returns the slot's generation, a number that changes whenever the slot is reused. Returns zero
  // if the slot does not exist, or if the node's memory may have been freed.
  uint64_t generation(uint32_t slot) const;
  bool contains(const Extent& extent) const {
    return extent.offset <= bytes() && extent.bytes <= bytes() - extent.offset;
  }

  // Pre-faults the pool, so that copies take no page faults. `backed` is the number of bytes that
  // the node has allocated so far. Returns true once nothing is left to pre-fault.
  bool populate(uint64_t backed, const std::function<bool()>& interrupted);
  bool needs_populating() const { return used_.load() && pool_->populated.load() < bytes(); }

  // Starts page-locking the memory that populate() has faulted in.
  void pin_for(const Device& device);
  const PoolPin& pin() const { return pool_->pin; }

 private:
  Mapping();
  const SegmentTail& tail() const {
    return *reinterpret_cast<const SegmentTail*>(headers_ + header_bytes_ / sizeof(SlotHeader));
  }
  bool pages_unneeded() const { return node_ended() && tail().num_needs.load() == 0; }
  const pid_t owner_;  // Only this process may unmap the memory; a forked child must not.
  std::shared_ptr<MappedPool> pool_;
  const SlotHeader* headers_ = nullptr;
  uint64_t header_bytes_ = 0;
  uint64_t header_file_bytes_ = 0;
  std::unique_ptr<LivenessWatch> watch_;
  std::atomic<bool> used_{false};
};

}  // namespace kvstore
