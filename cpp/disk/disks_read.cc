// Blocks are read for promotion: from the region's memory, or from the disks, many at once (disks.h).
#include <algorithm>
#include <new>
#include <utility>

#include "disk/disks.h"

namespace kvstore {
namespace {

constexpr uint64_t kReadWindow = uint64_t{32} << 20;  // in flight for one call
constexpr Nanos kLook = 50 * kMillisecond;            // whether the call was stopped

// Neighbours on the disk, as a chain's blocks are, come by one request of up to so many bytes.
constexpr uint64_t kJoinedMax = uint64_t{512} << 10;

// Blocks [first, end) of a call, which lie side by side in one region.
struct Stretch {
  size_t first = 0;
  size_t end = 0;
  uint32_t disk = 0;
  uint64_t offset = 0;  // in the region
  uint64_t length = 0;
  std::shared_ptr<DiskMemory> owner;
  std::span<uint8_t> bytes;  // none: the region is gone, or there was no memory
  bool from_disk = false;
  int error = 0;
};

// A chain is evicted from its tail: the next block may lie before this one.
Stretch stretch_at(std::span<const DiskFound> wanted, size_t first) {
  Stretch stretch;
  stretch.first = first;
  stretch.disk = wanted[first].ref.disk;
  stretch.offset = wanted[first].offset;
  for (stretch.end = first; stretch.end < wanted.size(); ++stretch.end) {
    const DiskFound& next = wanted[stretch.end];
    const uint64_t length = disk_aligned(next.record.length);
    const bool beside =
        next.ref.disk == stretch.disk && next.ref.life == wanted[first].ref.life &&
        next.ref.region == wanted[first].ref.region &&
        (next.offset == stretch.offset + stretch.length || next.offset + length == stretch.offset);
    if (stretch.end > first && (!beside || stretch.length + length > kJoinedMax)) break;
    stretch.offset = std::min<uint64_t>(stretch.offset, next.offset);
    stretch.length += length;
  }
  return stretch;
}

// Outlives its call where a disk is late.
class Arrivals {
 public:
  void add(Stretch stretch) {
    {
      const std::lock_guard lock(mutex_);
      stretches_.push_back(std::move(stretch));
    }
    any_.notify_one();
  }
  std::vector<Stretch> wait(Nanos until) {
    std::unique_lock lock(mutex_);
    any_.wait_until(lock, to_time_point(until), [this] { return !stretches_.empty(); });
    return std::exchange(stretches_, {});
  }

 private:
  std::mutex mutex_;
  std::condition_variable any_;
  std::vector<Stretch> stretches_;  // guarded by mutex_
};

// Short reads share a huge page.
class Landing {
 public:
  explicit Landing(DiskMemories& memories) : memories_(memories) {}
  bool give_memory(Stretch* stretch) {
    if (left_.size() < stretch->length) {
      try {
        memory_ = memories_.take(std::max(stretch->length, kDiskPage));
      } catch (const std::bad_alloc&) {
        return false;
      }
      left_ = memory_->bytes();
    }
    stretch->owner = memory_;
    stretch->bytes = left_.first(stretch->length);
    left_ = left_.subspan(stretch->length);
    return true;
  }

 private:
  DiskMemories& memories_;
  std::shared_ptr<DiskMemory> memory_;
  std::span<uint8_t> left_;
};

// Counts a call among the readers of its blocks' regions.
class Reading {
 public:
  Reading(Disks& disks, std::span<const DiskFound> blocks) : disks_(disks), blocks_(blocks) {
    count(1);
  }
  ~Reading() { count(-1); }
  Reading(const Reading&) = delete;
  Reading& operator=(const Reading&) = delete;

 private:
  void count(int change) {
    for (size_t i = 0; i < blocks_.size(); ++i) {
      const DiskRef ref = blocks_[i].ref;
      if (i == 0 || ref.region != blocks_[i - 1].ref.region || ref.disk != blocks_[i - 1].ref.disk)
        disks_.disk(ref.disk).add_readers(ref.region, change);
    }
  }
  Disks& disks_;
  const std::span<const DiskFound> blocks_;
};

}  // namespace

void Disks::read(std::span<const DiskFound> wanted, Nanos deadline, const TakeBytes& take,
                 const std::function<bool()>& stopped, const std::function<size_t()>& prepare) {
  const Reading reading(*this, wanted);
  const auto arrivals = std::make_shared<Arrivals>();
  Landing landing(*common_->memories);
  std::vector<bool> taken(wanted.size());
  std::vector<uint64_t> in_flight(size());  // bytes, by disk
  const auto awaited = [&] {                // Nobody waits for a disk that has gone off.
    uint64_t bytes = 0;
    for (const auto& disk : disks_) bytes += disk->on() ? in_flight[disk->number()] : 0;
    return bytes;
  };
  size_t next = 0;
  const auto start_more = [&] {
    std::vector<Regions::Requests> out(size());
    while (next < wanted.size() && awaited() < kReadWindow) {
      Stretch stretch = stretch_at(wanted, next);
      const Regions& disk = *disks_[stretch.disk];
      const Regions::Source source = disk.source_of(wanted[next].ref);
      next = stretch.end;
      in_flight[stretch.disk] += stretch.length;
      if (source.offset && landing.give_memory(&stretch)) {
        stretch.from_disk = true;
        out[stretch.disk].push_back({disk.file().descriptor(), false,
                                     *source.offset + stretch.offset, stretch.bytes,
                                     [arrivals, stretch](int error) mutable {
                                       stretch.error = error;
                                       arrivals->add(std::move(stretch));
                                     }});
        continue;
      }
      stretch.owner = source.memory;
      if (source.memory != nullptr)
        stretch.bytes = source.memory->bytes().subspan(stretch.offset, stretch.length);
      arrivals->add(std::move(stretch));
    }
    for (const auto& disk : disks_) disk->start(std::move(out[disk->number()]));
  };
  start_more();
  if (prepare) wanted = wanted.first(prepare());
  for (size_t left = wanted.size(); left > 0; start_more()) {
    for (const Stretch& stretch : arrivals->wait(std::min(deadline, monotonic_now() + kLook))) {
      Regions& disk = *disks_[stretch.disk];
      in_flight[stretch.disk] -= stretch.length;
      if (stretch.from_disk) disk.count_read(stretch.length, stretch.error);
      const bool came = stretch.error == 0 && !stretch.bytes.empty();
      for (size_t i = stretch.first; i < std::min(stretch.end, wanted.size()); ++i, --left) {
        taken[i] = true;
        const uint64_t at = wanted[i].offset - stretch.offset;
        take(i, came ? stretch.bytes.subspan(at, wanted[i].record.length) : std::span<uint8_t>(),
             stretch.error != 0 && disk.on());
      }
    }
    const bool no_more = next >= wanted.size() && awaited() == 0;
    if (no_more || monotonic_now() >= deadline || (stopped && stopped())) break;
  }
  for (size_t i = 0; i < wanted.size(); ++i) {
    if (!taken[i]) take(i, {}, false);
  }
}

}  // namespace kvstore
