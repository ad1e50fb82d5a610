// Keeps a slot out of use while a disk may still read into it. A promotion gives up at its deadline,
// but nobody can recall a read, and a disk that hangs may answer after the node has ended.
// Threads: any.
#pragma once

#include <condition_variable>

#include "memory/pool.h"

namespace kvstore {

class LateSlots {
  struct Shared {
    std::shared_ptr<Segment> segment;  // It stays mapped for the last read.
    std::mutex mutex;                  // It guards the rest.
    Pool* pool = nullptr;              // It is null once the node has ended.
    uint64_t count = 0;
    std::condition_variable freed;
  };

 public:
  // The promotion and the disk's requests share a hold.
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
