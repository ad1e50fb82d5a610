#include "memory/segment.h"

#include <fcntl.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <sys/vfs.h>
#include <unistd.h>

#include <algorithm>
#include <cerrno>

#include "memory/pool.h"
#include "values/notices.h"
#include "values/system.h"

#ifndef MADV_POPULATE_WRITE
#define MADV_POPULATE_WRITE 23  // This constant was added in Linux 5.14.
#endif
#ifndef F_SEAL_FUTURE_WRITE
#define F_SEAL_FUTURE_WRITE 0x0010  // This constant was added in Linux 5.1.
#endif

namespace kvstore {
namespace {

// At least this much host memory must remain free once the pool is fully populated.
constexpr uint64_t kSpareBytes = uint64_t{64} << 20;
// A pool that grows on demand leaves up to this much host memory free, because the inference engine
// may need more memory later.
constexpr uint64_t kGrowingSpareBytesMax = uint64_t{4} << 30;
constexpr uint64_t kBytesPerPageTableByte = 512;  // An 8-byte page table entry maps 4 KiB.
constexpr uint64_t kBytesPerPopulatingThread = uint64_t{1} << 30;
constexpr unsigned kPopulatingThreadsMax = 8;
// The page size (MFD_HUGE_2MB) is explicit, because a host's default huge page may be 1 GiB.
constexpr unsigned kHuge2MiB = 21U << 26;

bool is_hugetlb(int fd) {
  constexpr uint32_t kHugetlbfsMagic = 0x958458F6;
  struct statfs found{};
  return fstatfs(fd, &found) == 0 && static_cast<uint32_t>(found.f_type) == kHugetlbfsMagic;
}

std::string with_errno(const std::string& what) { return what + ": " + errno_text(errno); }

}  // namespace

PrivateSlab::PrivateSlab(size_t bytes)
    : bytes_((bytes + kBytes - 1) / kBytes * kBytes),
      mapping_(mmap(nullptr, bytes_ + kBytes, PROT_READ | PROT_WRITE,
                    MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0)) {
  if (mapping_ == MAP_FAILED) throw std::bad_alloc();
  const uintptr_t start = reinterpret_cast<uintptr_t>(mapping_);
  data_ = reinterpret_cast<uint8_t*>((start + kBytes - 1) / kBytes * kBytes);
  madvise(data_, bytes_, MADV_HUGEPAGE);
}

PrivateSlab::~PrivateSlab() { munmap(mapping_, bytes_ + kBytes); }

std::unique_ptr<Segment> Segment::create(const Options& options, std::string* error) {
  if (options.bytes > uint64_t{UINT32_MAX / 2} * kFrameBytes) {
    *error = "a pool of " + mib_text(options.bytes) + " is beyond the limit of 4 PiB";
    return nullptr;
  }
  const HostLimits host(options.host_root);
  const Pages pages = host.transparent_huge_pages() ? Pages::kTransparentHuge : Pages::kOrdinary;
  if (options.kept_fd >= 0)
    return create(options, is_hugetlb(options.kept_fd) ? Pages::kReservedHuge : pages, error);
  // Try reserved huge pages first. They may be free even when the kernel reports no available
  // memory, because it counts them separately.
  std::string why_not_huge;
  if (options.huge_pages != "off") {
    if (auto segment = create(options, Pages::kReservedHuge, &why_not_huge)) return segment;
  }
  if (options.huge_pages == "on") {
    *error = "huge_pages=on: " + why_not_huge +
             "; reserve more (vm.nr_hugepages, and hugepages-2Mi in a pod), or use auto";
    return nullptr;
  }
  auto segment = create(options, pages, error);
  if (segment == nullptr && !why_not_huge.empty() && host.huge_bytes() > 0)
    *error += " (" + why_not_huge + ")";
  return segment;
}

std::unique_ptr<Segment> Segment::create(const Options& options, Pages pages, std::string* error) {
  std::unique_ptr<Segment> segment(new Segment(options, pages));
  const bool has_file = options.kept_fd >= 0 ? segment->keep_file(error)
                                             : segment->fits(error) && segment->make_file(error);
  const bool made = has_file && segment->map_data(error) && segment->map_headers(error) &&
                    segment->back(0, error);
  return made ? std::move(segment) : nullptr;
}

Segment::Segment(const Options& options, Pages pages)
    : options_(options),
      pages_(pages),
      host_(options.host_root),
      interleave_(host_, options.numa),
      num_frames_(static_cast<uint32_t>(
          std::max<uint64_t>(1, (options.bytes + kFrameBytes - 1) / kFrameBytes))) {}

const char* Segment::pages() const {
  if (pages_ == Pages::kReservedHuge) return "hugetlb";
  return pages_ == Pages::kTransparentHuge ? "transparent huge" : "4 KiB";
}

bool Segment::fits(std::string* error) {
  const std::string pool = "a pool of " + mib_text(bytes());
  if (pages_ == Pages::kReservedHuge) {
    if (const uint64_t huge = host_.huge_bytes(); huge < bytes()) {
      *error = "this process can have " + mib_text(huge) + " in huge pages, too few for " + pool;
      return false;
    }
    return true;  // Huge pages are never swapped out, so the mlock() limit does not apply.
  }
  if (options_.grow) {
    // A pool can never outgrow the host's memory, so cap its size there. A larger size would only
    // waste metadata, which is allocated up front.
    if (const uint64_t total = host_.machine_memory().limit; total < bytes()) {
      add_notice("warning", pool + " cannot grow beyond the host's " + mib_text(total));
      num_frames_ = static_cast<uint32_t>(total / kFrameBytes);
    }
  } else {
    const uint64_t beside = kSpareBytes + bytes() / kBytesPerPageTableByte;
    if (const MemoryRoom room = host_.memory(); room.available < bytes() + beside) {
      *error = "not enough memory for " + pool + " and " + mib_text(beside) +
               " beside it: " + room.describe() + "; choose a smaller dram= or free memory";
      return false;
    }
  }
  if (!options_.lock_memory || host_.lockable_bytes() >= bytes()) return true;
  *error = "the limit on locked memory is " + mib_text(host_.lockable_bytes()) +
           ", the pool needs " + mib_text(bytes()) +
           "; raise it (ulimit -l, or LimitMEMLOCK= in the unit) or open without lock_memory";
  return false;
}

std::string Segment::shortage() const {
  // With reserved huge pages, mmap() has already claimed the memory for the whole pool.
  if (pages_ == Pages::kReservedHuge) return "";
  const MemoryRoom room = host_.memory();
  const uint64_t spare = options_.grow ? std::clamp(std::min(room.limit / 16, bytes() / 4),
                                                    kSpareBytes, kGrowingSpareBytesMax)
                                       : 0;
  return room.available >= spare + kFramesPerCheck * kFrameBytes ? "" : room.describe();
}

bool Segment::make_file(std::string* error) {
  const unsigned huge = pages_ == Pages::kReservedHuge ? MFD_HUGETLB | kHuge2MiB : 0;
  data_fd_ = memfd_create("kvstore-data", MFD_CLOEXEC | MFD_ALLOW_SEALING | huge);
  if (data_fd_ < 0 || ftruncate(data_fd_, static_cast<off_t>(bytes())) != 0 ||
      fcntl(data_fd_, F_ADD_SEALS, F_SEAL_SHRINK | F_SEAL_GROW | F_SEAL_SEAL) != 0) {
    *error = with_errno("cannot make the pool's memory file");
    return false;
  }
  return true;
}

// In a warm restart, reuses the previous process's memfd. That memory is already allocated, so the
// memory limits are not checked.
bool Segment::keep_file(std::string* error) {
  struct stat found{};
  data_fd_ = fcntl(options_.kept_fd, F_DUPFD_CLOEXEC, 0);
  if (data_fd_ < 0 || fstat(data_fd_, &found) != 0) {
    *error = with_errno("cannot open the kept pool");
    return false;
  }
  num_frames_ = static_cast<uint32_t>(static_cast<uint64_t>(found.st_size) / kFrameBytes);
  return true;
}

bool Segment::map_data(std::string* error) {
  const uint64_t bytes = this->bytes();
  // Reserve an extra 2 MiB of address space, so that the pool can start on a huge page boundary.
  reservation_bytes_ = bytes + kFrameBytes;
  reservation_ = mmap(nullptr, reservation_bytes_, PROT_NONE,
                      MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0);
  if (reservation_ == MAP_FAILED) {
    reservation_ = nullptr;
    *error = with_errno("cannot reserve " + mib_text(bytes) + " of addresses");
    return false;
  }
  const uintptr_t start = reinterpret_cast<uintptr_t>(reservation_);
  uint8_t* aligned =
      reinterpret_cast<uint8_t*>((start + kFrameBytes - 1) / kFrameBytes * kFrameBytes);
  void* mapped = mmap(aligned, bytes, PROT_READ | PROT_WRITE, MAP_SHARED | MAP_FIXED, data_fd_, 0);
  if (mapped == MAP_FAILED) {
    *error = with_errno("cannot map the pool's memory");
    return false;
  }
  data_ = aligned;
  madvise(data_, bytes, MADV_DONTFORK);
  madvise(data_, bytes, MADV_DONTDUMP);
  if (pages_ == Pages::kTransparentHuge) madvise(data_, bytes, MADV_HUGEPAGE);
  interleave_.apply({data_, bytes});
  return true;
}

bool Segment::map_headers(std::string* error) {
  // The memfd for the slot headers is sized for the maximum number of slots. It is sparse, so
  // unused headers cost no memory.
  slots_max_ = static_cast<uint32_t>(
      std::min<uint64_t>(uint64_t{num_frames_} * kSlotsPerFrameMax, uint64_t{kNoSlot} - 1));
  header_bytes_ = uint64_t{slots_max_} * sizeof(SlotHeader);
  const uint64_t file_bytes = header_bytes_ + sizeof(SegmentTail);
  header_fd_ = memfd_create("kvstore-headers", MFD_CLOEXEC | MFD_ALLOW_SEALING);
  if (header_fd_ < 0 || ftruncate(header_fd_, static_cast<off_t>(file_bytes)) != 0) {
    *error = with_errno("cannot make the header file");
    return false;
  }
  void* mapped =
      mmap(nullptr, file_bytes, PROT_READ | PROT_WRITE, MAP_SHARED | MAP_NORESERVE, header_fd_, 0);
  if (mapped == MAP_FAILED) {
    *error = with_errno("cannot map the headers");
    return false;
  }
  headers_ = static_cast<SlotHeader*>(mapped);
  madvise(mapped, file_bytes, MADV_DONTFORK);
  madvise(mapped, file_bytes, MADV_DONTDUMP);
  // The seal stops any process from creating a writable mapping of the slot headers. The node's
  // existing mapping stays writable.
  if (fcntl(header_fd_, F_ADD_SEALS,
            F_SEAL_FUTURE_WRITE | F_SEAL_SHRINK | F_SEAL_GROW | F_SEAL_SEAL) != 0) {
    *error = errno == EINVAL ? "kvstore needs Linux 5.1 or later, to seal the pool's headers"
                             : with_errno("cannot seal the headers");
    return false;
  }
  return true;
}

Segment::~Segment() {
  if (reservation_ != nullptr) munmap(reservation_, reservation_bytes_);
  if (headers_ != nullptr) munmap(headers_, header_bytes_ + sizeof(SegmentTail));
  if (data_fd_ >= 0) close(data_fd_);
  if (header_fd_ >= 0) close(header_fd_);
}

// Faulting in 4 KiB pages takes up to a second per GiB, so a large pool uses several threads. Half
// of the CPUs are left to the inference engines.
unsigned Segment::populating_threads() const {
  const unsigned cpus = std::clamp(host_.cpus() / 2, 1U, kPopulatingThreadsMax);
  return static_cast<unsigned>(std::clamp<uint64_t>(bytes() / kBytesPerPopulatingThread, 1, cpus));
}

// Each system call faults in only 2 MiB, because a longer call would stall other threads in mmap()
// and malloc().
bool Segment::populate(uint32_t first, uint32_t count, Copier& helpers, std::string* error) {
  std::vector<std::string> errors(count);
  helpers.run(count, false, [&](size_t i) {
    const auto frame = static_cast<uint32_t>(first + i);
    interleave_.visit(frame);
    back(frame, &errors[i]);
  });
  const auto failed = std::ranges::find_if_not(errors, &std::string::empty);
  if (failed != errors.end()) *error = *failed;
  return failed == errors.end();
}

bool Segment::back(uint32_t frame, std::string* error) {
  const uint64_t offset = uint64_t{frame} * kFrameBytes;
  // madvise() and fallocate() return an error if memory is unavailable, whereas touching the pages
  // would raise SIGBUS.
  int done;
  do {
    done = madvise(data_ + offset, kFrameBytes, MADV_POPULATE_WRITE);
  } while (done != 0 && (errno == EINTR || errno == EAGAIN));
  if (done != 0 && errno == EINVAL) {  // Kernels before 5.14 lack MADV_POPULATE_WRITE.
    do {
      done = fallocate(data_fd_, 0, static_cast<off_t>(offset), kFrameBytes);
    } while (done != 0 && errno == EINTR);
  }
  const bool huge = pages_ == Pages::kReservedHuge;
  if (done != 0) {
    *error = huge ? "the kernel gives no further huge page; raise the pod's hugepages-2Mi or the "
                    "cgroup's hugetlb limit, or use huge_pages=off"
                  : with_errno("cannot back the pool with memory");
    return false;
  }
  if (options_.lock_memory && !huge && mlock(data_ + offset, kFrameBytes) != 0) {
    *error = with_errno("cannot lock the pool in memory");
    return false;
  }
  return true;
}

}  // namespace kvstore
