// A Segment is a node's shared memory: one memfd for block data, and one for the slot headers.
//
// Threads: the object's fields do not change after create(). populate() may run while the pool is
// in use. A slot's header is written only by the slot's owner (see pool.h).
//
// Ownership: the segment owns both memfds and their mappings. A forked child inherits neither
// mapping.
// Invariants: the data memfd cannot be resized, and other processes cannot write the slot headers.
#pragma once

#include <algorithm>
#include <atomic>
#include <cstdint>
#include <memory>
#include <span>
#include <string>

#include "memory/copier.h"
#include "memory/interleave.h"
#include "memory/liveness.h"
#include "values/types.h"

namespace kvstore {

// SlotHeader is the shared metadata of one slot. The node writes it, and local clients only read
// it.
struct SlotHeader {
  // This counter is even while the slot holds a fully written block, and odd otherwise.
  std::atomic<uint64_t> generation;
  uint64_t length;  // `length` is the block's length in bytes.
  uint64_t offset;  // The slot's first contiguous range starts at this offset in the shared memory.
  uint32_t num_extents;
  // This fingerprint of the block's bytes is the CRC32C of all the block's checksums.
  uint32_t content_id;
  BlockKey key;
};
static_assert(sizeof(SlotHeader) == 64);

// SegmentTail is stored at the end of the slot headers' memfd, so a client can locate it from the
// file size.
struct SegmentTail {
  LivenessWord liveness;
  // When a node dies, its local clients normally free its shared memory at once, and reads in
  // progress fail. They leave the memory alone if `num_needs` is above zero.
  //
  // The node increments `num_needs` to keep its shared memory valid after it exits, in these cases:
  //   - A client holds a leased prefix hit or a zero-copy view.
  //   - A client uses an old protocol version.
  //   - The node shuts down cleanly or does a warm restart.
  //   - The pool uses reserved huge pages. Touching a freed one can raise SIGBUS.
  std::atomic<uint32_t> num_needs;
};

class Segment {
 public:
  struct Options {
    uint64_t bytes = 0;        // The pool's size is `bytes`, rounded up to a multiple of 2 MiB.
    bool lock_memory = false;  // If true, the memory is locked with mlock() as it is faulted in.
    // If this is set, the pool grows on demand, so `bytes` may exceed the memory available now.
    bool grow = false;
    // The value is "on", "off" or "auto". With "auto", reserved huge pages are used if there are
    // enough.
    std::string huge_pages = "auto";
    std::string numa = "auto";  // The value is "auto", "local" or a list of NUMA nodes.
    std::string host_root{};    // Tests set this to a directory with a fake /proc and /sys.
    // In a warm restart, this is the previous process's memfd. The segment duplicates the
    // descriptor, and allocates no new memory.
    int kept_fd = -1;
  };

  // Creates a segment. Only the first 2 MiB are faulted in, so the call is fast for any size.
  // Returns null and sets `error` if, for example, the host or cgroup lacks memory or the mlock()
  // limit is too low.
  static std::unique_ptr<Segment> create(const Options& options, std::string* error);
  ~Segment();
  Segment(const Segment&) = delete;
  Segment& operator=(const Segment&) = delete;

  // Faults in `count` frames of 2 MiB each, starting at frame `first`. On failure, returns false
  // and sets `error`. The call may change the CPU affinity of the caller and of the `helpers`
  // threads.
  bool populate(uint32_t first, uint32_t count, Copier& helpers, std::string* error);
  unsigned populating_threads() const;  // Returns a suitable thread count for populate().
  // Faulting in more memory than the host has would trigger the OOM killer. Callers must therefore
  // check shortage() after every kFramesPerCheck frames (2 MiB each).
  static constexpr uint32_t kFramesPerCheck = 16;
  std::string shortage() const;

  uint8_t* data() const { return data_; }
  SlotHeader& header(uint32_t slot) const { return headers_[slot]; }
  uint32_t num_frames() const { return num_frames_; }
  uint32_t slots_max() const { return slots_max_; }
  uint64_t bytes() const { return uint64_t{num_frames_} * kFrameBytes; }
  const char* pages() const;  // Returns "hugetlb", "transparent huge" or "4 KiB".
  bool has_reserved_pages() const { return pages_ == Pages::kReservedHuge; }
  const std::string& numa() const { return interleave_.describe(); }
  int data_fd() const { return data_fd_; }
  int header_fd() const { return header_fd_; }
  uint64_t header_bytes() const { return header_bytes_; }
  SegmentTail& tail() const { return *reinterpret_cast<SegmentTail*>(headers_ + slots_max_); }

 private:
  enum class Pages : uint8_t { kOrdinary, kTransparentHuge, kReservedHuge };
  Segment(const Options& options, Pages pages);
  static std::unique_ptr<Segment> create(const Options& options, Pages pages, std::string* error);
  bool fits(std::string* error);
  bool make_file(std::string* error);
  bool keep_file(std::string* error);
  bool map_data(std::string* error);
  bool map_headers(std::string* error);
  bool back(uint32_t frame, std::string* error);

  const Options options_;
  const Pages pages_;
  const HostLimits host_;
  Interleave interleave_;
  uint8_t* data_ = nullptr;
  // This mapping is slightly larger than the pool, so that data_ can be aligned to 2 MiB inside it.
  void* reservation_ = nullptr;
  uint64_t reservation_bytes_ = 0;
  SlotHeader* headers_ = nullptr;
  uint64_t header_bytes_ = 0;
  uint32_t num_frames_ = 0;
  uint32_t slots_max_ = 0;
  int data_fd_ = -1;
  int header_fd_ = -1;
};

// Splits a block's bytes [first, end) into contiguous pieces, and calls
// use(part_index, piece, is_last_piece_of_part) for each one. A piece never crosses a multiple of
// `part_bytes`, where a new checksum begins.
template <class Use>
void for_each_piece(uint8_t* segment, std::span<const Extent> extents, uint64_t first, uint64_t end,
                    uint64_t part_bytes, Use&& use) {
  uint64_t start = 0;  // `start` is the current extent's offset within the block.
  for (const Extent& extent : extents) {
    uint64_t at = std::max(first, start);
    const uint64_t stop = std::min(end, start + extent.bytes);
    while (at < stop) {
      const uint64_t part = at / part_bytes;
      const uint64_t until = std::min(stop, (part + 1) * part_bytes);
      use(part, std::span(segment + extent.offset + (at - start), until - at),
          until == end || until % part_bytes == 0);
      at = until;
    }
    start += extent.bytes;
  }
}

// PrivateSlab is zeroed private memory for large tables. It uses transparent huge pages if
// possible, because TLB misses would otherwise dominate the cost of lookups.
class PrivateSlab {
 public:
  static constexpr size_t kBytes = size_t{2} << 20;
  // Allocates `bytes`, rounded up to a multiple of kBytes. Throws bad_alloc on failure.
  explicit PrivateSlab(size_t bytes);
  ~PrivateSlab();
  PrivateSlab(const PrivateSlab&) = delete;
  PrivateSlab& operator=(const PrivateSlab&) = delete;
  uint8_t* data() const { return data_; }
  size_t bytes() const { return bytes_; }

 private:
  size_t bytes_;
  void* mapping_;
  uint8_t* data_;
};

}  // namespace kvstore
