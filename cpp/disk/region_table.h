// RegionTable lists the blocks of one disk region, and serializes that list for the journal.
// docs/ssd.md describes the format.
#pragma once

#include <cstdint>
#include <deque>
#include <string>
#include <string_view>
#include <vector>

#include "values/types.h"

namespace kvstore {

// StampClock converts last-access times to and from wall-clock time, so that they survive a
// restart.
struct StampClock {
  // `batch` and `wall` are the same instant on two clocks: the node's LRU clock, and the wall clock
  // in microseconds. If both are 0, last-access times are not saved.
  uint64_t batch = 0, wall = 0;
};

struct RegionTable {
  // This struct says which part of a split block (split_blocks.h) a line describes.
  struct Fragment {
    // A new block's id is the generation in which the first fragment's region took the block. No fragment's
    // region has a lower generation, so an id is not reused while the journal lists one of them.
    uint64_t id = 0;
    uint64_t start = 0, block_length = 0;
  };
  struct Line {
    bool is_fragment() const { return fragment.id != 0; }

    uint32_t position = 0;
    uint32_t offset = 0;
    BlockRecord record;  // A fragment has its own length, but its block's checksums.
    Fragment fragment{};
  };
  uint64_t generation = 0;
  std::vector<Line> lines;
  // After decode(), each block's `record.space` points to a namespace digest. `spaces` owns those
  // strings.
  std::deque<std::string> spaces;

  std::string encode() const;
  // Returns false if the bytes are corrupt or have an unknown format.
  bool decode(std::string_view bytes);
  // Serializes the metadata that can change after a region is written: last-access times,
  // replication factors and persistent pins.
  std::string encode_metadata(const StampClock& clock) const;
  // Loads metadata that encode_metadata() has serialized. Metadata for an older version of the
  // region is ignored.
  void decode_metadata(std::string_view bytes, const StampClock& clock);
};

}  // namespace kvstore
