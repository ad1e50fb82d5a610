// Which version of each namespace counts in a cluster: the highest that a node has reported, or that a
// clear has made. A node that is behind learns of it with its next report, and drops what is older.
// Of a namespace that has ended only the version stays, and only if it was ever cleared.
// Threads: any.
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
    std::string record;  // empty: no client of the cluster has used it yet
    uint32_t version = 0;
    std::vector<NodeNumber> nodes;   // that know it
    std::vector<NodeNumber> behind;  // of them: not yet at this version
  };

  void name(const std::string& digest, const std::string& record);
  // `is_live` says which namespaces have not ended.
  void on_report(const wire::Report& report,
                 const std::function<bool(const std::string&)>& is_live);
  void end(const std::string& digest);
  void forget(const Member& member);
  // Says whether a member that is silent, restarts or was struck off may bring back blocks that no
  // clear has ended. An operator must then still find the namespace. REQUIRES: the members' lock.
  bool may_be_held(const std::string& digest, const MemberTable& members,
                   const MemberRecords& member_records) const;
  // What has changed since `seen`, which becomes now.
  std::vector<wire::NamespaceVersion> changed_since(uint64_t* seen) const;
  // Its new version, at least `least`; none if too many are known already.
  std::optional<uint32_t> clear(const std::string& digest, uint32_t least);
  uint32_t version(const std::string& digest) const;        // 1 if it is not known
  void raise(const std::string& digest, uint32_t version);  // It was stored elsewhere.
  std::vector<Known> list() const;                          // It may have some that have ended.

 private:
  struct Space {
    std::string record;
    uint32_t version = 0;
    uint64_t changed = 0;  // when, in changes
    std::map<NodeNumber, uint32_t> nodes;
    std::vector<uint64_t> gone{};  // The members with these epochs had blocks of this version.
  };
  Space* find(const std::string& digest);
  void raise(Space* space, uint32_t version);

  mutable std::mutex mutex_;
  // Guarded by mutex_.
  std::map<std::string, Space> spaces_;
  uint64_t changes_ = 0;
};

}  // namespace kvstore
