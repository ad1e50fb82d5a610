#include "wire/wire_tenants.h"

#include "values/sha256.h"

namespace kvstore::wire {
namespace {

constexpr std::string_view kTokenPrefix = "kvstore-tenant:";
// Of a namespace record (docs/block-format.md).
constexpr std::string_view kRecordTag = "kvstore.namespace\x01";
constexpr uint8_t kModelField = 1, kTenantField = 10;
constexpr size_t kModelBytesShown = 256;

std::string hashed(const std::string& text) {
  const Sha256Digest digest = sha256(text.data(), text.size());
  return {digest.begin(), digest.end()};
}

}  // namespace

std::string tenant_token(const std::string& cluster_token, const std::string& tenant,
                         uint32_t generation) {
  static constexpr char kHex[] = "0123456789abcdef";
  std::string token = std::string(kTokenPrefix) + tenant + ":";
  // Only the first generation's text ends with a colon, so no two tokens have the same text.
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
  if (!record.starts_with(kRecordTag)) return {};
  record.remove_prefix(kRecordTag.size());
  Label label;
  for (uint8_t field = 1; field <= kTenantField; ++field) {
    uint32_t bytes = 0;
    if (record.size() < 1 + sizeof bytes || static_cast<uint8_t>(record[0]) != field) return {};
    memcpy(&bytes, record.data() + 1, sizeof bytes);
    record.remove_prefix(1 + sizeof bytes);
    if (record.size() < bytes) return {};
    if (field == kModelField)
      label.model = record.substr(0, std::min<size_t>(bytes, kModelBytesShown));
    if (field == kTenantField) label.tenant = record.substr(0, bytes);
    record.remove_prefix(bytes);
  }
  return label;
}

std::string digest_of(const Hello& hello) {
  const std::string digest = hello.digest.empty() ? hashed(hello.record) : hello.digest;
  const bool proven = hello.digest.empty() && hello.record != kRecordOfTools;
  return hello.tenant.empty() || proven
             ? digest
             : hashed(std::string(kTokenPrefix) + hello.tenant + ":" + digest);
}

}  // namespace kvstore::wire
