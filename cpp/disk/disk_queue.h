// DiskQueue runs many direct-I/O reads and writes concurrently, using io_uring or a thread pool.
//
// Threads: any thread may submit requests. A request's `done` callback runs exactly once, on a
// thread of the queue, and must return quickly.
//
// Ownership: the queue does not own the I/O buffers. A request may still be running after its
// caller has timed out. To keep the buffer alive, capture its shared_ptr in the `done` callback.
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

// For direct I/O, every offset, size and address must be a multiple of kDiskAlign.
inline constexpr size_t kDiskAlign = 4096;
// I/O buffers of at least this size use huge pages, which the kernel can pin more cheaply. With
// 4 KiB pages, a block read spent 1/8 of its CPU time on pinning.
inline constexpr uint64_t kDiskHugePageBytes = uint64_t{2} << 20;
inline constexpr uint64_t disk_aligned(uint64_t bytes) {
  return (bytes + kDiskAlign - 1) / kDiskAlign * kDiskAlign;
}

// DiskMemory is a buffer that is aligned for direct I/O. Its pages stay resident when it is reused.
class DiskMemory {
 public:
  explicit DiskMemory(size_t bytes);  // Throws bad_alloc if the allocation fails.
  std::span<uint8_t> bytes() const { return {memory_.get(), size_}; }

 private:
  struct Free {
    void operator()(uint8_t* memory) const;
    std::align_val_t alignment;
  };
  size_t size_;
  std::unique_ptr<uint8_t, Free> memory_;
};

// This class is a pool of large I/O buffers. A buffer returns to the pool when its last shared_ptr
// is destroyed.
class DiskMemoryPool : public std::enable_shared_from_this<DiskMemoryPool> {
 public:
  explicit DiskMemoryPool(size_t kept_max) : kept_max_(kept_max) {}
  std::shared_ptr<DiskMemory> take(size_t bytes);  // Returns a buffer of at least this size.

 private:
  void give(std::unique_ptr<DiskMemory> memory);

  const size_t kept_max_;  // The pool keeps at most `kept_max_` bytes of unused buffers.
  std::mutex mutex_;
  std::vector<std::unique_ptr<DiskMemory>> spare_;  // mutex_ guards spare_ and kept_.
  size_t kept_ = 0;
};

struct DiskRequest {
  int file = -1;
  bool write = false;
  uint64_t offset = 0;
  std::span<uint8_t> memory;
  // The callback receives 0 if all bytes were transferred, and otherwise an errno value.
  std::function<void(int error)> done;
};

class DiskQueue {
 public:
  // Waits up to two seconds for pending requests. If the disk hangs, the threads and buffers of
  // those requests outlive the queue.
  virtual ~DiskQueue() = default;
  virtual const char* name() const = 0;  // Returns "io_uring" or "threads".
  virtual void start(std::vector<DiskRequest> requests) = 0;
};

std::unique_ptr<DiskQueue> open_thread_queue();
// Returns null if the build lacks liburing, or the system does not allow io_uring.
std::unique_ptr<DiskQueue> open_uring_queue();

}  // namespace kvstore
