// Wire 3: what operators see and do (docs/wire.md). It has revocations, the list of a server's
// sessions, and the match counts that nodes carry from master to master.
#pragma once

#include <cstdint>
#include <string>
#include <vector>

#include "wire/wire_eviction.h"
#include "wire/wire_hit_stats.h"

namespace kvstore::wire {

inline constexpr uint32_t kSessionsMax = 1 << 16;     // in one list
inline constexpr uint32_t kMatchCountsMax = 1 << 16;  // of one master
inline constexpr uint32_t kRelayedMastersMax = 8;
inline constexpr uint32_t kSlowNodesMax = 1 << 16;
inline constexpr uint32_t kNameBytesShown = 256;

// Only the tenant's token of this generation is valid.
struct Revocation {
  std::string tenant;
  uint32_t generation = 0;
  void fields(auto& c) { c(tenant)(generation); }
};

// The blocks of one namespace that matches have asked for, and found.
struct MatchCount {
  std::string digest;
  uint64_t requested = 0, hits = 0;
  void fields(auto& c) { c(digest, 32)(requested)(hits); }
};
// What one master has counted since its start.
struct MasterMatches {
  uint64_t master = 0;  // It is random for each start. Zero means that there are no counts here.
  std::vector<MatchCount> counts;
  std::vector<uint64_t> slow{};  // the epochs of the nodes that its clients find slow
  std::vector<SpaceHitStats> hit_stats{};
  Samples samples{};  // since the last of these messages
  void fields(auto& c) {
    c(master).list(counts, kMatchCountsMax, 20).list(slow, kSlowNodesMax, 8);
    c.list(hit_stats, kHitStatsSpacesMax, 124)(samples);
  }
  int64_t period = 0;  // since its start
  void fields4(auto& c) {
    c(period);
    for (SpaceHitStats& space : hit_stats) space.fields4(c);
  }
  Complaints complaints{};  // that its clients have lately made
  void fields5(auto& c) {
    c(complaints);
    for (SpaceHitStats& space : hit_stats) space.fields5(c);
  }
};

struct ListedSession {
  std::string name;  // as in the log
  std::string peer;
  std::string token_tenant;  // It is empty for the cluster's token.
  Label label;
  bool of_tool = false;  // A tool or a node has opened it, without a namespace.
  bool maps_memory = false;
  uint32_t pid = 0;  // It is known only of a process that maps the memory.
  uint32_t connections = 0;
  uint16_t version = 0;  // of the wire
  int64_t age = 0;
  void fields(auto& c) {
    c(name)(peer)(token_tenant)(label)(of_tool)(maps_memory)(pid)(connections)(version)(age);
  }
};
using Sessions = Bare<Type::kSessions>;
struct SessionsAre {
  static constexpr Type kType = Type::kSessionsAre;
  std::vector<ListedSession> sessions;  // without the one that asks
  bool all = true;
  void fields(auto& c) { c.list(sessions, kSessionsMax, 40)(all); }
};

}  // namespace kvstore::wire
