// AllNodes runs the calls that must reach every node of a cluster. It does the I/O for the state
// machines in removal.h and upsert.h, over the client's ordinary sessions.
// Threads: all methods are thread-safe. Failed calls throw system_error.
#pragma once

#include "client/cluster_map.h"
#include "client/removal.h"
#include "client/session_pins.h"
#include "client/upsert.h"

namespace kvstore {

class AllNodes {
 public:
  AllNodes(ClusterMap& map, SessionPins& pins) : map_(map), pins_(pins) {}

  Removed remove(KeySpan keys);
  // Releases persistent pins, which outlive a session. Other pins are released by SessionPins.
  size_t unpin(KeySpan keys);
  uint32_t clear();

  // ---- the steps of an upsert
  struct Look {
    UpsertView view;
    uint64_t list = 0;  // `list` is the version number of the cluster's node list.
  };
  Look look(KeySpan keys);
  void check() { apply(Removal::Kind::kRemove, KeyOperation::kRemove, {}); }
  // Raises the upsert counter on all online nodes, so that an offline node can later tell from its
  // lower counter that it missed upserts. `list` is the expected version of the node list. If that
  // version is outdated, this method returns false.
  bool raise_counter(uint64_t list);
  // Returns for each key whether two nodes may hold different bytes. To be safe, it returns true
  // for every key if a node does not answer or the set of nodes has changed. The optional `reached`
  // argument is a hash of the expected set of nodes.
  std::vector<bool> disputed(KeySpan keys, std::optional<uint64_t> reached);

 private:
  using MemberPtr = ClusterMap::MemberPtr;
  using Call = std::function<Removal::Answer(NodeClient&)>;
  Removed apply(Removal::Kind kind, KeyOperation operation, KeySpan keys);
  // Applies a block removal, unpin or clear across the cluster. Returns a fingerprint of the set of
  // nodes that applied it.
  uint64_t run(Removal::Kind kind, KeySpan keys, const char* consequence, const Call& call);
  std::vector<Removal::Answer> call_each(const ClusterMap::Members& members, Nanos until,
                                         bool waits_for_suspects, const Call& call);
  wire::Located settled_list(KeySpan keys);

  ClusterMap& map_;
  SessionPins& pins_;  // Removing a block also drops this client's pins on it.
  std::atomic<uint64_t> counter_raised_on_{0};
};

}  // namespace kvstore
