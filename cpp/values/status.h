// Status is the result for one item of a batch. Two outcomes get separate codes only if a caller
// would handle them differently. Python's `kvstore.Status` has the same values, which a test
// checks.
#pragma once

#include <cstdint>

namespace kvstore {

enum class Status : uint8_t {
  kOk = 0,              // The operation succeeded, and the byte count is the block's length.
  kExists = 1,          // A put found the key already stored; the first writer wins.
  kMiss = 2,            // The block is not stored here.
  kOutOfSpace = 3,      // No space was freed in time, or no block could be evicted.
  kCorrupt = 4,         // A checksum did not match.
  kUnavailable = 5,     // The block's node was unreachable, or the read lease was revoked.
  kTimedOut = 6,        // The deadline passed before the operation finished.
  kCancelled = 7,       // The caller cancelled the operation.
  kOutcomeUnknown = 8,  // The reply was lost, so the operation may or may not have happened.
  kStale = 9,           // The namespace was cleared after the keys were computed.
};

inline constexpr int kStatusCount = 10;

}  // namespace kvstore
