// The tokens that a server accepts at this moment: the cluster's, and those of its tenants.
// Threads: any. Copies share one value.
#pragma once

#include <memory>
#include <string>
#include <vector>

#include "wire/revocations.h"
#include "wire/token.h"

namespace kvstore {

struct Credentials {
  Token token;
  std::shared_ptr<Revocations> revocations;

  // The current one comes first. An empty `tenant` stands for the cluster.
  std::vector<std::string> accepted(const std::string& tenant) const {
    const Token::Secrets secrets = token.get();
    std::vector<std::string> all{secrets.current};
    if (secrets.also) all.push_back(*secrets.also);
    if (tenant.empty()) return all;
    const uint32_t generation = revocations->generation(tenant);
    for (std::string& secret : all) secret = wire::tenant_token(secret, tenant, generation);
    return all;
  }
  // Returns the tenant's token that was revoked last; it is empty if none was.
  std::string revoked(const std::string& tenant) const {
    const uint32_t generation = revocations->generation(tenant);
    return generation == 0 ? "" : wire::tenant_token(token.get().current, tenant, generation - 1);
  }
  // It rises whenever accepted() may have changed, and takes no lock.
  uint64_t changes() const { return token.changes() + revocations->changes(); }
};

}  // namespace kvstore
