// Namespaces tracks the current version of each namespace. Clearing a namespace raises its version,
// and the master also adopts any higher version that a node reports. A node with an older version
// learns the new one in the reply to its next report, and drops its outdated blocks.
//
// An idle namespace eventually expires. If it was ever cleared, the master still remembers its
// version. All methods are thread-safe.
#pragma once

#include <cstdint>
#include <functional>
#include <map>
#include <mutex>
#include <optional>
#include <string>
#include <vector>

#include "master/member.h"
#include "master/member_records.h"
#include "wire/wire_cluster.h"

namespace kvstore {

class Namespaces {
 public:
  struct Known {
    std::string digest;
    // `record` describes the namespace. It is empty until a client opens the namespace at this
    // master.
    std::string record;
    uint32_t version = 0;
    // `nodes` lists the nodes that have this namespace, according to their reports.
    std::vector<NodeNumber> nodes;
    // `behind` lists the nodes that have not yet reported the namespace's current version.
    std::vector<NodeNumber> behind;
  };

  void name(const std::string& digest, const std::string& record);
  // Stores the version of each namespace in a node's report. The `is_live` callback must return
  // false for an expired namespace.
  void on_report(const wire::Report& report,
                 const std::function<bool(const std::string&)>& is_live);
  void end(const std::string& digest);
  void forget(const Member& member);
  // Returns true if any node, even an offline one, may still hold blocks of the namespace. Such a
  // namespace must stay listed, so that an operator can clear it.
  // REQUIRES: Members::lock() is held.
  bool may_be_held(const std::string& digest, const MemberTable& members,
                   const MemberRecords& member_records) const;
  // Returns the versions that have changed since the cursor `*seen`, and advances the cursor.
  std::vector<wire::NamespaceVersion> changed_since(uint64_t* seen) const;
  // Clears a namespace by raising its version. `least` is a lower bound for the new version.
  // Returns the new version, or nullopt if there are too many namespaces.
  std::optional<uint32_t> clear(const std::string& digest, uint32_t least);
  uint32_t version(const std::string& digest) const;  // An unknown namespace has version 1.
  // Adopts a version from the state store, if it is higher than the current one.
  void raise(const std::string& digest, uint32_t version);
  // Records that a node has gone silent or left. `seen` is the last cursor that it has confirmed.
  void note_away(uint64_t seen);
  // Returns true if the namespace was cleared after all such nodes had last reported.
  bool is_cleared_since_away(const std::string& digest) const;
  // Returns the known namespaces, which may include expired ones.
  std::vector<Known> list() const;

 private:
  struct Space {
    std::string record;
    uint32_t version = 0;
    // Version changes are numbered in order, across all namespaces. `changed` is the number given
    // to this namespace's latest change.
    uint64_t changed = 0;
    std::map<NodeNumber, uint32_t> nodes;
    // `gone` holds the ids of nodes that have left the cluster, but may still have blocks of this
    // namespace.
    std::vector<uint64_t> gone{};
  };
  Space* find(const std::string& digest);
  void raise(Space* space, uint32_t version);

  mutable std::mutex mutex_;
  // mutex_ guards the fields below.
  std::map<std::string, Space> spaces_;
  uint64_t changes_ = 0, seen_by_away_ = 0;
};

}  // namespace kvstore
