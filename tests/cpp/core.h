// Builds a node's core over a small real segment, like node.h but without threads or a clock.
// Random ids come from a seed, so that a run can be replayed.
#pragma once

#include <doctest/doctest.h>

#include <memory>
#include <random>
#include <span>
#include <string>
#include <vector>

#include "memory/pool.h"
#include "memory/segment.h"
#include "node/blocks.h"
#include "node/session.h"
#include "payload.h"
#include "values/crc32c.h"
#include "values/timing.h"

namespace kvstore {

// Returns a segment whose frames are backed by memory only when first written.
inline std::unique_ptr<Segment> make_segment(uint32_t frames) {
  std::string error;
  auto segment = Segment::create({frames * kFrameBytes, false}, &error);
  REQUIRE_MESSAGE(segment != nullptr, error);
  return segment;
}

// Timed changes one of the timings while it lives. Create it before any thread that reads the timing.
class Timed {
 public:
  Timed(Nanos* wait, Nanos value) : wait_(wait), usual_(std::exchange(*wait, value)) {}
  ~Timed() { *wait_ = usual_; }
  Timed(const Timed&) = delete;
  Timed& operator=(const Timed&) = delete;

 private:
  Nanos* const wait_;
  const Nanos usual_;
};

struct CoreOptions {
  uint64_t seed = 0;  // This value seeds the hash of the keys.
  uint64_t reserve_blocks = 0;
  bool log_evictions = false;
  PolicyKind policy = PolicyKind::kLru;
  std::optional<Nanos> clock_start = std::nullopt;  // Set this to act as a node in a cluster.

  NodeOptions of_node() const {
    NodeOptions options;
    options.reserve_blocks = reserve_blocks;
    options.log_evictions = log_evictions;
    options.policy = policy;
    options.in_cluster = clock_start.has_value();
    return options;
  }
};

struct Core {
  explicit Core(uint32_t frames, const CoreOptions& options = {}, uint64_t seed = 1)
      : segment(make_segment(frames)),
        pool(*segment),
        blocks(*segment, pool, nullptr, options.of_node(), options.seed,
               options.clock_start.value_or(0)),
        random(seed),
        space(*blocks.namespaces.open("first")) {
    pool.add_frames(0, frames);
    limits.random = [this] { return random(); };
    limits.view_bytes_max = segment->bytes();
    limits.stuck_bytes_max = segment->bytes();
  }

  std::unique_ptr<Segment> segment;
  Pool pool;
  Blocks blocks;
  std::mt19937_64 random;
  SessionLimits limits;
  Namespace& space;
};

inline BlockKey key_of(uint32_t number) {
  BlockKey key;
  memcpy(key.bytes.data(), &number, sizeof number);
  key.bytes[kChainBytes + 3] = 1;  // The key's shard is rank 0 of world size 1.
  return key;
}

inline uint32_t number_of(const BlockKey& key) {
  uint32_t number;
  memcpy(&number, key.bytes.data(), sizeof number);
  return number;
}

inline std::vector<BlockKey> keys_of(uint32_t first, uint32_t count) {
  std::vector<BlockKey> keys;
  for (uint32_t i = 0; i < count; ++i) keys.push_back(key_of(first + i));
  return keys;
}

// Visits bytes [first, first + bytes) of a slot's block in order, one extent at a time.
template <class Visit>
void visit_slot(const Core& core, SlotId slot, uint64_t first, uint64_t bytes, Visit&& visit) {
  uint64_t start = 0;  // `start` is the current extent's offset within the block.
  for (const Extent& extent : core.pool.extents(slot, first + bytes)) {
    const uint64_t begin = std::max(first, start);
    const uint64_t end = std::min(first + bytes, start + extent.bytes);
    if (begin < end) {
      visit(std::span(core.segment->data() + extent.offset + (begin - start), end - begin), begin);
    }
    start += extent.bytes;
  }
}

// Writes bytes [first, end) of the test payload for (`block`, `attempt`) into the slot.
inline void write_slot(const Core& core, SlotId slot, uint32_t block, uint32_t attempt,
                       uint64_t first, uint64_t end) {
  visit_slot(core, slot, first, end - first, [&](std::span<uint8_t> piece, uint64_t at) {
    fill_payload(piece, block, attempt, at);
  });
}

inline std::vector<uint8_t> read_slot(const Core& core, SlotId slot, uint64_t length) {
  std::vector<uint8_t> bytes(length);
  visit_slot(core, slot, 0, length, [&](std::span<uint8_t> piece, uint64_t at) {
    std::ranges::copy(piece, bytes.begin() + static_cast<ptrdiff_t>(at));
  });
  return bytes;
}

inline Checksums checksums(std::span<const uint8_t> bytes, uint64_t part_bytes) {
  Checksums parts;
  for (size_t at = 0; at < bytes.size(); at += part_bytes) {
    parts.push_back(crc32c(0, bytes.data() + at, std::min<size_t>(part_bytes, bytes.size() - at)));
  }
  return parts;
}

// Reserves, writes and commits one block without a session. `depth` is the block's position in the
// chain that `batch` puts.
inline Status put_block(Core& core, uint32_t block, uint64_t length, uint32_t attempt,
                        uint64_t batch, size_t depth = 0) {
  const Stamp stamp = make_stamp(batch, depth);
  Pool::Taken taken{};
  const Status status = core.blocks.reserve(key_of(block), core.space, core.space.version.load(),
                                            length, stamp, {batch << kDepthBits}, &taken);
  if (status != Status::kOk) return status;
  write_slot(core, taken.slot, block, attempt, 0, length);
  return core.blocks.table.commit({key_of(block),
                                   &core.space,
                                   core.space.version.load(),
                                   taken.slot,
                                   length,
                                   stamp,
                                   checksums(payload(block, attempt, length), kOpaquePartBytes),
                                   {}},
                                  Origin::kPut);
}

inline Status put_block(Core& core, uint32_t block, uint64_t length, uint32_t attempt = 1) {
  return put_block(core, block, length, attempt, core.blocks.clock.next());
}

}  // namespace kvstore
