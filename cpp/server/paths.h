// What a server with several paths keeps for them: figures by path, and for each session what
// became of its connections, so that a client can go on over another path (wire/wire_paths.h).
// Threads: any.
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
  std::atomic<Nanos> quiet_until{0};  // Further reports are only counted.
  std::atomic<bool> down{false};  // A client has found it so, and no byte has come over it since.
};

// The connections of one session.
class Trails {
 public:
  void opened(uint64_t connection);
  void ended(uint64_t connection, wire::Severed last);
  void sever(const wire::Sever& message);
  std::optional<uint64_t> severed(uint64_t connection) const;       // what its client has heard
  std::optional<wire::Severed> outcome(uint64_t connection) const;  // nothing while it is open

 private:
  mutable std::mutex mutex_;
  // Guarded by mutex_.
  std::map<uint64_t, std::optional<uint64_t>> open_;  // with what severed() returns
  size_t kept_bytes_ = 0;
  std::deque<std::pair<uint64_t, wire::Severed>> ended_;  // the latest
};

}  // namespace kvstore
