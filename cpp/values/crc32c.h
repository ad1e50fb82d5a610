// The functions in this file compute CRC32C (Castagnoli, reflected polynomial 0x82F63B78),
// optionally fused with a copy. The implementation is chosen once, at run time, for the CPU.
// Threads: any thread may call the functions.
#pragma once

#include <array>
#include <cstddef>
#include <cstdint>
#include <span>

namespace kvstore {

// Extends `crc` over the data; pass 0 to start. crc32c(crc32c(0, a), b) is the checksum of a
// followed by b.
uint32_t crc32c(uint32_t crc, const void* data, size_t bytes);

// Returns the checksums of three pieces of equal length. For adjacent pieces of a few KiB that are
// not in cache, this is 1.5 times as fast as three separate calls.
std::array<uint32_t, 3> crc32c_of_three(const std::array<const uint8_t*, 3>& pieces, size_t bytes);

// Combines the checksums of consecutive parts into the checksum of all `bytes`. Each part is
// `part_bytes` long, but the last may be shorter. REQUIRES: there is one checksum per part.
uint32_t crc32c_of_parts(std::span<const uint32_t> parts, uint64_t part_bytes, uint64_t bytes);

// Returns a checksum of a block's checksums, which tells two values of one key apart.
inline uint32_t content_id_of(std::span<const uint32_t> parts) {
  return crc32c(0, parts.data(), parts.size_bytes());
}

// A ChecksumSummary stands in for a block's checksums, however many it has.
struct ChecksumSummary {
  uint32_t whole = 0;  // This is the CRC32C of all of the block's bytes.
  uint32_t content_id = 0;
  bool operator==(const ChecksumSummary&) const = default;
};
inline ChecksumSummary summarize(std::span<const uint32_t> parts, uint64_t part_bytes,
                                 uint64_t bytes) {
  return {crc32c_of_parts(parts, part_bytes, bytes), content_id_of(parts)};
}

// Copies the bytes and extends `crc` over them in one pass, at any alignment. Depending on
// copy_loop(), large copies use non-temporal stores.
// REQUIRES: the ranges do not overlap, and this thread calls fence_copies() before anyone else uses
// the target.
uint32_t copy_crc32c(uint32_t crc, void* target, const void* source, size_t bytes);

// Makes this thread's non-temporal stores, which are weakly ordered, visible to other threads and
// devices. Call it once per batch: a fence after every 4 KiB costs a quarter of the copy speed.
void fence_copies();

// Returns the name of the selected implementation: "sse4.2", "armv8" or "portable".
const char* crc32c_path();

// The portable implementations are exposed so that tests can compare the accelerated ones with
// them.
uint32_t crc32c_portable(uint32_t crc, const void* data, size_t bytes);
uint32_t copy_crc32c_portable(uint32_t crc, void* target, const void* source, size_t bytes);

}  // namespace kvstore
