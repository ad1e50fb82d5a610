// SmallObjectPool provides the memory for the entries of a very large hash map. It reuses freed
// entries, and never shrinks.
//
// malloc is unsuitable for such a map. It merges millions of freed entries in one later call, and
// blocks other threads meanwhile (the `pauses` benchmark). libstdc++'s pool resources avoid that,
// but can return null instead of throwing when memory runs out.
// Threads: one at a time.
#pragma once

#include <cstddef>
#include <memory_resource>
#include <new>
#include <utility>

namespace kvstore {

// Objects of more than kSlotBytes, such as a map's bucket array, come from the heap.
template <size_t kSlotBytes>
class SmallObjectPool final : public std::pmr::memory_resource {
  struct FreeSlot {
    FreeSlot* next;
  };
  static_assert(kSlotBytes >= sizeof(FreeSlot));

  static bool fits(size_t bytes, size_t alignment) {
    return bytes <= kSlotBytes && alignment <= alignof(FreeSlot);
  }
  void* do_allocate(size_t bytes, size_t alignment) override {
    if (!fits(bytes, alignment)) return slots_.upstream_resource()->allocate(bytes, alignment);
    if (free_ == nullptr) return slots_.allocate(kSlotBytes, alignof(FreeSlot));
    return std::exchange(free_, free_->next);
  }
  void do_deallocate(void* object, size_t bytes, size_t alignment) override {
    if (fits(bytes, alignment)) {
      free_ = new (object) FreeSlot{free_};
    } else {
      slots_.upstream_resource()->deallocate(object, bytes, alignment);
    }
  }
  bool do_is_equal(const memory_resource& other) const noexcept override { return this == &other; }

  std::pmr::monotonic_buffer_resource slots_;
  FreeSlot* free_ = nullptr;
};

}  // namespace kvstore
