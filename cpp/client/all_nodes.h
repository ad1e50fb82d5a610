// AllNodes runs the calls that must reach every node of a cluster: remove, unpin, clear and upsert.
// removal.h and upsert.h decide what to send, and this class sends it.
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
  // Announces an upsert by raising a counter on every online node. When an offline node returns,
  // its lower count shows that it missed the upsert.
  // Returns false if the node list has changed since look().
  bool raise_counter(uint64_t list);
  // Two clients that overwrite a key at the same time may leave different values on different
  // nodes. Returns, for each key, whether this may have happened.
  std::vector<bool> disputed(KeySpan keys, std::optional<uint64_t> reached);

 private:
  using MemberPtr = ClusterMap::MemberPtr;
  using Call = std::function<Removal::Answer(NodeClient&)>;
  Removed apply(Removal::Kind kind, KeyOperation operation, KeySpan keys);
  // Sends a remove, unpin or clear request to every node. Returns a hash of the ids of the nodes
  // that executed the request.
  uint64_t run(Removal::Kind kind, KeySpan keys, const char* consequence, const Call& call);
  std::vector<Removal::Answer> call_each(const ClusterMap::Members& members, Nanos until,
                                         bool waits_for_suspects, const Call& call);
  wire::Located settled_list(KeySpan keys);

  ClusterMap& map_;
  SessionPins& pins_;  // Removing a block also drops this client's pins on it.
  std::atomic<uint64_t> counter_raised_on_{0};
};

}  // namespace kvstore
