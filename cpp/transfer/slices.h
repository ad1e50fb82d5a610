// A large get or write is cut once into slices of consecutive blocks. The client's window
// (memory/window.h) moves several slices at a time, and begins them in the order of their blocks.
// Threads: any thread may call these functions.
#pragma once

#include "memory/window.h"
#include "transfer/transport.h"

namespace kvstore {

// A slice that runs beside others has at least kSliceBytesMin, which is worth a request and a
// zero-copy send. It has at most kSliceBytesMax, which bounds each lane's staging buffer, and the
// time for which a slow connection holds the others up.
inline constexpr uint64_t kSliceBytesMin = uint64_t{2} << 20, kSliceBytesMax = uint64_t{8} << 20;

struct Slice {
  size_t first = 0, count = 0;
  std::optional<size_t> path{};  // If the node has several network paths, the slice takes this one.
};

// A Slicing is the cut of one transfer.
struct Slicing {
  size_t lanes = 1;
  // `next` returns a lane's next slice, or an empty one that ends the lane. It is thread-safe. It is
  // null if the whole transfer is one slice.
  std::function<Slice(size_t lane)> next{};
};

// Cuts blocks of these lengths so that up to `lanes` lanes end together. Only a single block can
// make a slice larger than `bytes_max`.
Slicing even_slices(std::span<const uint64_t> lengths, size_t lanes, uint64_t bytes_max);
// Returns the size limit of a slice that moves alone, directly into `blocks`.
uint64_t slice_bytes_max(const Memories& blocks, const CallLimits& limits);

// Calls `fetch` for each slice, and merges the results. No slice begins after another one has timed
// out or was cancelled, so that a hung node costs the timeout only once.
GetOutcome get_in_slices(Window& window, const Slicing& slicing, const Memories& blocks,
                         const CallLimits& limits, const Fetch& fetch);

}  // namespace kvstore
