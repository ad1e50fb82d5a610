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
  // A Target is memory that the tier may read a block into directly, possibly writing past the
  // block's end within `pieces`. The tier keeps `owner` alive until the I/O completes, which may be
  // after read() has returned.
  struct Target {
    std::vector<std::span<uint8_t>> pieces;
    std::shared_ptr<void> owner;
  };
  enum class Result : uint8_t {
    kBuffered,  // The block's data is passed to take() as `bytes`.
    kInTarget,
    kMissed,  // The read timed out, or the block is no longer in the tier.
    kLost     // The read failed with an I/O error.
  };

  Nanos deadline = kNever;
  // The tier calls take() once with the result of each prepared block, in any order.
  std::function<void(size_t block, Result, std::span<const uint8_t> bytes)> take;
  // The tier calls prepare() for each block in order, to get its destination. Returning nullopt
  // skips that block and all later ones.
  std::function<std::optional<Target>(size_t block)> prepare = [](size_t) { return Target{}; };
  std::function<bool()> stopped = [] { return false; };
};

}  // namespace kvstore
