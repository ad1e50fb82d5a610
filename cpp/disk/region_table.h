// What the journal says of one region: its blocks, in bytes. Documented in docs/ssd.md.
#pragma once

#include <cstdint>
#include <deque>
#include <string>
#include <vector>

#include "values/types.h"

namespace kvstore {

// What stands beside a block on a disk.
struct DiskRecord {
  BlockKey key;
  const std::string* space = nullptr;  // the namespace's digest; one object a namespace
  uint32_t version = 0;                // of the namespace
  uint64_t length = 0;
  uint64_t part_bytes = 0;
  std::vector<uint32_t> parts;  // CRC32C of each
  std::string text;             // of a text key, else empty
  // These two are not written, so a restart forgets them.
  uint64_t used = 0;     // the stamp of its last use
  uint8_t replicas = 1;  // wanted in the cluster
};

struct RegionTable {
  struct Line {
    uint32_t position = 0;
    uint32_t offset = 0;
    DiskRecord record;
  };
  uint64_t life = 0;
  std::vector<Line> lines;
  std::deque<std::string> spaces;  // after decode(): what the records point to

  std::string encode() const;
  // False: damaged, or of another format.
  bool decode(const std::string& bytes);
};

}  // namespace kvstore
