// A client uses these messages to probe a node's network paths and to fail over between them
// (client/network_paths.h). They belong to wire versions 3 and 4.
#pragma once

#include "wire/wire.h"

namespace kvstore::wire {

inline constexpr uint8_t kNoPath = UINT8_MAX;
// Each way to reach a node has a number. Numbers below kFirstNic are TCP addresses (indices into
// Welcome::paths). RDMA NIC i has the number kFirstNic + i.
inline constexpr uint8_t kFirstNic = 128;
inline constexpr uint32_t kKeptReplyBytesMax = 256 << 10;

inline std::string nic_path(const std::string& nic) { return nic.empty() ? "ucx" : "ucx:" + nic; }

// A Ping tests a network path. It needs no reply, because the TCP acknowledgement shows that the
// path works.
struct Ping {
  static constexpr Type kType = Type::kPing;
  // `path` says which of the node's addresses or NICs this Ping is about (see kFirstNic). The
  // client sets `failed` to report that this network path has stopped working.
  uint8_t path = kNoPath;
  bool failed = false;
  // The client has received this connection's replies up to request number `heard`. The node may
  // now release the blocks that it sent in those replies.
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
  // On the failed connection, the client received the replies up to request number `heard`.
  uint64_t heard = 0;
  void fields(auto& c) { c(connection)(heard); }
};
// The node sends the `Severed` reply only after it has closed the connection named in the `Sever`
// request.
struct Severed {
  static constexpr Type kType = Type::kSevered;
  // `served` is the number of the last request that reached the node on the failed connection.
  // UINT64_MAX means unknown.
  uint64_t served = UINT64_MAX;
  uint16_t reply_type = 0;  // `reply_type` is the message type of `reply`, or zero for no reply.
  // A client cannot safely retry a request such as `Commit`. If the connection failed after such a
  // request, the node resends the reply here.
  std::string reply;
  void fields(auto& c) { c(served)(reply_type)(reply, kKeptReplyBytesMax); }
};

}  // namespace kvstore::wire
