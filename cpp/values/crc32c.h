// CRC32C (Castagnoli, reflected polynomial 0x82F63B78), and copy with checksum as one primitive.
// Threads: pure functions, any thread. Instructions are chosen once, at run time.
#pragma once

#include <array>
#include <cstddef>
#include <cstdint>
#include <span>

namespace kvstore {

// Continues `crc` (0 to start) over `bytes` bytes. crc32c(crc32c(0, a), b) == crc32c(0, a then b).
uint32_t crc32c(uint32_t crc, const void* data, size_t bytes);

// Returns the checksums of three pieces of equal length. From memory, neighbouring pieces of a few
// KiB are read 1.5 times as fast this way as one after the other.
std::array<uint32_t, 3> crc32c_of_three(const std::array<const uint8_t*, 3>& pieces, size_t bytes);

// Returns the checksum of `bytes` bytes from those of their parts, of which the last may be shorter.
// REQUIRES: there are as many checksums as parts.
uint32_t crc32c_of_parts(std::span<const uint32_t> parts, uint64_t part_bytes, uint64_t bytes);

// Copies and continues `crc` over the same bytes in one pass. copy_loop() says whether large copies
// use streaming stores; those are fenced before it returns.
// REQUIRES: the ranges do not overlap. Any alignment.
uint32_t copy_crc32c(uint32_t crc, void* target, const void* source, size_t bytes);

// "sse4.2", "armv8" or "portable": which path was chosen.
const char* crc32c_path();

// The portable path, whatever the machine has: tests compare the others with it.
uint32_t crc32c_portable(uint32_t crc, const void* data, size_t bytes);
uint32_t copy_crc32c_portable(uint32_t crc, void* target, const void* source, size_t bytes);

}  // namespace kvstore
