// Holds what all simulated processes share: time, the network, the event log and checker hooks.
#pragma once

#include <sstream>

#include "cluster/network.h"
#include "core.h"
#include "wire/wire_copies.h"

namespace kvstore::sim {

inline constexpr uint64_t kLength = 8 << 10;               // Every block has this many bytes.
inline constexpr uint32_t kSlots = kFrameBytes / kLength;  // A node's DRAM holds this many blocks.

// Blocks numbered below kObjects are removed and upserted. All others are immutable KV blocks.
inline constexpr uint32_t kObjects = 24;

inline std::string text_of(const auto&... parts) {
  std::ostringstream text;
  (text << ... << parts);
  return std::move(text).str();
}

// Returns a namespace record (docs/block-format.md) with `name` as both model and tenant.
inline std::string record_of(const std::string& name) {
  std::string record = "kvstore.namespace\x01";
  for (char field = 1; field <= 10; ++field) {
    const std::string value = field == 1 || field == 10 ? name : "";
    record += std::string{field, static_cast<char>(value.size()), 0, 0, 0} + value;
  }
  return record;
}

class World {
 public:
  explicit World(uint64_t seed) : scheduler(seed) {}

  Nanos now() const { return scheduler.now(); }
  struct Line {
    Nanos time;
    std::string text;
    std::optional<uint32_t> block;  // `block` is set if the line concerns a single block.
  };
  void log(const auto&... parts) { history.push_back({now() - began, text_of(parts...), {}}); }
  void log_block(uint32_t block, const auto&... parts) {
    history.push_back({now() - began, text_of(parts...), block});
  }
  size_t add_host(std::vector<std::string>* addresses, size_t nics, int port) {
    for (size_t nic = 0; nic < nics; ++nic)
      network.hosts[addresses->emplace_back(text_of("10.", nic, ".0.", num_hosts + 1, ':', port))] =
          num_hosts;
    return num_hosts++;
  }

  Scheduler scheduler;
  Network network{scheduler};
  const Nanos began = scheduler.now();
  std::vector<Line> history;
  size_t num_hosts = 0;

  struct Copy {
    uint32_t block, value;
    wire::CopyReason reason;
    uint64_t source;  // This is the source node's epoch.
    size_t to;        // This is the destination host.
  };
  std::vector<std::function<void(const Copy&)>> on_copy;
  // `on_erase` runs when a node erases a block that it has drained.
  std::function<void(uint32_t block, size_t host)> on_erase = [](uint32_t, size_t) {};
  uint64_t num_ordered = 0;  // The masters have ordered copies of this many keys.
};

}  // namespace kvstore::sim
