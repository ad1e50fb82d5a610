// This header defines tenants' tokens, usage and quotas, added in wire version 2 (docs/wire.md).
#pragma once

#include <cstdint>
#include <string>
#include <string_view>

#include "wire/wire.h"

namespace kvstore::wire {

inline constexpr uint32_t kTenantsMax = 1 << 16;  // At most this many tenants can have a quota.
inline constexpr uint64_t kNoQuota = UINT64_MAX;
// A client's handshake normally describes its namespace. Admin tools have no namespace, so they
// send this fixed string instead.
inline constexpr std::string_view kAdminToolRecord = "look";

// Derives a tenant's token from the cluster token. `generation` is the number of times that the
// tenant's token has been revoked.
std::string tenant_token(const std::string& cluster_token, const std::string& tenant,
                         uint32_t generation = 0);
// Returns the tenant named in a token, or "" for a cluster token.
std::string tenant_in(const std::string& token);

// A Label says which tenant and model a namespace belongs to. Both are empty if unknown.
struct Label {
  std::string tenant;
  std::string model;
  bool operator==(const Label&) const = default;
  void fields(auto& c) { c(tenant)(model); }
};
Label label_in(std::string_view record);
// An engine creates a dummy namespace to publish its settings (kvstore/facts.py). Given that
// dummy's `record`, this function returns the id of the engine's real namespace. For any other
// record it returns "".
std::string described_namespace_id(std::string_view record);

// Returns the id of the namespace that a client opens. An id that a tenant supplies is hashed with
// the tenant's name, so that tenants cannot open each other's namespaces.
std::string digest_of(const Hello& hello);

// `Use` counts the bytes of block data that a namespace or tenant stores. Every replica counts.
struct Use {
  uint64_t dram = 0;
  uint64_t ssd = 0;
  uint64_t pinned = 0;
  bool operator==(const Use&) const = default;
  void fields(auto& c) { c(dram)(ssd)(pinned); }
};

// This struct holds one namespace's usage on one node. The node sends it to the master.
struct NamespaceUsage {
  std::string digest;
  Label label;
  Use use;
  uint64_t blocks = 0;  // `blocks` is the number of the namespace's blocks in this node's DRAM.
  // Clients have read and put this many bytes since the node started.
  uint64_t read_bytes = 0, put_bytes = 0;
  // These fields count the namespace's evictions since the node started. Report::fields3()
  // serializes them.
  uint64_t dram_evictions = 0, ssd_evictions = 0;
  // Timed pins hold this part of `use.pinned`. Report::fields6() serializes it.
  uint64_t timed_pin_bytes = 0;
  bool operator==(const NamespaceUsage&) const = default;
  bool has_blocks() const { return blocks > 0 || use.ssd > 0; }
  void fields(auto& c) { c(digest, 32)(label)(use)(blocks)(read_bytes)(put_bytes); }
};

// A Quota holds one tenant's limits and current usage. The master sends it to the nodes.
struct Quota {
  std::string tenant;
  Use most{kNoQuota, kNoQuota, kNoQuota};
  Use used{};  // `used` is the tenant's current usage across the whole cluster.
  void fields(auto& c) { c(tenant)(most)(used); }
};

// A `Call` request carries an admin tool's JSON command to the master, and the `Called` reply
// carries the JSON result.
struct Call {
  static constexpr Type kType = Type::kCall;
  std::string request;
  void fields(auto& c) { c(request); }
};
struct Called {
  static constexpr Type kType = Type::kCalled;
  std::string answer;
  void fields(auto& c) { c(answer, kBodyBytesMax); }
};

}  // namespace kvstore::wire
