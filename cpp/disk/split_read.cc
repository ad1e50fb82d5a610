#include "disk/split_read.h"

#include <algorithm>
#include <new>
#include <utility>

namespace kvstore {
namespace {

// Returns the part of a block's destination that begins at `start`.
TierReader::Target part_of_target(const TierReader::Target& whole, uint64_t start, uint64_t bytes) {
  TierReader::Target part{{}, whole.owner};
  for (const std::span<uint8_t> piece : whole.pieces) {
    const uint64_t skipped = std::min<uint64_t>(start, piece.size());
    const uint64_t taken = std::min<uint64_t>(bytes, piece.size() - skipped);
    if (taken > 0) part.pieces.push_back(piece.subspan(skipped, taken));
    start -= skipped;
    bytes -= taken;
  }
  return part;
}

}  // namespace

SplitRead::SplitRead(const Disks& disks, DiskMemoryPool& memories,
                     std::span<const DiskFound> blocks, const TierReader& reader)
    : memories_(memories), blocks_(blocks), reader_(reader) {
  for (size_t i = 0; i < blocks.size(); ++i) {
    std::vector<DiskFound> found;
    if (blocks[i].is_split()) found = disks.of(blocks[i].ref).fragments_of(blocks[i].ref);
    // A split block that has been erased has no fragments, and is missed like any erased block.
    if (found.empty()) found.push_back(blocks[i]);
    uint64_t start = 0;
    for (const DiskFound& fragment : found) {
      fragments_.push_back(fragment);
      origins_.push_back({i, start});
      start += fragment.record.length;
    }
  }
}

TierReader SplitRead::fragment_reader() {
  return {reader_.deadline, std::bind_front(&SplitRead::take, this),
          std::bind_front(&SplitRead::prepare, this), reader_.stopped};
}

std::optional<TierReader::Target> SplitRead::prepare(size_t fragment) {
  const auto [block, start] = origins_[fragment];
  if (!blocks_[block].is_split()) return reader_.prepare(block);
  if (start == 0) {
    auto target = reader_.prepare(block);
    if (!target) return std::nullopt;
    gathering_[block] = {std::move(*target), blocks_[block].record.length};
  }
  Gathering& whole = gathering_.at(block);
  if (whole.target.pieces.empty()) {
    try {
      const auto memory = memories_.take(disk_aligned(whole.missing_bytes));
      whole.target = {{memory->bytes()}, memory};
      whole.result = Result::kBuffered;
    } catch (const std::bad_alloc&) {
      return std::nullopt;  // end() reports the block as missed.
    }
  }
  return part_of_target(whole.target, start, disk_aligned(fragments_[fragment].record.length));
}

void SplitRead::take(size_t fragment, Result result, std::span<const uint8_t> bytes) {
  const auto [block, start] = origins_[fragment];
  if (!blocks_[block].is_split()) return reader_.take(block, result, bytes);
  Gathering& whole = gathering_.at(block);
  const TierReader::Target target = part_of_target(whole.target, start, bytes.size());
  for (const std::span<uint8_t> piece : target.pieces) {
    std::ranges::copy(bytes.first(piece.size()), piece.data());
    bytes = bytes.subspan(piece.size());
  }
  if (result == Result::kMissed || result == Result::kLost) whole.result = result;
  whole.missing_bytes -= fragments_[fragment].record.length;
  if (whole.missing_bytes > 0) return;
  if (whole.result == Result::kBuffered)
    bytes = whole.target.pieces[0].first(blocks_[block].record.length);
  reader_.take(block, whole.result, bytes);
  gathering_.erase(block);
}

void SplitRead::end() {
  for (const auto& [block, whole] : std::exchange(gathering_, {}))
    reader_.take(block, Result::kMissed, {});
}

}  // namespace kvstore
