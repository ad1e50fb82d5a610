// This file selects the fastest block copy loop for the CPU. All loops produce the same bytes and
// checksums.
// Threads: any thread may call these functions. The choice is made once per process.
#pragma once

#include <cstdint>

namespace kvstore {

enum class CopyLoop : uint8_t {
  // This loop uses non-temporal instructions to store and to prefetch. On AMD Zen 3, it is 1.25 to
  // 1.4 times as fast as a loop with ordinary stores.
  kStreaming,
  // This loop uses ordinary stores, and prefetches into L2. On Intel Skylake it is 2.2 times as
  // fast as kStreaming.
  kCached,
  // This loop copies whole cache lines sequentially with non-temporal stores, and computes the CRC
  // by carry-less multiplication. On an Intel Xeon with AMX it is twice as fast as kCached.
  kAvx512,
};

// Returns the loop that KVSTORE_COPY_LOOP selects: "streaming", "cached" or "avx512". The default
// is streaming on AMD, avx512 on Intel Sapphire Rapids and later, and cached elsewhere.
CopyLoop copy_loop();
// Returns the selected loop's name, or null if KVSTORE_COPY_LOOP is invalid for this CPU.
const char* copy_loop_name();

// Returns true if Linux would be slow to copy page-aligned data to `target`. On AMD CPUs with fast
// `rep movsb` (FSRM), a target at page offset 1 to 31 is slow. Large malloc() buffers have such an
// offset.
bool kernel_copies_slowly_to(uintptr_t target);

}  // namespace kvstore
