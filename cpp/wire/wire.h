// The wire*.h files define the messages between clients, nodes and masters (docs/wire.md). Messages
// are plain values. These files do no I/O, and decoding depends only on its input.
//
// A frame has a fixed header, a body of fields, and a payload of raw block bytes. The header gives
// the payload's length. Numbers are little-endian. The decoder rejects truncated messages, trailing
// bytes, and lists or strings that are too long.
//
// A new wire version may only add message types and append fields. For example, a message's
// fields3() method lists the fields that version 3 appended.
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

inline constexpr uint32_t kMagic = 0x3153'564B;  // The bytes spell "KVS1".
inline constexpr uint16_t kVersionMin = 1;
inline constexpr uint16_t kVersionMax = 6;
// Message bodies are limited to this size until both sides are authenticated.
inline constexpr uint32_t kHelloBytesMax = 64 << 10;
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
  kRefusal,  // A server may answer any request with a Refusal. It then closes the connection.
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
  kComplain,  // A `Complain` message reports a checksum mismatch, and has no reply.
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
  // The following types are requests to a master, and its replies.
  kLocate,
  kLocated,
  kNodes,
  kNodesAre,
  kJoin,
  kJoined,
  kReport,
  kReported,
  // The following types are used by clients with the UCX transport.
  kReach,
  kReached,
  kFetch,
  kFetched,
  // Wire version 2 added the following types.
  kPull,
  kPulled,
  kDrain,
  kDraining,
  kReplicate,
  kReplicating,
  kCall,
  kCalled,
  // Wire version 3 added the following types.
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
  kPing,  // Ping has no reply.
  kSever,
  kSevered,
  // Wire version 4 added the following types.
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
  // Wire version 6 added the following types.
  kShare,
  kShared,
};
inline constexpr uint16_t kTypesEnd = static_cast<uint16_t>(Type::kShared) + 1;
inline uint16_t first_version(Type type) {
  if (type >= Type::kShare) return 6;
  if (type >= Type::kDefer) return 4;
  if (type >= Type::kSessions) return 3;
  return type >= Type::kPull ? 2 : 1;
}

struct FrameHeader {
  Type type{};
  uint32_t body_bytes = 0;
  uint64_t payload_bytes = 0;
  uint64_t request = 0;  // A reply carries the number of its request.
  TraceId trace{};       // A reply echoes its request's trace id, which is zero without tracing.
  // `version` is the connection's wire version. It is not part of the encoded header.
  uint16_t version = 1;
};
inline constexpr size_t kHeaderBytes = 4 + 2 + 2 + 4 + 4 + 8 + 8 + 16;

void encode(const FrameHeader& header, std::span<uint8_t, kHeaderBytes> out);
// Returns nullopt if the header is malformed or announces a body larger than `body_bytes_max`.
std::optional<FrameHeader> decode_header(std::span<const uint8_t, kHeaderBytes> bytes,
                                         uint32_t body_bytes_max);

// ---- handshake ----------------------------------------------------------------------------------

// Hello starts the handshake, in which both sides prove that they know the token:
//   1. The client sends Hello with its wire versions and a nonce.
//   2. The server sends Challenge with the chosen version, a nonce and its proof.
//   3. The client checks that proof, and sends Proof.
//   4. The server checks it, and sends Welcome.
struct Hello {
  static constexpr Type kType = Type::kHello;
  uint16_t version_min = kVersionMin;
  uint16_t version_max = kVersionMax;
  // If true, this is an additional data connection for an existing session. If false, it is the
  // session's main (control) connection.
  bool data = false;
  // If true, the client asks for shared-memory access, which needs a unix socket.
  bool wants_memory = false;
  Nonce nonce{};
  // The client sends zero to start a new session. It sends an existing session's id to reconnect or
  // to add a data connection.
  Id session;
  // Each node picks a random id, its epoch, at startup. A reconnecting client sends the epoch that
  // it last saw, and a new client sends zero.
  uint64_t epoch = 0;
  // `record` describes the client's namespace (model, layout, tenant and so on). The SHA-256 of
  // this description identifies the namespace.
  std::string record;
  uint64_t part_bytes = 0;
  // The server normally computes the namespace's hash. If the namespace has a secret salt, the
  // client computes the hash instead and sends it here, to avoid revealing the salt.
  std::string digest{};
  // A client that authenticates with a tenant's token names the tenant here.
  std::string tenant{};
  void fields(auto& c) {
    c(version_min)(version_max)(data)(wants_memory)(nonce)(session)(epoch)(record)(part_bytes);
    if (version_min >= 2) c(digest, 32)(tenant);
  }
};

// Challenge is the server's reply to Hello, and proves that the server knows the token.
struct Challenge {
  static constexpr Type kType = Type::kChallenge;
  uint16_t version = kVersionMax;
  Nonce nonce{};
  Digest proof{};
  uint64_t epoch = 0;
  // A server may accept several access tokens, and must prove that it knows each one.
  // `other_proofs` holds the proofs for all tokens after the first (since wire version 2).
  std::vector<Digest> other_proofs{};
  void fields(auto& c) {
    c(version)(nonce)(proof)(epoch);
    if (version >= 2) c.list(other_proofs, 8);
  }
};

// Proof is the client's reply to Challenge, and proves that the client knows the token.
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
  // `header_bytes` is the size of the block metadata in shared memory. It is zero if the session
  // does not use shared memory.
  uint64_t header_bytes = 0;
  uint64_t view_bytes_max = 0;
  bool taken_over = false;
  // Clients on the node's host can use this unix socket. The path may be empty.
  std::string socket;
  bool master = false;  // If true, the server is a master rather than a node.
  void fields(auto& c) {
    c(session)(epoch)(namespace_version)(lease_ns)(pool_bytes)(header_bytes);
    c(view_bytes_max)(taken_over)(socket)(master);
  }
  // The server gives each connection a number, so that a client can later ask it to close a stalled
  // one (see Sever).
  uint64_t connection = 0;
  std::vector<std::string> paths{};  // A node with several addresses lists them here.
  void fields3(auto& c) { c(connection).list(paths, kPathsMax, 4, kAddressBytesMax); }
};

enum class Why : uint8_t {
  kProtocol,   // The message was malformed or unexpected.
  kVersion,    // The peers have no wire version in common.
  kToken,      // The token proof is wrong.
  kNamespace,  // The client's namespace is invalid, or the node has too many namespaces.
  kSession,    // The session does not exist.
  kTooMany,    // A limit on connections, leases or requests was reached.
  kStopping,
};

struct Refusal {
  static constexpr Type kType = Type::kRefusal;
  Why why = Why::kProtocol;
  std::string message;
  void fields(auto& c) { c(why, static_cast<uint8_t>(Why::kStopping) + 1)(message); }
};

// Returns an HMAC-SHA256 that proves knowledge of the token. It covers both handshake messages to
// prevent tampering, and the sender's role to prevent reflection attacks.
Digest prove(const std::string& token, bool node, const Hello& hello, const Challenge& challenge);
bool equal(const Digest& a, const Digest& b);  // Compares two digests in constant time.

}  // namespace kvstore::wire
