// Wire 2: tenants, their tokens, what they use and what they may use (docs/wire.md).
#pragma once

#include <cstdint>
#include <string>
#include <string_view>

#include "wire/wire.h"

namespace kvstore::wire {

inline constexpr uint32_t kTenantsMax = 1 << 16;  // with a quota
inline constexpr uint64_t kNoQuota = UINT64_MAX;
inline constexpr std::string_view kRecordOfTools = "look";  // They put and get nothing.

// A tenant's token follows from the cluster's, and from how often it was revoked.
std::string tenant_token(const std::string& cluster_token, const std::string& tenant,
                         uint32_t generation = 0);
std::string tenant_in(const std::string& token);  // It is empty for a cluster's token.

// Whose a namespace is. Both are empty if that is not known.
struct Label {
  std::string tenant;
  std::string model;
  bool operator==(const Label&) const = default;
  void fields(auto& c) { c(tenant)(model); }
};
Label label_in(std::string_view record);
// Returns the digest of the namespace whose facts this record has (kvstore/demand.py), or nothing.
std::string described_in(std::string_view record);

// The namespace that a hello opens. Nobody can check a digest that stands for a secret salt, so with
// a tenant's token it is hashed with the tenant's name, and cannot be another tenant's.
std::string digest_of(const Hello& hello);

// Payload bytes, of every replica.
struct Use {
  uint64_t dram = 0;
  uint64_t ssd = 0;
  uint64_t pinned = 0;
  bool operator==(const Use&) const = default;
  void fields(auto& c) { c(dram)(ssd)(pinned); }
};

// node → master
struct NamespaceUse {
  std::string digest;
  Label label;
  Use use;
  uint64_t blocks = 0;                             // in DRAM
  uint64_t read_bytes = 0, put_bytes = 0;          // by clients, since the node's start
  uint64_t dram_evictions = 0, ssd_evictions = 0;  // These too; a Report of wire 3 has them.
  bool operator==(const NamespaceUse&) const = default;
  bool has_blocks() const { return blocks > 0 || use.ssd > 0; }
  void fields(auto& c) { c(digest, 32)(label)(use)(blocks)(read_bytes)(put_bytes); }
};

// master → node
struct Quota {
  std::string tenant;
  Use most{kNoQuota, kNoQuota, kNoQuota};
  Use used{};  // in the cluster
  void fields(auto& c) { c(tenant)(most)(used); }
};

// A tool's request to the master, and its answer; both are JSON.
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
