#include "gpu/move_table.h"

#include <algorithm>
#include <bit>
#include <cstring>

namespace kvstore {
namespace {

kernel::Divisor divisor(uint64_t value) {
  return {UINT64_MAX / value, static_cast<kernel::u32>(value)};
}

bool same_form(const kernel::Shape& a, const kernel::Shape& b) {
  return a.piece_bytes.value == b.piece_bytes.value && std::ranges::equal(a.strides, b.strides) &&
         std::ranges::equal(a.counts, b.counts, {}, &kernel::Divisor::value,
                            &kernel::Divisor::value);
}

}  // namespace

MoveTable::MoveTable(std::span<const BlockSpan> spans, FlatStride flat) : flat_(flat) {
  moves_.reserve(spans.size());
  for (const BlockSpan& span : spans) {
    const Shapes shapes = shapes_of(*span.block);
    for (size_t shape = shapes.first; shape < shapes.end; ++shape) {
      const uint64_t first = std::max<uint64_t>(span.first, shapes_[shape].first_byte);
      const uint64_t end = std::min(span.first + span.bytes, extents_[shape].end_byte);
      if (first >= end) continue;
      const uint64_t offsets = extents_[shape].offsets | span.block->origin() | span.flat | first |
                               end | flat.width | flat.stride | sizeof(kernel::Word16);
      const uint32_t word = 1U << std::countr_zero(offsets);
      const uint32_t first_tile = num_tiles_;
      num_tiles_ += ((end - first) / word + kernel::kTileWords - 1) / kernel::kTileWords;
      moves_.push_back({span.block->origin(), span.flat, static_cast<uint32_t>(first),
                        static_cast<uint32_t>(end), first_tile, num_tiles_,
                        static_cast<uint32_t>(shape), word});
    }
  }
}

MoveTable::Shapes MoveTable::shapes_of(const BlockMemory& block) {
  const auto [known, is_new] = known_.try_emplace(block.runs());
  if (!is_new) return known->second;
  const size_t first = shapes_.size();
  if (block.runs() == nullptr) {
    // The block is contiguous. Describe it as one array of the maximum length, so that contiguous
    // blocks of any size can share the same table entry.
    add_run({0, kernel::kBytesMax, {}}, first);
  } else {
    for (const StridedRun& run : *block.runs()) add_run(run, first);
  }
  return known->second = {first, shapes_.size()};
}

// Adds a strided array to the table. If it has more dimensions than the kernel supports (kDims), it
// is split into several smaller arrays.
void MoveTable::add_run(const StridedRun& run, size_t first_shape) {
  if (run.piece_bytes == 0) return;
  const bool follows = shapes_.size() > first_shape;
  kernel::Shape shape{};
  shape.piece_bytes = divisor(run.piece_bytes);
  shape.first_byte = follows ? static_cast<uint32_t>(extents_.back().end_byte) : 0;
  shape.first_base = static_cast<uint32_t>(bases_.size());
  const size_t inner = std::min<size_t>(run.dims.size(), kernel::kDims);
  for (size_t i = 0; i < kernel::kDims; ++i) {
    const auto dim = i < inner ? run.dims[run.dims.size() - 1 - i] : StridedRun::Dim{1, 0};
    shape.counts[i] = divisor(dim.count);
    shape.strides[i] = static_cast<uint64_t>(dim.stride);
  }
  if (!follows || !same_form(shape, shapes_.back())) {
    shapes_.push_back(shape);
    extents_.push_back({shape.first_byte, shape.first_byte | run.piece_bytes});
  }
  extents_.back().end_byte += run.bytes();
  extents_.back().offsets |= run.base;
  for (const auto& dim : run.dims) extents_.back().offsets |= static_cast<uint64_t>(dim.stride);
  add_bases(run.base, std::span(run.dims).first(run.dims.size() - inner));
}

void MoveTable::add_bases(uint64_t base, std::span<const StridedRun::Dim> outer) {
  if (outer.empty()) return bases_.push_back(base);
  for (uint64_t i = 0; i < outer[0].count; ++i)
    add_bases(base + i * static_cast<uint64_t>(outer[0].stride), outer.subspan(1));
}

uint64_t MoveTable::bytes() const {
  return std::span(moves_).size_bytes() + std::span(shapes_).size_bytes() +
         std::span(bases_).size_bytes();
}

kernel::Launch MoveTable::write(uint8_t* host, uint64_t device, bool to_gpu) const {
  uint64_t used = 0;
  const auto add = [&](const auto& array) {
    const uint64_t at = used;
    used += std::span(array).size_bytes();
    std::memcpy(host + at, array.data(), used - at);
    return device + at;
  };
  kernel::Launch launch{};
  launch.moves = add(moves_);
  launch.shapes = add(shapes_);
  launch.bases = add(bases_);
  launch.flat_width = divisor(flat_.width == 0 ? kernel::kBytesMax : flat_.width);
  launch.flat_stride = flat_.stride;
  launch.num_moves = static_cast<uint32_t>(moves_.size());
  launch.num_tiles = num_tiles_;
  launch.to_gpu = to_gpu ? 1 : 0;
  return launch;
}

}  // namespace kvstore
