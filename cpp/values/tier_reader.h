// The caller's side of a read of many blocks from a lower tier. The tier calls it on the caller's thread.
#pragma once

#include <functional>
#include <memory>
#include <optional>
#include <span>
#include <vector>

#include "values/types.h"

namespace kvstore {

struct TierReader {
  // A device may write a block straight into these pieces, and fill them beyond the block's end.
  // The tier holds `owner` for as long as that can happen, which may be after the read has returned.
  struct Target {
    std::vector<std::span<uint8_t>> pieces;
    std::shared_ptr<void> owner;
  };
  enum class Result : uint8_t {
    kBuffered,  // The block is in `bytes`.
    kInTarget,
    kMissed,  // The block is late, or has left the tier.
    kLost     // The device has failed to read the block.
  };

  Nanos deadline = kNever;
  // It is called once for each block that was prepared, in any order.
  std::function<void(size_t block, Result, std::span<const uint8_t> bytes)> take;
  // It is called for the blocks in order, before their reads. Without a target, no further one is read.
  std::function<std::optional<Target>(size_t block)> prepare = [](size_t) { return Target{}; };
  std::function<bool()> stopped = [] { return false; };
};

}  // namespace kvstore
