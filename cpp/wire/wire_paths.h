// A client uses these messages to probe a node's network paths and to fail over between them
// (client/network_paths.h). They belong to wire versions 3 and 4.
#pragma once

#include "wire/wire.h"

namespace kvstore::wire {

inline constexpr uint8_t kNoPath = UINT8_MAX;
// Network paths are numbered: TCP paths are below kFirstNic, and RDMA NIC i is kFirstNic + i.
inline constexpr uint8_t kFirstNic = 128;
inline constexpr uint32_t kKeptReplyBytesMax = 256 << 10;

inline std::string nic_path(const std::string& nic) { return nic.empty() ? "ucx" : "ucx:" + nic; }

// A Ping tests a network path. It needs no reply, because the TCP acknowledgement shows that the
// path works.
struct Ping {
  static constexpr Type kType = Type::kPing;
  // `path` is the network path that this connection uses, as an index into Welcome::paths. If the
  // `failed` flag is set, it is instead the path that has failed.
  uint8_t path = kNoPath;
  bool failed = false;
  // The client acknowledges all replies on this connection up to this request number.
  uint64_t heard = 0;
  // These fields count the client's RDMA traffic since the last Ping. The node cannot count it,
  // because one-sided reads bypass its CPU.
  uint64_t sent_bytes = 0, received_bytes = 0;
  void fields(auto& c) { c(path)(failed)(heard)(sent_bytes)(received_bytes); }
};

// A probe is larger than two jumbo frames, so that it fails on a path with a wrong MTU.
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
  // On the connection being closed, the client has received all replies up to this request number.
  uint64_t heard = 0;
  void fields(auto& c) { c(connection)(heard); }
};
// The node sends the `Severed` reply only after it has closed the connection named in the `Sever`
// request.
struct Severed {
  static constexpr Type kType = Type::kSevered;
  // On the closed connection, the node received all requests up to this number. UINT64_MAX means
  // unknown.
  uint64_t served = UINT64_MAX;
  // If the closed connection's last request is unsafe to retry, these fields carry its reply, which
  // the client may not have received. Otherwise reply_type is zero.
  uint16_t reply_type = 0;
  std::string reply;
  void fields(auto& c) { c(served)(reply_type)(reply, kKeptReplyBytesMax); }
};

}  // namespace kvstore::wire
