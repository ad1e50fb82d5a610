// Reads and writes of files past the page cache, many in flight.
//
// Threads: any; `done` is called on one of the queue's, once, and must be short.
// Owns: nothing of a request but its `done`. What that holds lives until the disk has answered,
//   also where nobody waits any more: a late answer finds its memory.
#pragma once

#include <cstddef>
#include <cstdint>
#include <functional>
#include <memory>
#include <mutex>
#include <new>
#include <span>
#include <vector>

namespace kvstore {

inline constexpr size_t kDiskAlign = 4096;  // of offsets, sizes and addresses
// Memory of this size and more is made of huge pages: the kernel pins each page of a request, which
// took an eighth of a get's processor time with small ones.
inline constexpr uint64_t kDiskPage = uint64_t{2} << 20;
inline constexpr uint64_t disk_aligned(uint64_t bytes) {
  return (bytes + kDiskAlign - 1) / kDiskAlign * kDiskAlign;
}

// Memory a disk can read from and write to; its pages stay its own when it is used again.
class DiskMemory {
 public:
  explicit DiskMemory(size_t bytes);  // throws bad_alloc
  std::span<uint8_t> bytes() const { return {memory_.get(), size_}; }

 private:
  struct Free {
    void operator()(uint8_t* memory) const;
    std::align_val_t alignment;
  };
  size_t size_;
  std::unique_ptr<uint8_t, Free> memory_;
};

// Such memory for who needs much of it for a moment. It comes back when the last who has it lets
// go.
class DiskMemories : public std::enable_shared_from_this<DiskMemories> {
 public:
  explicit DiskMemories(size_t kept_max) : kept_max_(kept_max) {}
  std::shared_ptr<DiskMemory> take(size_t bytes);  // at least so many

 private:
  void give(std::unique_ptr<DiskMemory> memory);

  const size_t kept_max_;  // bytes
  std::mutex mutex_;
  std::vector<std::unique_ptr<DiskMemory>> spare_;  // guarded by mutex_, as the next
  size_t kept_ = 0;
};

struct DiskRequest {
  int file = -1;
  bool write = false;
  uint64_t offset = 0;
  std::span<uint8_t> memory;
  std::function<void(int error)> done;  // an errno; 0: all of it was moved
};

class DiskQueue {
 public:
  // Waits a moment for what is in flight; a disk that hangs keeps its threads and memory.
  virtual ~DiskQueue() = default;
  virtual const char* name() const = 0;  // "io_uring" or "threads"
  virtual void start(std::vector<DiskRequest> requests) = 0;
};

std::unique_ptr<DiskQueue> open_thread_queue();
std::unique_ptr<DiskQueue> open_uring_queue();  // null: not built in, or the system forbids it

}  // namespace kvstore
