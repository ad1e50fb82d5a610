// What every layer asks of the system: random numbers, and the words for an error or a size.
#pragma once

#include <sys/random.h>

#include <span>
#include <string>
#include <system_error>

#include "values/types.h"

namespace kvstore {

inline std::string errno_text(int error) { return std::generic_category().message(error); }
inline std::string mib_text(uint64_t bytes) { return std::to_string(bytes >> 20) + " MiB"; }

// From the kernel: names and nonces nobody guesses.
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
