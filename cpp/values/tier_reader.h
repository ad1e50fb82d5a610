// TierReader holds the deadline and callbacks for reading a batch of blocks from a lower tier, such
// as the SSD. All callbacks run on the thread that requested the read.
#pragma once

#include <functional>
#include <memory>
#include <optional>
#include <span>
#include <vector>

#include "values/types.h"

namespace kvstore {

struct TierReader {
  // A Target is the destination memory for reading one block. The read may overwrite all of it,
  // even beyond the block's length.
  struct Target {
    std::vector<std::span<uint8_t>> pieces;
    // `owner` keeps the memory alive until the I/O completes, even if read() has timed out.
    std::shared_ptr<void> owner;
  };
  enum class Result : uint8_t {
    // The block was read into a temporary buffer, which is passed to the `take` callback.
    kBuffered,
    kInTarget,
    kMissed,  // The read timed out, or the block is no longer in the tier.
    kLost     // An I/O error made the block unreadable.
  };

  Nanos deadline = kNever;
  // This callback receives each block's result, in any order. It runs once for every block that the
  // `prepare` callback has accepted.
  std::function<void(size_t block, Result, std::span<const uint8_t> bytes)> take;
  // The tier calls prepare() for each block in order, to get its destination. Returning nullopt
  // skips that block and all later ones.
  std::function<std::optional<Target>(size_t block)> prepare = [](size_t) { return Target{}; };
  std::function<bool()> stopped = [] { return false; };
};

}  // namespace kvstore
