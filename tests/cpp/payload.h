// Generates self-verifying test payloads. Each 8-byte word encodes its position (24 bits), its
// block (16) and its put attempt (24, never 0). This exposes mixed puts, shifted data, a wrong
// block and zero fill.
#pragma once

#include <algorithm>
#include <cstdint>
#include <cstring>
#include <span>
#include <string>
#include <vector>

namespace kvstore {

constexpr size_t kRunWords = 512;

// Generates the payload words from index `place` on. Sanitizers are disabled here, because they
// check the whole array at once when it is copied or compared.
[[gnu::no_sanitize("address", "thread", "undefined")]] inline void payload_run(
    uint64_t (&words)[kRunWords], uint32_t block, uint32_t attempt, uint64_t place) {
  for (uint64_t& word : words) word = place++ << 40 | uint64_t{block} << 24 | attempt;
}

// Fills `out` with the payload of (`block`, `attempt`), starting at byte offset `first`.
inline void fill_payload(std::span<uint8_t> out, uint32_t block, uint32_t attempt,
                         uint64_t first = 0) {
  uint64_t words[kRunWords];
  while (!out.empty()) {
    payload_run(words, block, attempt, first / 8);
    const size_t bytes = std::min<size_t>(sizeof(words) - first % 8, out.size());
    memcpy(out.data(), reinterpret_cast<const uint8_t*>(words) + first % 8, bytes);
    out = out.subspan(bytes);
    first += bytes;
  }
}

inline std::vector<uint8_t> payload(uint32_t block, uint32_t attempt, uint64_t length) {
  std::vector<uint8_t> bytes(length);
  fill_payload(bytes, block, attempt);
  return bytes;
}

// Describes the first word that differs from the expected payload, or returns an empty string.
inline std::string payload_fault(std::span<const uint8_t> bytes, uint32_t block, uint32_t attempt) {
  uint64_t words[kRunWords];
  for (size_t at = 0; at < bytes.size(); at += sizeof(words)) {
    payload_run(words, block, attempt, at / 8);
    if (memcmp(&bytes[at], words, std::min(sizeof(words), bytes.size() - at)) == 0) continue;
    while (bytes[at] == reinterpret_cast<const uint8_t*>(words)[at % sizeof(words)]) ++at;
    at -= at % 8;
    uint64_t found = 0;
    memcpy(&found, &bytes[at], std::min<size_t>(8, bytes.size() - at));
    return "word " + std::to_string(at / 8) + " of block " + std::to_string(block) + ", put " +
           std::to_string(attempt) + ", holds word " + std::to_string(found >> 40) + " of block " +
           std::to_string(found >> 24 & 0xFFFF) + ", put " + std::to_string(found & 0xFFFFFF);
  }
  return {};
}

// Returns the put attempt that a payload encodes. REQUIRES: `bytes` has at least 3 bytes.
inline uint32_t payload_attempt(std::span<const uint8_t> bytes) {
  return static_cast<uint32_t>(bytes[0] | bytes[1] << 8 | bytes[2] << 16);
}

}  // namespace kvstore
