// A read from SSD into DRAM cannot be cancelled. If the disk hangs, the caller times out, but the
// read may still write into its slot later. LateSlots keeps that slot allocated until the read
// completes, which may be after the node is destroyed.
// Threads: any.
#pragma once

#include <condition_variable>

#include "memory/pool.h"

namespace kvstore {

class LateSlots {
  struct Shared {
    std::shared_ptr<Segment> segment;  // Keeps the pool mapped until the last disk read ends.
    std::mutex mutex;                  // Guards the members below.
    Pool* pool = nullptr;              // The pointer is null once the node is destroyed.
    uint64_t count = 0;
    std::condition_variable freed;
  };

 public:
  // A Hold keeps a slot allocated while disk reads may still write into it. Each pending read has a
  // reference to the Hold.
  class Hold {
   public:
    explicit Hold(const LateSlots& slots) : shared_(slots.shared_) {}
    Hold(const Hold&) = delete;
    Hold& operator=(const Hold&) = delete;
    ~Hold() {
      if (slot_ == kNoSlot) return;
      const std::lock_guard lock(shared_->mutex);
      if (shared_->pool != nullptr) shared_->pool->free(slot_);
      --shared_->count;
      shared_->freed.notify_all();
    }
    // Makes the destructor free `slot`.
    void free_at_end(SlotId slot) {
      const std::lock_guard lock(shared_->mutex);
      slot_ = slot;
      ++shared_->count;
    }

   private:
    const std::shared_ptr<Shared> shared_;
    SlotId slot_ = kNoSlot;
  };

  LateSlots(std::shared_ptr<Segment> segment, Pool& pool) {
    shared_->segment = std::move(segment);
    shared_->pool = &pool;
  }
  LateSlots(const LateSlots&) = delete;
  LateSlots& operator=(const LateSlots&) = delete;
  ~LateSlots() {
    const std::lock_guard lock(shared_->mutex);
    shared_->pool = nullptr;
  }
  uint64_t count() const {
    const std::lock_guard lock(shared_->mutex);
    return shared_->count;
  }
  bool wait_for_none(Nanos deadline) const {
    std::unique_lock lock(shared_->mutex);
    return shared_->freed.wait_until(lock, to_time_point(deadline),
                                     [this] { return shared_->count == 0; });
  }

 private:
  const std::shared_ptr<Shared> shared_ = std::make_shared<Shared>();
};

}  // namespace kvstore
