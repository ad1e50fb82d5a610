// The Credentials struct provides the access tokens that a server currently accepts. All methods
// are thread-safe. Copies of the struct share the same state.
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

  // Returns a tenant's valid tokens, the current one first. Pass an empty `tenant` to get the
  // cluster-wide tokens.
  std::vector<std::string> accepted(const std::string& tenant) const {
    const Token::Secrets secrets = token.get();
    std::vector<std::string> all{secrets.current};
    if (secrets.also) all.push_back(*secrets.also);
    if (tenant.empty()) return all;
    const uint32_t generation = revocations->generation(tenant);
    for (std::string& secret : all) secret = wire::tenant_token(secret, tenant, generation);
    return all;
  }
  // Returns the tenant's most recently revoked token, or an empty string if there is none.
  std::string revoked(const std::string& tenant) const {
    const uint32_t generation = revocations->generation(tenant);
    return generation == 0 ? "" : wire::tenant_token(token.get().current, tenant, generation - 1);
  }
  // Returns a counter that increases whenever the valid tokens may have changed. It takes no lock.
  uint64_t changes() const { return token.changes() + revocations->changes(); }
};

}  // namespace kvstore
