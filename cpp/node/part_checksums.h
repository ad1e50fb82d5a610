// A lower tier keeps one checksum for a whole block, but clients verify each part of the block.
// PartChecksums computes the parts' checksums again from the bytes that the tier has returned, and
// verifies them against the tier's record.
// Threads: one. The record must outlive the object.
#pragma once

#include <optional>

#include "values/crc32c.h"
#include "values/types.h"

namespace kvstore {

class PartChecksums {
 public:
  explicit PartChecksums(const BlockRecord& record) : record_(record) {
    parts_.reserve(record.length / record.part_bytes + 1);
  }

  // Takes the block's next bytes. If `target` is not null, it copies them there in the same pass,
  // and the caller must call fence_copies() at the end.
  void add(std::span<const uint8_t> bytes, uint8_t* target = nullptr) {
    // Longer parts are as fast one by one.
    constexpr uint64_t kShortPartMax = 16 << 10;
    const uint64_t part = record_.part_bytes;
    while (!bytes.empty()) {
      const uint8_t* const from = bytes.data();
      if (left_ == 0 && target == nullptr && part <= kShortPartMax && bytes.size() >= 3 * part) {
        for (const uint32_t one : crc32c_of_three({from, from + part, from + 2 * part}, part))
          parts_.push_back(one);
        bytes = bytes.subspan(3 * part);
        continue;
      }
      if (left_ == 0) {
        parts_.push_back(0);
        left_ = part;
      }
      const uint64_t some = std::min<uint64_t>(left_, bytes.size());
      if (target == nullptr) {
        parts_.back() = crc32c(parts_.back(), from, some);
      } else {
        parts_.back() = copy_crc32c(parts_.back(), target, from, some);
        target += some;
      }
      left_ -= some;
      bytes = bytes.subspan(some);
    }
  }

  // Returns the parts' checksums, or nullopt if the bytes are not those that were stored.
  // REQUIRES: the whole block has been added.
  std::optional<Checksums> verified() && {
    if (summarize(parts_, record_.part_bytes, record_.length) != record_.checksums)
      return std::nullopt;
    return std::move(parts_);
  }

 private:
  const BlockRecord& record_;
  Checksums parts_;
  uint64_t left_ = 0;  // The last part still lacks this many bytes.
};

}  // namespace kvstore
