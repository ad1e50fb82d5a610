// What the journal says of one region: its blocks, in bytes. Documented in docs/ssd.md.
#pragma once

#include <cstdint>
#include <deque>
#include <string>
#include <string_view>
#include <vector>

#include "values/types.h"

namespace kvstore {

// A batch and the wall clock's microseconds at one moment. If both are 0, last uses are not kept.
struct StampClock {
  uint64_t batch = 0, wall = 0;
};

struct RegionTable {
  struct Line {
    uint32_t position = 0;
    uint32_t offset = 0;
    BlockRecord record;
  };
  uint64_t generation = 0;
  std::vector<Line> lines;
  std::deque<std::string> spaces;  // after decode(): what the records point to

  std::string encode() const;
  // False: damaged, or of another format.
  bool decode(std::string_view bytes);
  // What changes while a region is kept: its blocks' last uses, replication factors and pins.
  std::string encode_uses(const StampClock& clock) const;
  void decode_uses(std::string_view bytes,
                   const StampClock& clock);  // It ignores another life's.
};

}  // namespace kvstore
