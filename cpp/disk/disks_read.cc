// This file implements Disks::read(), which reads many blocks concurrently for promotion to DRAM.
// Blocks that are not on disk yet are served from their region's write buffer.
#include <algorithm>
#include <new>
#include <utility>

#include "disk/split_read.h"

namespace kvstore {
namespace {

// A read() call submits no more requests while it has this many bytes in flight.
constexpr uint64_t kReadWindow = uint64_t{32} << 20;
constexpr Nanos kCancelPollInterval =
    50 * kMillisecond;  // A waiting read checks for cancellation this often.

// Blocks that are adjacent on disk, as those of one prompt usually are, are read with a single
// request of up to this size.
constexpr uint64_t kJoinedMax = uint64_t{512} << 10;

// A block's destination may consist of many memory ranges, and each range needs its own disk read.
// If the average range is below kDirectBytesMin, it is cheaper to read once into a bounce buffer
// and copy.
constexpr uint64_t kDirectBytesMin = uint64_t{128} << 10;
// Disk reads are submitted in batches of about this many bytes. The disk can then work on one batch
// while memory is allocated for the next.
constexpr uint64_t kSubmitBatchBytes = uint64_t{2} << 20;

using Result = TierReader::Result;

// A ReadChunk is a group of blocks that are adjacent on disk and are read together. [first, end)
// are their indices in the list passed to read().
struct ReadChunk {
  size_t first = 0;
  size_t end = 0;
  uint32_t disk = 0;
  uint64_t offset = 0;  // The offset is relative to the start of the region.
  uint64_t length = 0;
  std::shared_ptr<void> owner{};
  std::span<uint8_t> bytes{};
  Result result = Result::kMissed;  // The result is valid only if `error` is 0.
  bool from_disk = false;
  int error = 0;
};

// Returns the memory ranges for reading a block straight into `target`. Returns an empty list if
// they are too small or misaligned for direct I/O.
std::vector<std::span<uint8_t>> direct_pieces(const TierReader::Target& target, uint64_t length) {
  std::vector<std::span<uint8_t>> pieces;
  if (length < kDirectBytesMin * target.pieces.size()) return {};
  for (size_t i = 0; i < target.pieces.size() && length > 0; ++i) {
    const auto piece = target.pieces[i].first(std::min(length, target.pieces[i].size()));
    if ((reinterpret_cast<uintptr_t>(piece.data()) | piece.size()) % kDiskAlign != 0) return {};
    pieces.push_back(piece);
    length -= piece.size();
  }
  if (length > 0) return {};
  return pieces;
}

// This class collects the completed disk reads of one read() call. The I/O callbacks hold a
// shared_ptr to it, because a slow disk may complete a request after read() has returned.
class Arrivals {
 public:
  struct Awaited {
    ReadChunk chunk;
    size_t num_requests = 1;
  };
  void end_request(Awaited& awaited, int error) {
    {
      const std::lock_guard lock(mutex_);
      if (error != 0) awaited.chunk.error = error;
      if (--awaited.num_requests > 0) return;
      chunks_.push_back(std::move(awaited.chunk));
    }
    any_.notify_one();
  }
  std::vector<ReadChunk> wait(Nanos until) {
    std::unique_lock lock(mutex_);
    any_.wait_until(lock, to_time_point(until), [this] { return !chunks_.empty(); });
    return std::exchange(chunks_, {});
  }

 private:
  std::mutex mutex_;
  std::condition_variable any_;
  std::vector<ReadChunk> chunks_;  // mutex_ guards this list.
};

// This class hands out bounce buffers for disk reads. Small reads share one huge page.
class Landing {
 public:
  explicit Landing(DiskMemoryPool& memories) : memories_(memories) {}
  bool give_memory(ReadChunk* chunk) {
    if (left_.size() < chunk->length) {
      try {
        memory_ = memories_.take(std::max(chunk->length, kDiskHugePageBytes));
      } catch (const std::bad_alloc&) {
        return false;
      }
      left_ = memory_->bytes();
    }
    chunk->owner = memory_;
    chunk->bytes = left_.first(chunk->length);
    left_ = left_.subspan(chunk->length);
    return true;
  }

 private:
  DiskMemoryPool& memories_;
  std::shared_ptr<DiskMemory> memory_;
  std::span<uint8_t> left_;
};

// DiskRead holds the state of one Disks::read() call.
class DiskRead {
 public:
  DiskRead(Disks& disks, DiskMemoryPool& memories, std::span<const DiskFound> wanted,
           const TierReader& reader)
      : disks_(disks), wanted_(wanted), reader_(reader), landing_(memories) {}

  void run() {
    while (monotonic_now() < reader_.deadline && !reader_.stopped()) {
      start_more();
      if (next_ == wanted_.size() && awaited_bytes() == 0) break;
      const Nanos until = std::min(reader_.deadline, monotonic_now() + kCancelPollInterval);
      for (const ReadChunk& chunk : arrivals_->wait(until)) hand_over(chunk);
    }
    for (size_t i = 0; i < next_; ++i) {
      if (!taken_[i]) reader_.take(i, Result::kMissed, {});
    }
  }

 private:
  // Returns how many bytes are still being read. Offline disks are ignored, since they may never
  // answer.
  uint64_t awaited_bytes() const {
    uint64_t bytes = 0;
    for (size_t i = 0; i < disks_.size(); ++i) bytes += disks_.disk(i).on() ? in_flight_[i] : 0;
    return bytes;
  }

  std::optional<TierReader::Target> prepare_next() {
    auto target = reader_.prepare(next_);
    if (target) ++next_;
    if (!target) wanted_ = wanted_.first(next_);
    return target;
  }

  void start_more() {
    while (next_ < wanted_.size() && awaited_bytes() < kReadWindow) {
      std::vector<Regions::Requests> requests(disks_.size());
      for (uint64_t bytes = 0; next_ < wanted_.size() && bytes < kSubmitBatchBytes;)
        bytes += add_chunk(&requests[wanted_[next_].ref.disk]);
      for (size_t i = 0; i < disks_.size(); ++i) disks_.disk(i).start(std::move(requests[i]));
    }
  }

  // Adds I/O requests for the next block and for blocks adjacent to it on disk. Returns the number
  // of bytes to be read.
  uint64_t add_chunk(Regions::Requests* requests) {
    const DiskFound& block = wanted_[next_];
    const auto target = prepare_next();
    if (!target) return 0;
    const Regions& disk = disks_.of(block.ref);
    const Regions::Source source = disk.source_of(block);
    ReadChunk chunk{next_ - 1, next_, block.ref.disk, block.offset,
                    disk_aligned(block.record.length)};
    std::vector<std::span<uint8_t>> pieces;
    if (source.memory != nullptr) {
      chunk.owner = source.memory;
      chunk.bytes = source.memory->bytes().subspan(source.in_buffer, chunk.length);
      chunk.result = Result::kBuffered;
    } else if (source.offset) {
      pieces = give_destination(*target, &chunk);
    }
    chunk.from_disk = !pieces.empty();
    const auto awaited = std::make_shared<Arrivals::Awaited>(
        Arrivals::Awaited{chunk, std::max<size_t>(1, pieces.size())});
    const auto done = [arrivals = arrivals_, awaited](int error) {
      arrivals->end_request(*awaited, error);
    };
    uint64_t offset = source.offset.value_or(0) + chunk.offset;
    for (const auto piece : pieces) {
      requests->push_back({disk.file().descriptor(), false, offset, piece, done});
      offset += piece.size();
    }
    if (pieces.empty()) done(0);
    in_flight_[chunk.disk] += chunk.length;
    return chunk.length;
  }

  // Returns the memory to read into: the block's destination if possible, or else a bounce buffer.
  std::vector<std::span<uint8_t>> give_destination(const TierReader::Target& target,
                                                   ReadChunk* chunk) {
    if (auto pieces = direct_pieces(target, chunk->length); !pieces.empty()) {
      chunk->owner = target.owner;
      chunk->result = Result::kInTarget;
      return pieces;
    }
    join_neighbours(chunk);
    if (!landing_.give_memory(chunk)) return {};
    chunk->result = Result::kBuffered;
    return {chunk->bytes};
  }

  // Extends a disk read to cover adjacent blocks. The read can grow in either direction, because a
  // prompt's blocks are written to disk in reverse order.
  void join_neighbours(ReadChunk* chunk) {
    const DiskRef first = wanted_[chunk->first].ref;
    for (; next_ < wanted_.size(); chunk->end = next_) {
      const DiskFound& block = wanted_[next_];
      const uint64_t length = disk_aligned(block.record.length);
      const bool beside =
          block.ref.disk == first.disk && block.ref.region == first.region &&
          block.ref.generation == first.generation &&
          (block.offset == chunk->offset + chunk->length || block.offset + length == chunk->offset);
      if (!beside || chunk->length + length > kJoinedMax || !prepare_next()) return;
      chunk->offset = std::min<uint64_t>(chunk->offset, block.offset);
      chunk->length += length;
    }
  }

  void hand_over(const ReadChunk& chunk) {
    Regions& disk = disks_.disk(chunk.disk);
    in_flight_[chunk.disk] -= chunk.length;
    if (chunk.from_disk) disk.count_read(chunk.length, chunk.error);
    for (size_t i = chunk.first; i < chunk.end; ++i) {
      const DiskFound& block = wanted_[i];
      Result result = chunk.error != 0 ? Result::kLost : chunk.result;
      // Reads take no lock on their blocks, so each block is checked again afterwards:
      //   1. A read of block X starts.
      //   2. X is evicted or moved, and another block overwrites its place.
      //   3. The read completes with the wrong bytes, so X must count as a miss.
      if (chunk.from_disk && !disk.source_of(block).offset) result = Result::kMissed;
      taken_[i] = true;
      reader_.take(i, result,
                   result == Result::kBuffered
                       ? chunk.bytes.subspan(block.offset - chunk.offset, block.record.length)
                       : std::span<uint8_t>());
    }
  }

  Disks& disks_;
  std::span<const DiskFound> wanted_;
  const TierReader& reader_;
  Landing landing_;
  const std::shared_ptr<Arrivals> arrivals_ = std::make_shared<Arrivals>();
  size_t next_ = 0;  // `next_` is the index in `wanted_` of the next block to start reading.
  std::vector<bool> taken_ = std::vector<bool>(wanted_.size());
  // in_flight_[i] is the number of bytes that this call is reading from disk i.
  std::vector<uint64_t> in_flight_ = std::vector<uint64_t>(disks_.size());
};

}  // namespace

void Disks::read(std::span<const DiskFound> wanted, const TierReader& reader) {
  DiskMemoryPool& memories = *common_->memories;
  if (std::ranges::none_of(wanted, &DiskFound::is_split))
    return DiskRead(*this, memories, wanted, reader).run();
  SplitRead split(*this, memories, wanted, reader);
  DiskRead(*this, memories, split.fragments(), split.fragment_reader()).run();
  split.end();
}

}  // namespace kvstore
