// A client uses these messages to probe a node's network paths and to fail over between them
// (client/network_paths.h). They belong to wire versions 3 and 4.
#pragma once

#include "wire/wire.h"

namespace kvstore::wire {

inline constexpr uint8_t kNoPath = UINT8_MAX;
// The path number kFirstNic + i refers to the RDMA NIC Reached::nics[i].
inline constexpr uint8_t kFirstNic = 128;
inline constexpr uint32_t kKeptReplyBytesMax = 256 << 10;

inline std::string nic_path(const std::string& nic) { return nic.empty() ? "ucx" : "ucx:" + nic; }

// Ping has no reply, because the TCP acknowledgement already shows that the path works. `path` is
// an index into Welcome::paths. It names this connection's path, or a broken path if `failed` is
// set.
struct Ping {
  static constexpr Type kType = Type::kPing;
  uint8_t path = kNoPath;
  bool failed = false;
  uint64_t heard = 0;  // The client has received this connection's replies up to this request.
  // The client reports its traffic on an RDMA NIC since the last Ping, because the node's CPU
  // cannot see one-sided reads.
  uint64_t sent_bytes = 0, received_bytes = 0;
  void fields(auto& c) { c(path)(failed)(heard)(sent_bytes)(received_bytes); }
};

// A probe is larger than two jumbo frames and is echoed, so it exposes a wrong MTU in either
// direction.
inline constexpr uint32_t kProbeBytes = 20 << 10;
struct Probe {
  static constexpr Type kType = Type::kProbe;
  std::string padding;
  void fields(auto& c) { c(padding, kProbeBytes); }
};
struct Probed {
  static constexpr Type kType = Type::kProbed;
  std::string padding;
  void fields(auto& c) { c(padding, kProbeBytes); }
};

// Sever closes another connection of the session, so that delayed requests on it have no effect:
//   1. A client sends Commit on connection A, whose path fails.
//   2. The client sends Sever for A on connection B.
//   3. The node closes A, and replies whether it served the Commit.
// If A was the control connection, B replaces it.
struct Sever {
  static constexpr Type kType = Type::kSever;
  uint64_t connection = 0;
  uint64_t heard = 0;  // The client received the severed connection's replies up to this request.
  void fields(auto& c) { c(connection)(heard); }
};
// Severed is the reply to Sever, and is sent only after the other connection has been closed.
struct Severed {
  static constexpr Type kType = Type::kSevered;
  // `served` is the last request that arrived complete on the closed connection, or UINT64_MAX if
  // that is unknown.
  uint64_t served = UINT64_MAX;
  // If the request `served` was answered and is unsafe to repeat, its reply is included here.
  // Otherwise reply_type is zero.
  uint16_t reply_type = 0;
  std::string reply;
  void fields(auto& c) { c(served)(reply_type)(reply, kKeptReplyBytesMax); }
};

}  // namespace kvstore::wire
