// What the namespaces and tenants of a cluster use, summed from the nodes' reports; and the quotas.
// Threads: any.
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
  // A namespace does not end while a client's session has its handle.
  using Handle = std::shared_ptr<std::monostate>;
  Handle open(const std::string& digest, const wire::Label& label);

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

  // The bytes that were read and put include those of nodes that have gone.
  std::vector<wire::NamespaceUse> list() const;

 private:
  struct Space {
    wire::NamespaceUse sum;
    Handle handle = std::make_shared<std::monostate>();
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
  std::optional<std::vector<wire::Quota>> quotas_;
};

}  // namespace kvstore
