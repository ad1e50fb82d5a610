// The functions in this file compute SHA-256 (FIPS 180-4). They use the CPU's SHA instructions if a
// one-time check finds them.
// Threads: the functions are pure, so any thread may call them.
#pragma once

#include <array>
#include <cstddef>
#include <cstdint>
#include <string_view>

namespace kvstore {

using Sha256Digest = std::array<uint8_t, 32>;

Sha256Digest sha256(const void* data, size_t bytes);
// Computes an HMAC as specified in RFC 2104.
Sha256Digest hmac_sha256(std::string_view key, std::string_view message);

// Returns the name of the selected implementation: "sha-ni", "armv8" or "portable".
const char* sha256_path();

// The portable implementation is exposed so that tests can compare the accelerated one with it.
Sha256Digest sha256_portable(const void* data, size_t bytes);

}  // namespace kvstore
