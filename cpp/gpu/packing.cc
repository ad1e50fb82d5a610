#include "gpu/packing.h"

#include <algorithm>
#include <cstdlib>
#include <numeric>
#include <utility>

namespace kvstore {
namespace {

void add_copy(DeviceCopy copy, std::vector<DeviceCopy>* copies) {
  DeviceCopy* const last = copies->empty() ? nullptr : &copies->back();
  if (last != nullptr && last->device + last->bytes == copy.device &&
      last->host + last->bytes == copy.host) {
    last->bytes += copy.bytes;
  } else {
    copies->push_back(copy);
  }
}

}  // namespace

Packing::Packing(std::span<const BlockMemory> blocks, uint8_t* host) : blocks_(blocks) {
  on_host_.reserve(blocks.size());
  const BlockMemory::Runs* known = nullptr;
  for (const BlockMemory& block : blocks) {
    const BlockMemory::Runs* const runs = block.runs();
    if (runs != nullptr && runs != known) {
      layouts_.push_back(make_layout(*runs));
      known = runs;
    }
    layout_of_.push_back(runs == nullptr ? nullptr : &layouts_.back());
    starts_.push_back(host);
    if (runs == nullptr) {
      on_host_.emplace_back(reinterpret_cast<uintptr_t>(host), block.bytes());
    } else {
      on_host_.emplace_back(reinterpret_cast<uintptr_t>(host), layouts_.back().runs);
    }
    host += block.bytes();
  }
}

Packing::Layout Packing::make_layout(const BlockMemory::Runs& runs) {
  Layout layout;
  BlockMemory::Runs packed;
  uint64_t host = 0;
  for (const StridedRun& run : runs) {
    lay_out_run(run, host, &layout, &packed);
    host += run.bytes();
  }
  layout.runs = std::make_shared<const BlockMemory::Runs>(std::move(packed));
  return layout;
}

// Lays out one strided array in the staging buffer. The elements keep the order that they have in
// GPU memory, but the gaps between them are removed.
void Packing::lay_out_run(const StridedRun& run, uint64_t host, Layout* layout,
                          BlockMemory::Runs* runs) {
  std::vector<size_t> order(run.dims.size());
  std::iota(order.begin(), order.end(), 0);
  std::ranges::stable_sort(order, {}, [&](size_t i) { return std::abs(run.dims[i].stride); });
  Piece piece{run.base, host, run.piece_bytes};
  uint64_t packed = run.piece_bytes;
  uintptr_t base = host;
  std::vector<int64_t> shape(order.size()), strides(order.size());
  // `gapped` lists the array dimensions that have gaps in GPU memory. One DMA copy cannot span a
  // gap, so add_pieces() loops over these dimensions.
  std::vector<StridedRun::Dim> gapped;
  // steps[i] is the stride of dimension gapped[i] in the staging buffer.
  std::vector<uint64_t> steps;
  for (const size_t i : order) {
    const auto [count, stride] = run.dims[i];
    const int64_t distance = std::abs(stride);
    shape[i] = static_cast<int64_t>(count);
    strides[i] = static_cast<int64_t>(packed);
    if (stride < 0) {
      // DMA cannot reverse the order of elements, so a negative stride on the GPU stays negative in
      // the staging buffer.
      strides[i] = -strides[i];
      base += (count - 1) * packed;
      piece.device -= (count - 1) * static_cast<uint64_t>(distance);
    }
    if (gapped.empty() && static_cast<uint64_t>(distance) == packed) {
      piece.bytes *= count;
    } else {
      gapped.push_back({count, distance});
      steps.push_back(packed);
    }
    packed *= count;
  }
  add_pieces(piece, gapped, steps, &layout->pieces);
  append_run(runs, make_run(base, run.piece_bytes, shape, strides));
}

void Packing::add_pieces(Piece piece, std::span<const StridedRun::Dim> dims,
                         std::span<const uint64_t> steps, std::vector<Piece>* pieces) {
  if (dims.empty()) {
    pieces->push_back(piece);
    return;
  }
  const size_t inner = dims.size() - 1;
  for (uint64_t i = 0; i < dims[inner].count; ++i) {
    add_pieces(piece, dims.first(inner), steps.first(inner), pieces);
    piece.device += static_cast<uint64_t>(dims[inner].stride);
    piece.host += steps[inner];
  }
}

void Packing::add_copies(size_t block, uint64_t bytes, std::vector<DeviceCopy>* copies) const {
  const BlockMemory& memory = blocks_[block];
  uint8_t* const start = starts_[block];
  if (memory.runs() == nullptr) {
    add_copy({memory.origin(), start, bytes}, copies);
  } else if (bytes == memory.bytes()) {
    for (const Piece& piece : layout_of_[block]->pieces)
      add_copy({memory.origin() + piece.device, start + piece.host, piece.bytes}, copies);
  } else {
    // The caller wants only the start of the block. Add one DMA copy for each contiguous range in
    // that part.
    MemoryCursor device(memory, 0), host(on_host_[block], 0);
    while (bytes > 0) {
      const std::span<uint8_t> theirs = device.next(bytes);
      auto at = reinterpret_cast<uintptr_t>(theirs.data());
      const uintptr_t end = at + theirs.size();
      while (at < end) {
        const std::span<uint8_t> ours = host.next(end - at);
        add_copy({at, ours.data(), ours.size()}, copies);
        at += ours.size();
      }
      bytes -= theirs.size();
    }
  }
}

}  // namespace kvstore
