// The calls that must reach every member of a cluster. It does the I/O for the step machines of
// removal.h and upsert.h, on the sessions that all other calls use.
// Its calls throw system_error. Threads: any.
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
  size_t unpin(KeySpan keys);  // It ends kept pins; session_pins.h ends the others.
  uint32_t clear();

  // ---- the steps of an upsert
  struct Look {
    UpsertView view;
    uint64_t list = 0;  // It is another for each list of nodes.
  };
  Look look(KeySpan keys);
  void check() { apply(Removal::Kind::kRemove, KeyOperation::kRemove, {}); }
  bool raise_counter(uint64_t list);  // Returns false, and raises nothing, if the list has changed.
  // Says under which keys two nodes hold different bytes. All are disputed unless
  // the nodes of Removed::reached answer, or without a removal all.
  std::vector<bool> disputed(KeySpan keys, std::optional<uint64_t> reached);

 private:
  using MemberPtr = ClusterMap::MemberPtr;
  using Call = std::function<Removal::Answer(NodeClient&)>;
  Removed apply(Removal::Kind kind, KeyOperation operation, KeySpan keys);
  // Returns what Removed::reached has.
  uint64_t run(Removal::Kind kind, KeySpan keys, const char* consequence, const Call& call);
  std::vector<Removal::Answer> call_each(const ClusterMap::Members& members, Nanos until,
                                         bool waits_for_suspects, const Call& call);
  wire::Located settled_list(KeySpan keys);

  ClusterMap& map_;
  SessionPins& pins_;  // A removal ends the pins of its blocks.
  std::atomic<uint64_t> counter_raised_on_{0};
};

}  // namespace kvstore
