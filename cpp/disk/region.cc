#include "disk/region.h"

#include <algorithm>
#include <utility>

#include "disk/disk_heap.h"

namespace kvstore {

uint64_t DiskRegion::usable_bytes(const Gaps& gaps, uint64_t block_bytes) {
  uint64_t bytes = 0;
  for (const Range& gap : gaps) bytes += gap.bytes / block_bytes * block_bytes;
  return bytes;
}

uint64_t DiskRegion::bytes_of(DiskPlace::Fate fate) const {
  // The end of a large clear empties hundreds of regions at once. Scanning them all would stall
  // reads for 50 ms (the `pauses` benchmark).
  if (live == 0) return 0;
  uint64_t bytes = 0;
  for (const DiskPlace& place : places) bytes += place.fate == fate ? place.disk_bytes() : 0;
  return bytes;
}

DiskRegion::Gaps DiskRegion::find_gaps(uint64_t region_bytes, bool without_victims) const {
  std::vector<Range> taken{{0, static_cast<uint32_t>(region_bytes)}};
  for (const DiskPlace& place : places) {
    if (without_victims ? place.fate == DiskPlace::Fate::kRetained : place.live())
      taken.push_back({place.disk_bytes(), place.offset});
  }
  std::ranges::sort(taken, {}, &Range::offset);
  Gaps found;
  uint32_t end = 0;
  for (const Range& block : taken) {
    if (block.offset > end) found.insert({block.offset - end, end});
    end = std::max(end, block.offset + block.bytes);
  }
  return found;
}

void DiskRegion::prepare(size_t count) {
  places.reserve(live + count);
  unwritten.reserve(count);
  std::string used;
  used.reserve(tails.size());  // Reserving up front ensures that the loop below cannot throw.
  for (DiskPlace& place : places) {
    if (!place.live()) continue;
    const size_t before = std::exchange(place.tail, static_cast<uint32_t>(used.size()));
    used.append(tails, before, place.text_bytes);
  }
  free_with_pages(&tails);
  tails.swap(used);
}

std::optional<uint32_t> DiskRegion::reserve(uint64_t bytes, std::optional<uint64_t> in_buffer) {
  if (gaps.empty() || gaps.rbegin()->bytes < bytes) return std::nullopt;
  const auto fitting = gaps.lower_bound({static_cast<uint32_t>(bytes), 0});
  const Write room{static_cast<uint32_t>(bytes), fitting->offset,
                   in_buffer.value_or(fitting->offset)};
  while (next_position < places.size() && places[next_position].live()) ++next_position;
  if (next_position == places.size()) places.emplace_back();
  if (!unwritten.empty() && unwritten.back().offset + unwritten.back().bytes == room.offset) {
    unwritten.back().bytes += room.bytes;
  } else {
    unwritten.push_back(room);
  }
  auto rest = gaps.extract(fitting);
  rest.value() = {rest.value().bytes - room.bytes, room.offset + room.bytes};
  if (rest.value().bytes > 0) gaps.insert(std::move(rest));
  places[next_position].offset = room.offset;
  places[next_position].split = 0;
  ++open;
  return next_position++;
}

void DiskRegion::add(uint32_t position, const BlockRecord& record) {
  const auto tail = static_cast<uint32_t>(tails.size());
  tails.append(record.text);
  places[position] = {.key = record.key,
                      .space = record.space,
                      .used = record.used,
                      .generation = generation,
                      .part_bytes = record.part_bytes,
                      .version = record.version,
                      .length = static_cast<uint32_t>(record.length),
                      .offset = places[position].offset,
                      .tail = tail,
                      .text_bytes = static_cast<uint32_t>(record.text.size()),
                      .checksums = record.checksums,
                      .split = places[position].split,
                      .replicas = record.replicas,
                      .kept = record.kept,
                      .fate = DiskPlace::Fate::kRetained};
  ++live;
}

BlockRecord DiskRegion::record(const DiskPlace& place) const {
  return {.key = place.key,
          .space = place.space,
          .version = place.version,
          .length = place.length,
          .part_bytes = place.part_bytes,
          .checksums = place.checksums,
          .text = tails.substr(place.tail, place.text_bytes),
          .used = place.used,
          .replicas = place.replicas,
          .kept = place.kept};
}

RegionTable DiskRegion::table() const {
  RegionTable table;
  table.generation = written_generation;
  if (live == 0) return table;
  for (uint32_t position = 0; position < places.size(); ++position) {
    const DiskPlace& place = places[position];
    if (place.live() && !loses(place) && is_written(place))
      table.lines.push_back({position, place.offset, record(place)});
  }
  return table;
}

}  // namespace kvstore
