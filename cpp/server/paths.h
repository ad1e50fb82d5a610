// This file has a server's state for failover between network paths (wire/wire_paths.h): counters
// for each path, and a record of how each session's connections ended. Both types are thread-safe.
#pragma once

#include <atomic>
#include <deque>
#include <map>
#include <mutex>
#include <optional>

#include "wire/wire_paths.h"

namespace kvstore {

struct PathCounters {
  explicit PathCounters(std::string advertised) : address(std::move(advertised)) {}
  const std::string address;
  std::atomic<uint64_t> bytes_in{0}, bytes_out{0}, failures{0};
  // Until this time, further failures of the path are counted but not logged.
  std::atomic<Nanos> quiet_until{0};
  // This flag is set when a client reports that the network path has failed, and cleared when data
  // arrives over the path again.
  std::atomic<bool> down{false};
};

// Trails tracks a session's open and recently closed connections, so that a client that fails over
// can learn whether its last request was served.
class Trails {
 public:
  void opened(uint64_t connection);
  void ended(uint64_t connection, wire::Severed last);
  void sever(const wire::Sever& message);
  // Returns nullopt unless the client has abandoned this connection in a failover. In that case,
  // returns the id of the last request for which the client received a reply.
  std::optional<uint64_t> severed(uint64_t connection) const;
  // Returns the last request served on a closed connection, or nullopt while it is still open.
  std::optional<wire::Severed> outcome(uint64_t connection) const;

 private:
  mutable std::mutex mutex_;
  // mutex_ guards the fields below. open_ has one entry per open connection; see severed() for its
  // value.
  std::map<uint64_t, std::optional<uint64_t>> open_;
  size_t kept_bytes_ = 0;
  // Only the most recently closed connections are remembered.
  std::deque<std::pair<uint64_t, wire::Severed>> ended_;
};

}  // namespace kvstore
