// What the namespaces and tenants of a cluster use, summed from the nodes' reports; and the quotas.
// Threads: any.
#pragma once

#include <atomic>
#include <functional>
#include <map>
#include <memory>
#include <mutex>
#include <optional>
#include <span>
#include <string>
#include <vector>

#include "master/member.h"
#include "wire/wire_operators.h"

namespace kvstore {

class Tenancy {
 public:
  // Blocks that matches through this master asked for, and found.
  struct Matches {
    std::atomic<uint64_t> requested{0}, hits{0};
  };
  std::shared_ptr<Matches> open(const std::string& digest, const wire::Label& label);

  bool has(const std::string& digest) const;  // The namespace has not ended.

  // REQUIRES (these three): the members' lock is held.
  // Ends the namespaces that have had no blocks and no clients for a while, and returns them.
  std::vector<std::string> end_idle(const MemberTable& members,
                                    const std::function<bool(const std::string&)>& may_be_held,
                                    Nanos now);
  void on_report(Member& member, std::span<const wire::NamespaceUse> uses);
  void set_counted(Member& member, bool counted);

  void set_quotas(std::vector<wire::Quota> quotas);
  // With what each tenant uses; none before set_quotas().
  std::optional<std::vector<wire::Quota>> quotas() const;
  uint64_t capacity_bytes() const;  // of the nodes that count

  struct Summary {
    wire::NamespaceUse sum;  // What was read and put includes nodes that have gone.
    uint64_t requested = 0, hits = 0;
  };
  std::vector<Summary> list() const;
  std::vector<wire::MatchCount> match_counts() const;  // of the namespaces that have any

 private:
  struct Space {
    wire::NamespaceUse sum;
    std::shared_ptr<Matches> matches = std::make_shared<Matches>();
    Nanos idle_since = kNever;
  };
  // REQUIRES (all): mutex_ held.
  Space* find(const std::string& digest, const wire::Label& label);  // null: there are too many
  void count(const wire::NamespaceUse& use, bool adds);

  mutable std::mutex mutex_;
  // Guarded by mutex_.
  std::map<std::string, Space> spaces_;
  std::map<std::string, wire::Use> tenants_;
  uint64_t capacity_bytes_ = 0;
  wire::MatchCount ended_{wire::kEndedSpaces};
  std::optional<std::vector<wire::Quota>> quotas_;
};

}  // namespace kvstore
