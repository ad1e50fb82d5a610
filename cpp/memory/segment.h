// The payload memory of a node in one memfd, with its slot headers in a memfd of their own.
//
// Threads: everything is constant after create() but the pages themselves. populate() may run
//   beside any use of frames populated before. Headers are written by the owner of the slot only
//   (see pool.h for who that is).
// Owns: both descriptors and both mappings. Neither mapping is inherited by a forked child.
// Invariants: the data memfd cannot be resized; the header memfd cannot be mapped writable by
//   anybody else.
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

// What stands beside every slot. A peer that maps the headers reads them; only the owner writes.
struct SlotHeader {
  std::atomic<uint64_t> generation;  // odd: granted or free; even: committed
  uint64_t length;                   // bytes of the block
  uint64_t offset;                   // of the first extent in the segment
  uint32_t num_extents;
  uint32_t content_id;  // CRC32C of the part table
  BlockKey key;
};
static_assert(sizeof(SlotHeader) == 64);

// What follows the headers in their file. A client finds it by the file's size.
struct SegmentTail {
  LivenessWord liveness;
  // If this is zero when the node dies, a client frees the pool's pages, and all clients discard what
  // they copy from then on. It counts hits, views, clients that do not know this rule, a next process
  // that will get the pool, and reserved huge pages, where touching a freed page can raise SIGBUS.
  std::atomic<uint32_t> num_needs;
};

class Segment {
 public:
  struct Options {
    uint64_t bytes = 0;               // rounded up to whole frames
    bool lock_memory = false;         // mlock every frame as it is populated
    bool grow = false;                // It need not fit into the memory that is available now.
    std::string huge_pages = "auto";  // Reserved ones are used if they can be; also "on" and "off".
    std::string numa = "auto";        // as Interleave takes it
    std::string host_root{};          // as HostLimits takes it
    int kept_fd = -1;  // The memory of an earlier process, in place of new one. It is duplicated.
  };

  // Null with a reason a person can act on, if the machine or the cgroup is short of memory, or the
  // limit on locked memory is too low. It populates one frame, so it returns at once for any size.
  static std::unique_ptr<Segment> create(const Options& options, std::string* error);
  ~Segment();
  Segment(const Segment&) = delete;
  Segment& operator=(const Segment&) = delete;

  // Backs frames [first, first + count) with memory. False with a reason if there is none.
  // It may move the calling thread and the helpers to the CPUs of other NUMA nodes.
  bool populate(uint32_t first, uint32_t count, Copier& helpers, std::string* error);
  unsigned populating_threads() const;  // that this size is worth
  // Says why the next kFramesPerCheck frames should not be populated now; empty if they may be.
  // Populating does not fail when ordinary memory runs out: the kernel kills a process.
  static constexpr uint32_t kFramesPerCheck = 16;
  std::string shortage() const;

  uint8_t* data() const { return data_; }
  SlotHeader& header(uint32_t slot) const { return headers_[slot]; }
  uint32_t num_frames() const { return num_frames_; }
  uint32_t slots_max() const { return slots_max_; }
  uint64_t bytes() const { return uint64_t{num_frames_} * kFrameBytes; }
  const char* pages() const;  // "hugetlb", "transparent huge" or "4 KiB"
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
  void* reservation_ = nullptr;  // the mapping `data_` is aligned inside
  uint64_t reservation_bytes_ = 0;
  SlotHeader* headers_ = nullptr;
  uint64_t header_bytes_ = 0;
  uint32_t num_frames_ = 0;
  uint32_t slots_max_ = 0;
  int data_fd_ = -1;
  int header_fd_ = -1;
};

// Bytes [first, end) of a block, cut at extents and at parts: use(part, piece, whether it ends the
// part).
template <class Use>
void for_each_piece(uint8_t* segment, std::span<const Extent> extents, uint64_t first, uint64_t end,
                    uint64_t part_bytes, Use&& use) {
  uint64_t start = 0;  // of the extent, in the block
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

// Zeroed private memory for tables, one huge page where the system gives them: a table larger than
// the processor's page cache spends more time on finding pages than on reading them.
class PrivateSlab {
 public:
  static constexpr size_t kBytes = size_t{2} << 20;
  // kBytes, or a multiple that holds `bytes`. Throws bad_alloc.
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
