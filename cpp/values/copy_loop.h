// Which loop copies blocks on this CPU. Both give the same bytes and checksums on any machine.
// Threads: any. The choice is made once.
#pragma once

#include <cstdint>

namespace kvstore {

enum class CopyLoop : uint8_t {
  // Non-temporal stores and prefetches. They are 1.25 to 1.4 times as fast on AMD Zen 3.
  kStreaming,
  // Ordinary stores, and prefetches into L2. They are 2.2 times as fast on Intel Skylake.
  kCached,
};

// Returns the loop that KVSTORE_COPY_LOOP names ("streaming" or "cached"); without that variable,
// streaming on AMD and cached on every other CPU.
CopyLoop copy_loop();
// Returns the loop's name, or null if the variable names none.
const char* copy_loop_name();

}  // namespace kvstore
