// What the journal says of one region: its blocks, in bytes. Documented in docs/ssd.md.
#pragma once

#include <cstdint>
#include <deque>
#include <string>
#include <vector>

#include "values/types.h"

namespace kvstore {

struct RegionTable {
  struct Line {
    uint32_t position = 0;
    uint32_t offset = 0;
    BlockRecord record;
  };
  uint64_t life = 0;
  std::vector<Line> lines;
  std::deque<std::string> spaces;  // after decode(): what the records point to

  std::string encode() const;
  // False: damaged, or of another format.
  bool decode(const std::string& bytes);
};

}  // namespace kvstore
