// Status is the result for one block of a batch operation. Two outcomes get separate codes only if
// a caller would handle them differently. A test checks that Python's `kvstore.Status` has the same
// values.
#pragma once

#include <cstdint>

namespace kvstore {

enum class Status : uint8_t {
  // The operation succeeded. The byte count returned with this status is the block's length.
  kOk = 0,
  kExists = 1,          // The key is already stored, so the put kept the existing value.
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
