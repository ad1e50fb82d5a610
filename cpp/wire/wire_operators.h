// This header defines the messages for revoking tokens, listing sessions, and sharing hit
// statistics between masters (docs/wire.md, version 3).
#pragma once

#include <cstdint>
#include <string>
#include <vector>

#include "wire/wire_eviction.h"
#include "wire/wire_hit_stats.h"

namespace kvstore::wire {

inline constexpr uint32_t kSessionsMax = 1 << 16;  // One reply lists at most this many sessions.
// A master sends other masters its hit counts for at most this many namespaces.
inline constexpr uint32_t kMatchCountsMax = 1 << 16;
inline constexpr uint32_t kRelayedMastersMax = 8;
inline constexpr uint32_t kSlowNodesMax = 1 << 16;
inline constexpr uint32_t kNameBytesShown = 256;

// Revoking a tenant's token increments the tenant's `generation`. Tokens issued for an earlier
// generation are then invalid.
struct Revocation {
  std::string tenant;
  uint32_t generation = 0;
  void fields(auto& c) { c(tenant)(generation); }
};

// This struct counts how many blocks were looked up in one namespace, and how many were found.
struct MatchCount {
  std::string digest;
  uint64_t requested = 0, hits = 0;
  void fields(auto& c) { c(digest, 32)(requested)(hits); }
};
// MasterMatches holds the hit statistics that one master has collected since it started.
struct MasterMatches {
  // `master` is the random id that the master picked at startup. It is zero if this struct holds no
  // statistics.
  uint64_t master = 0;
  std::vector<MatchCount> counts;
  // `slow` lists the ids (epochs) of the nodes that clients have reported as slow.
  std::vector<uint64_t> slow{};
  std::vector<SpaceHitStats> hit_stats{};
  // `samples` holds the lookups that this master has sampled since its previous message.
  Samples samples{};
  void fields(auto& c) {
    c(master).list(counts, kMatchCountsMax, 20).list(slow, kSlowNodesMax, 8);
    c.list(hit_stats, kHitStatsSpacesMax, 124)(samples);
  }
  int64_t period = 0;  // The master started this many nanoseconds ago.
  void fields4(auto& c) {
    c(period);
    for (SpaceHitStats& space : hit_stats) space.fields4(c);
  }
  Complaints complaints{};  // The master's clients have recently had trouble with these nodes.
  void fields5(auto& c) {
    c(complaints);
    for (SpaceHitStats& space : hit_stats) space.fields5(c);
  }
};

struct ListedSession {
  std::string name;  // `name` is the session's name in the server's log.
  std::string peer;
  std::string token_tenant;  // The tenant is empty if the session uses the cluster token.
  Label label;
  // If true, the session belongs to an admin tool or another node, and has no namespace.
  bool of_tool = false;
  bool maps_memory = false;
  // `pid` is the client's process id. It is known only for shared-memory clients.
  uint32_t pid = 0;
  uint32_t connections = 0;
  uint16_t version = 0;  // The session uses this wire version.
  int64_t age = 0;
  void fields(auto& c) {
    c(name)(peer)(token_tenant)(label)(of_tool)(maps_memory)(pid)(connections)(version)(age);
  }
};
using Sessions = Bare<Type::kSessions>;
struct SessionsAre {
  static constexpr Type kType = Type::kSessionsAre;
  std::vector<ListedSession> sessions;  // The list leaves out the caller's own session.
  bool all = true;
  void fields(auto& c) { c.list(sessions, kSessionsMax, 40)(all); }
};

}  // namespace kvstore::wire
