// Wires 3 and 4: what a client says to a node that has several paths (client/network_paths.h).
#pragma once

#include "wire/wire.h"

namespace kvstore::wire {

inline constexpr uint8_t kNoPath = UINT8_MAX;
inline constexpr uint8_t kFirstNic = 128;  // Paths from this number on count in Reached.
inline constexpr uint32_t kKeptReplyBytesMax = 256 << 10;

inline std::string nic_path(const std::string& nic) { return nic.empty() ? "ucx" : "ucx:" + nic; }

// It has no reply: the kernel's acknowledgement shows that the path works. `path` counts in the
// welcome's list. It is that of this connection, or with `failed` one that the client cannot use.
struct Ping {
  static constexpr Type kType = Type::kPing;
  uint8_t path = kNoPath;
  bool failed = false;
  uint64_t heard = 0;  // the last request on this connection whose reply the client has
  // Of a NIC, since the last such ping. The node's processor does not see the reads.
  uint64_t sent_bytes = 0, received_bytes = 0;
  void fields(auto& c) { c(path)(failed)(heard)(sent_bytes)(received_bytes); }
};

// It fills more than two jumbo frames, and comes back, so a wrong MTU shows in either direction.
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

// Ends another connection of the session, so that what is still on its way there has no effect.
// If that is the control connection, this one takes its place.
struct Sever {
  static constexpr Type kType = Type::kSever;
  uint64_t connection = 0;
  uint64_t heard = 0;  // there, as in Ping
  void fields(auto& c) { c(connection)(heard); }
};
// It is sent once that connection has ended.
struct Severed {
  static constexpr Type kType = Type::kSevered;
  uint64_t served = UINT64_MAX;  // its last request that came whole; the default says "perhaps all"
  // The reply to that request, if it is made and the request must not be repeated. Else zero.
  uint16_t reply_type = 0;
  std::string reply;
  void fields(auto& c) { c(served)(reply_type)(reply, kKeptReplyBytesMax); }
};

}  // namespace kvstore::wire
