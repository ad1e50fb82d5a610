// This file defines the state that a server keeps for network failover (wire/wire_paths.h). Both of
// its types are thread-safe.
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
  // quiet_until rate-limits the "path failed" warning. Failures before this time are only counted.
  std::atomic<Nanos> quiet_until{0};
  // `down` is set when this network path fails, and `logged_down` when the server logs that. Both
  // are cleared when data arrives over the path again.
  std::atomic<bool> down{false}, logged_down{false};
};

// This class tracks a session's open and recently closed connections. After a connection breaks, it
// can tell the client whether the last request was served.
class ConnectionHistory {
 public:
  void opened(uint64_t connection);
  void ended(uint64_t connection, wire::Severed last);
  void sever(const wire::Sever& message);
  // Returns the id of the last reply that the client received before it abandoned this connection.
  // Returns nullopt if the connection was not abandoned.
  std::optional<uint64_t> severed(uint64_t connection) const;
  // Returns the last request served on a closed connection, or nullopt while it is still open.
  std::optional<wire::Severed> outcome(uint64_t connection) const;

 private:
  mutable std::mutex mutex_;  // mutex_ guards the fields below.
  // This map has one entry per open connection. The value is nullopt until the client abandons the
  // connection (see severed()).
  std::map<uint64_t, std::optional<uint64_t>> open_;
  size_t kept_bytes_ = 0;
  // Only the most recently closed connections are remembered.
  std::deque<std::pair<uint64_t, wire::Severed>> ended_;
};

}  // namespace kvstore
