// This file has small utilities that all layers share: random numbers, and the formatting of errno
// values and sizes.
#pragma once

#include <sys/random.h>

#include <span>
#include <string>
#include <system_error>

#include "values/types.h"

namespace kvstore {

inline std::string errno_text(int error) { return std::generic_category().message(error); }
inline std::string mib_text(uint64_t bytes) { return std::to_string(bytes >> 20) + " MiB"; }

// Fills `out` with random bytes from the kernel, suitable for unguessable ids and nonces. In a
// simulation, the bytes are deterministic.
inline void random_bytes(std::span<uint8_t> out) {
  for (; simulated != nullptr && !out.empty(); out = out.subspan(1))
    out[0] = static_cast<uint8_t>(mix(++simulated->random_state));
  while (!out.empty()) {
    const ssize_t got = getrandom(out.data(), out.size(), 0);
    if (got > 0) out = out.subspan(static_cast<size_t>(got));
  }
}

inline Id random_id() {
  Id id;
  random_bytes({reinterpret_cast<uint8_t*>(&id), sizeof id});
  return id;
}

}  // namespace kvstore
