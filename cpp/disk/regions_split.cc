// This file finds room for the fragments of a split block (split_blocks.h).
//
// The block gets one buffer of its own size, which serves as the write buffer of all its regions.
// Those regions take no other block meanwhile, and are written as soon as the block is committed.
#include <algorithm>
#include <utility>

#include "disk/regions.h"

namespace kvstore {

std::optional<Regions::Room> Regions::reserve_split(uint64_t length, Reach reach) {
  if (wanted_room_ != 0) return std::nullopt;
  split_bytes_ = disk_aligned(length);
  SplitBlocks::Split planned{0, length, {}};
  std::vector<Region::Gaps> gaps;  // gaps[i] belongs to ready_[i].
  for (uint64_t start = 0; start < length;) {
    const size_t index = gaps.size(), num_before = planned.fragments.size();
    const Region::Gaps& found = gaps.emplace_back(ready_gaps(index, split_bytes_));
    if (found.empty()) {
      if (reach != Reach::kEvictions) return std::nullopt;
      wanted_room_ = ready_bytes() + length - start;
      common_->want_work();
      return std::nullopt;
    }
    for (auto gap = found.rbegin(); gap != found.rend() && start < length; ++gap) {
      if (gap->bytes < std::min(rule_.fragment_min(), length - start)) break;
      const auto bytes = static_cast<uint32_t>(std::min<uint64_t>(gap->bytes, length - start));
      planned.fragments.push_back({start, bytes, {ready_[index]}});
      start += bytes;
    }
    regions_[ready_[index]].prepare(planned.fragments.size() - num_before);
  }
  const auto memory = common_->memories->take(split_bytes_);
  const uint32_t number = splits_.add(std::move(planned));

  // Nothing below allocates, so a failure cannot leave some of the regions open.
  for (Region::Gaps& of_region : gaps) open_region(std::move(of_region), memory, split_bytes_);
  SplitBlocks::Split& split = splits_.at(number);
  for (auto& [start, bytes, at] : split.fragments) {
    at.position = *regions_[at.region].reserve(disk_aligned(bytes), start);
    place_at(at).split = number;
    count_buffer(regions_[at.region], bytes);
  }
  const Block first = split.fragments.front().at;
  split.id = regions_[first.region].generation;
  return Room{
      {split.id, first.region, first.position, number_}, memory->bytes().first(length), memory};
}

bool Regions::evicts_for_split() const {
  const std::lock_guard lock(mutex_);
  return on() && wanted_room_ != 0;
}

uint64_t Regions::ready_bytes() const {
  uint64_t bytes = 0;
  for (const uint32_t number : ready_) bytes += regions_[number].room_bytes;
  return bytes;
}

// A disk keeps room for two more split blocks, as far as that costs little of its capacity.
uint64_t Regions::room_for_splits() const {
  constexpr uint64_t kCapacityShare = 128;
  return std::min(2 * split_bytes_, regions_.size() * file_->region_bytes() / kCapacityShare);
}

std::vector<DiskFound> Regions::fragments_of(DiskRef ref) const {
  const std::lock_guard lock(mutex_);
  std::vector<DiskFound> fragments;
  if (place(ref) == nullptr) return fragments;
  for_each_fragment(ref, [&](Block at) {
    fragments.push_back({ref_of(at), place_at(at).offset, {}});
    fragments.back().record.length = place_at(at).length;
  });
  return fragments;
}

void Regions::restore_splits(const Know& know) {
  std::unique_lock lock(mutex_);
  for (const uint32_t number : splits_.end_restore()) {
    const bool is_complete = splits_.at(number).is_complete();
    const DiskRef ref = ref_of(splits_.at(number).fragments.front().at);
    ++usage_.blocks;
    lock.unlock();
    if (!is_complete || !know(ref, find(ref, nullptr)->record)) erase(ref);
    lock.lock();
  }
}

}  // namespace kvstore
