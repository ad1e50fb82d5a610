// This file compacts ("packs") a disk region whose free space is too fragmented for a large block.
// Blocks move on disk only during compaction.
//
// Compaction copies a disk region's live blocks into a buffer, and writes them back without gaps.
// During the write, clients read those blocks from the buffer. Finally, the new offsets are saved
// in the journal.
//
// It is safe to delete a block while compaction moves it. The journal identifies a deleted block by
// its index, which the move does not change.
//
// A crash during compaction loses the region's blocks, because the journal does not list them then.
#include <algorithm>

#include "disk/disks.h"

namespace kvstore {

bool Disks::pack(const Regions::Leaving& leaving, Nanos deadline) {
  Regions& disk = *disks_[leaving.disk];
  const std::vector<DiskFound> blocks = disk.blocks_to_pack(leaving.region);
  if (blocks.empty()) return false;
  std::vector<DiskFound> packed = blocks;
  uint32_t bytes = 0;
  for (DiskFound& block : packed) {
    block.offset = bytes;
    bytes += static_cast<uint32_t>(disk_aligned(block.record.length));
  }
  auto memory = common_->memories->take(region_bytes());
  if (!admission_->spend(bytes, monotonic_now())) return false;
  size_t num_done = 0;
  const auto take = [&](size_t i, TierReader::Result, std::span<const uint8_t> read) {
    std::ranges::copy(read, memory->bytes().data() + packed[i].offset);
    if (!read.empty() || !disk.find(blocks[i].ref, nullptr)) ++num_done;
  };
  read(blocks, {deadline, take});
  if (num_done < blocks.size()) {
    admission_->refund(bytes);
    return false;
  }
  disk.write_packed(packed, std::move(memory), bytes);
  return true;
}

std::vector<DiskFound> Regions::blocks_to_pack(uint32_t number) const {
  const std::lock_guard lock(mutex_);
  const Region& region = regions_[number];
  std::vector<DiskFound> blocks;
  if (region.packed_for == 0 || region.state != State::kLeaving) return blocks;
  for (uint32_t position = 0; position < region.places.size(); ++position) {
    if (const Place& place = region.places[position]; place.live())
      blocks.push_back(
          {{place.generation, number, position, number_}, place.offset, region.record(place)});
  }
  std::ranges::sort(blocks, {}, &DiskFound::offset);
  return blocks;
}

void Regions::write_packed(std::span<const DiskFound> blocks, std::shared_ptr<DiskMemory> memory,
                           uint32_t bytes) {
  const uint32_t number = blocks.front().ref.region;
  Requests out;
  {
    const std::lock_guard lock(mutex_);
    Region& region = regions_[number];
    region.unwritten = {{bytes, 0}};
    region.memory = std::move(memory);
    count_buffer(region, file_->region_bytes());
    for (const DiskFound& block : blocks) region.places[block.ref.position].offset = block.offset;
    leaving_.erase(std::ranges::find(leaving_, number));
    write_out(number, &out);
  }
  start(std::move(out));
}

}  // namespace kvstore
