// With these messages, the ranks of one host agree on who fetches a block that all of them read
// (node/shared_copies.h, docs/wire.md).
#pragma once

#include "wire/wire_messages.h"

namespace kvstore::wire {

struct Share {
  static constexpr Type kType = Type::kShare;
  enum class Action : uint8_t {
    kAsk,      // The client wants to read these blocks.
    kPublish,  // The client has fetched blocks into the slots of the put `attempt`.
    kLeave,    // The client has read these blocks. This request has no reply.
  };
  Action action = Action::kAsk;
  // A name stands for a block's key and checksums, so two values never share one.
  std::vector<BlockKey> names;
  uint16_t readers = 1;  // This many clients are expected to ask for each block.
  Nanos wait_ns = 0;     // The node waits at most this long for blocks that others are fetching.
  Id attempt{};
  // With kPublish, `arrived` has a flag for each name. Another client may fetch those without one.
  std::vector<uint8_t> arrived{};
  void fields(auto& c) {
    c(action, uint8_t{3}).list(names)(readers)(wait_ns)(attempt).list(arrived, kBatchBlocksMax);
  }
};

struct SharedBlock {
  enum class State : uint8_t {
    kReady,   // The block is in `slot`. The client must leave it after reading.
    kYours,   // The client must fetch the block, and then publish the result.
    kComing,  // Another client is fetching the block.
    kAlone,   // The node has no room, so the client must read the block by itself.
  };
  State state = State::kAlone;
  Slot slot{};
  void fields(auto& c) { c(state, uint8_t{4})(slot); }
};

struct Shared {
  static constexpr Type kType = Type::kShared;
  std::vector<SharedBlock> blocks;
  void fields(auto& c) { c.list(blocks, kBatchBlocksMax, 17); }
};

}  // namespace kvstore::wire
