#include "wire/wire_tenants.h"

#include <charconv>

#include "values/sha256.h"

namespace kvstore::wire {
namespace {

constexpr std::string_view kTokenPrefix = "kvstore-tenant:";
// A namespace record is the serialized description of a namespace (docs/block-format.md). It starts
// with this tag, followed by numbered fields.
constexpr std::string_view kRecordTag = "kvstore.namespace\x01";
constexpr uint8_t kModelField = 1, kWeightsField = 2, kTenantField = 10;
constexpr size_t kModelBytesShown = 256;

std::string hashed(const std::string& text) {
  const Sha256Digest digest = sha256(text.data(), text.size());
  return {digest.begin(), digest.end()};
}

// Parses the serialized description of a namespace, up to and including the tenant field. Returns
// the values by field number. All values are empty if the input is malformed.
std::array<std::string_view, kTenantField + 1> fields_in(std::string_view record) {
  if (!record.starts_with(kRecordTag)) return {};
  record.remove_prefix(kRecordTag.size());
  std::array<std::string_view, kTenantField + 1> fields;
  for (uint8_t field = 1; field <= kTenantField; ++field) {
    uint32_t bytes = 0;
    if (record.size() < 1 + sizeof bytes || static_cast<uint8_t>(record[0]) != field) return {};
    memcpy(&bytes, record.data() + 1, sizeof bytes);
    record.remove_prefix(1 + sizeof bytes);
    if (record.size() < bytes) return {};
    fields[field] = record.substr(0, bytes);
    record.remove_prefix(bytes);
  }
  return fields;
}

}  // namespace

std::string tenant_token(const std::string& cluster_token, const std::string& tenant,
                         uint32_t generation) {
  static constexpr char kHex[] = "0123456789abcdef";
  std::string token = std::string(kTokenPrefix) + tenant + ":";
  // Two tenants must never get the same `text`, or they would share a signature. A crafted tenant
  // name cannot imitate the generation suffix, because a colon always follows the name.
  const std::string text = generation == 0 ? token : token + "\n" + std::to_string(generation);
  for (const uint8_t byte : hmac_sha256(cluster_token, text))
    token += {kHex[byte >> 4], kHex[byte & 15]};
  return token;
}

std::string tenant_in(const std::string& token) {
  const size_t end = token.rfind(':');
  if (!token.starts_with(kTokenPrefix) || end < kTokenPrefix.size()) return {};
  return token.substr(kTokenPrefix.size(), end - kTokenPrefix.size());
}

Label label_in(std::string_view record) {
  const auto fields = fields_in(record);
  return {std::string(fields[kTenantField]),
          std::string(fields[kModelField].substr(0, kModelBytesShown))};
}

std::string described_namespace_id(std::string_view record) {
  const auto fields = fields_in(record);
  if (fields[kModelField] != "kvstore facts") return {};
  std::string digest;
  for (std::string_view hex = fields[kWeightsField]; hex.size() >= 2; hex.remove_prefix(2)) {
    uint8_t byte = 0;
    std::from_chars(&hex[0], &hex[0] + 2, byte, 16);
    digest += static_cast<char>(byte);
  }
  return digest;
}

std::string digest_of(const Hello& hello) {
  const std::string digest = hello.digest.empty() ? hashed(hello.record) : hello.digest;
  const bool proven = hello.digest.empty() && hello.record != kAdminToolRecord;
  return hello.tenant.empty() || proven
             ? digest
             : hashed(std::string(kTokenPrefix) + hello.tenant + ":" + digest);
}

}  // namespace kvstore::wire
