// Tenancy sums the usage of each namespace and tenant from the nodes' reports, and holds the
// tenants' quotas. Any thread may call it.
#pragma once

#include <functional>
#include <map>
#include <memory>
#include <mutex>
#include <optional>
#include <span>
#include <string>
#include <variant>
#include <vector>

#include "master/member.h"
#include "wire/wire_operators.h"

namespace kvstore {

class Tenancy {
 public:
  // Each client session holds a Handle for its namespace, which keeps the namespace from expiring.
  using Handle = std::shared_ptr<std::monostate>;
  Handle open(const std::string& digest, const wire::Label& label);

  // Returns true if the namespace is known and has not expired.
  bool has(const std::string& digest) const;

  // Removes idle namespaces, and returns their digests. A namespace is idle once it has had no
  // blocks and no clients for a while.
  // REQUIRES: Members::lock() is held for this method and the next two.
  std::vector<std::string> end_idle(const MemberTable& members,
                                    const std::function<bool(const std::string&)>& may_be_held,
                                    Nanos now);
  void on_report(Member& member, std::span<const wire::NamespaceUsage> usage);
  void set_counted(Member& member, bool counted);

  void set_quotas(std::vector<wire::Quota> quotas);
  // Returns each tenant's quota and current usage, or nullopt if set_quotas() has not been called.
  std::optional<std::vector<wire::Quota>> quotas() const;
  uint64_t capacity_bytes() const;  // Returns the total DRAM capacity of the responsive nodes.

  // Returns each namespace's usage. When a node leaves, its reads and puts stay in the totals.
  std::vector<wire::NamespaceUsage> list() const;

 private:
  struct Space {
    wire::NamespaceUsage sum;
    Handle handle = std::make_shared<std::monostate>();
    Nanos idle_since = kNever;
  };
  // Finds or creates a namespace. Returns null if the table is full. REQUIRES: mutex_ is held.
  Space* find(const std::string& digest, const wire::Label& label);
  void count(const wire::NamespaceUsage& use, bool adds);  // REQUIRES: mutex_ is held.

  mutable std::mutex mutex_;
  // mutex_ guards the fields below.
  std::map<std::string, Space> spaces_;
  std::map<std::string, wire::Use> tenants_;
  uint64_t capacity_bytes_ = 0;
  std::optional<std::vector<wire::Quota>> quotas_;
};

}  // namespace kvstore
