// The wire: the messages between clients, nodes and a master (docs/wire.md). Values and a codec,
// nothing that reads or writes a socket: decoding is a function of the bytes alone.
//
// A frame is a fixed header, a body of fields, and a payload of raw block bytes, whose length is
// known before the first of them is read. Numbers are little-endian. Every list and text has a
// bound; what lies beyond it, is left over or is missing, makes the whole message invalid.
//
// A later version only adds: new types, and fields at the end of a body, which a message names in
// fields2(), fields3() and fields4().
#pragma once

#include <array>
#include <cstdint>
#include <optional>
#include <span>
#include <string>
#include <vector>

#include "values/status.h"
#include "values/types.h"
#include "wire/wire_codec.h"

namespace kvstore::wire {

inline constexpr uint32_t kMagic = 0x3153'564B;  // "KVS1" as bytes
inline constexpr uint16_t kVersionMin = 1;
inline constexpr uint16_t kVersionMax = 5;
inline constexpr uint32_t kHelloBytesMax = 64 << 10;  // a body before both sides are known
inline constexpr uint32_t kBodyBytesMax = 64 << 20;
inline constexpr uint32_t kPathsMax = 16, kAddressBytesMax = 1024;
inline constexpr uint64_t kPayloadBytesMax = kBlockBytesMax;

using TraceId = std::array<uint8_t, 16>;
using Digest = std::array<uint8_t, 32>;
using Nonce = std::array<uint8_t, 32>;

enum class Type : uint16_t {
  kHello = 1,
  kChallenge,
  kProof,
  kWelcome,
  kRefusal,  // in place of any reply; the sender closes the connection
  kMatch,
  kMatched,
  kExists,
  kHeld,
  kReserve,
  kReserveMore,
  kGranted,
  kWrite,
  kWritten,
  kCommit,
  kPut,
  kPutDone,
  kLookup,
  kRedeem,
  kLeased,
  kGet,
  kRead,
  kBlocks,
  kRelease,
  kReleased,
  kMakeView,
  kViewMade,
  kTicket,
  kTicketIs,
  kVerify,
  kVerified,
  kComplain,  // no reply
  kApply,
  kApplied,
  kClear,
  kCleared,
  kList,
  kListed,
  kUsage,
  kUsageIs,
  kAudit,
  kAuditIs,
  kSettle,
  kSettled,
  kLeave,
  kLeft,
  // Of a master.
  kLocate,
  kLocated,
  kNodes,
  kNodesAre,
  kJoin,
  kJoined,
  kReport,
  kReported,
  // Of a client over UCX.
  kReach,
  kReached,
  kFetch,
  kFetched,
  // Of wire 2.
  kPull,
  kPulled,
  kDrain,
  kDraining,
  kReplicate,
  kReplicating,
  kCall,
  kCalled,
  // Of wire 3.
  kSessions,
  kSessionsAre,
  kExplain,
  kExplained,
  kHitStats,
  kHitStatsReply,
  kRecord,
  kRecorded,
  kWatch,
  kWatched,
  kPing,  // no reply
  kSever,
  kSevered,
  // Of wire 4.
  kDefer,
  kDeferred,
  kChain,
  kChained,
  kMatchGroups,
  kGroupsMatched,
  kClientCounters,
  kCountersAdded,
  kProbe,
  kProbed,
};
inline constexpr uint16_t kTypesEnd = static_cast<uint16_t>(Type::kProbed) + 1;
inline uint16_t first_version(Type type) {
  if (type >= Type::kDefer) return 4;
  if (type >= Type::kSessions) return 3;
  return type >= Type::kPull ? 2 : 1;
}

struct FrameHeader {
  Type type{};
  uint32_t body_bytes = 0;
  uint64_t payload_bytes = 0;
  uint64_t request = 0;  // a reply carries its request's
  TraceId trace{};       // of the call that caused it, all zero where nobody asked for one
  uint16_t version = 1;  // of its connection; it is not sent
};
inline constexpr size_t kHeaderBytes = 4 + 2 + 2 + 4 + 4 + 8 + 8 + 16;

void encode(const FrameHeader& header, std::span<uint8_t, kHeaderBytes> out);
// None: no frame of ours, or beyond `body_bytes_max`.
std::optional<FrameHeader> decode_header(std::span<const uint8_t, kHeaderBytes> bytes,
                                         uint32_t body_bytes_max);

// ---- hello: who is there, and may they ---------------------------------------------------------

// client → node. `session` names the one to join (a data connection) or to take over (a control
// connection of the same process); zero: a new one.
struct Hello {
  static constexpr Type kType = Type::kHello;
  uint16_t version_min = kVersionMin;
  uint16_t version_max = kVersionMax;
  bool data = false;          // joins `session`; else the control connection
  bool wants_memory = false;  // over a unix socket: pass the segment
  Nonce nonce{};
  Id session;
  uint64_t epoch = 0;  // of the node it knew; zero: none
  std::string record;  // the namespace, canonical; its SHA-256 is the namespace's digest
  uint64_t part_bytes = 0;
  // Only a hello that rules out wire 1 has it. If it is not empty, it names the namespace, and the
  // record only describes it: so a secret salt need not be sent.
  std::string digest{};
  std::string tenant{};  // This too. If it is not empty, the token is that tenant's.
  void fields(auto& c) {
    c(version_min)(version_max)(data)(wants_memory)(nonce)(session)(epoch)(record)(part_bytes);
    if (version_min >= 2) c(digest, 32)(tenant);
  }
};

// node → client: proves the token for the client's nonce.
struct Challenge {
  static constexpr Type kType = Type::kChallenge;
  uint16_t version = kVersionMax;
  Nonce nonce{};
  Digest proof{};
  uint64_t epoch = 0;
  std::vector<Digest> other_proofs{};  // from wire 2 on: for further tokens that the node accepts
  void fields(auto& c) {
    c(version)(nonce)(proof)(epoch);
    if (version >= 2) c.list(other_proofs, 8);
  }
};

// client → node: proves it for the node's nonce.
struct Proof {
  static constexpr Type kType = Type::kProof;
  Digest proof{};
  void fields(auto& c) { c(proof); }
};

struct Welcome {
  static constexpr Type kType = Type::kWelcome;
  Id session;
  uint64_t epoch = 0;
  uint32_t namespace_version = 0;
  uint64_t lease_ns = 0;
  uint64_t pool_bytes = 0;
  uint64_t header_bytes = 0;  // of the memory passed beside this; zero: none was
  uint64_t view_bytes_max = 0;
  bool taken_over = false;
  std::string socket;   // path of the node's unix socket, for clients on its machine; may be empty
  bool master = false;  // no node: it knows of them
  void fields(auto& c) {
    c(session)(epoch)(namespace_version)(lease_ns)(pool_bytes)(header_bytes);
    c(view_bytes_max)(taken_over)(socket)(master);
  }
  uint64_t connection = 0;           // by which a Sever names this one
  std::vector<std::string> paths{};  // the node's addresses, if it has several
  void fields3(auto& c) { c(connection).list(paths, kPathsMax, 4, kAddressBytesMax); }
};

enum class Why : uint8_t {
  kProtocol,   // not understood
  kVersion,    // no version in common
  kToken,      // the proof is wrong
  kNamespace,  // the record is not one, or the node has no names left
  kSession,    // no such session
  kTooMany,    // connections, leases, requests: a bound of the session or the node
  kStopping,
};

struct Refusal {
  static constexpr Type kType = Type::kRefusal;
  Why why = Why::kProtocol;
  std::string message;
  void fields(auto& c) { c(why, static_cast<uint8_t>(Why::kStopping) + 1)(message); }
};

// HMAC-SHA256 over both nonces, the role and the rest of the hello, so that neither side's proof
// can be sent back to it, nor a hello be changed on its way.
Digest prove(const std::string& token, bool node, const Hello& hello, const Challenge& challenge);
bool equal(const Digest& a, const Digest& b);  // in constant time

}  // namespace kvstore::wire
