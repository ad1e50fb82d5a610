// Which loop copies blocks on this CPU. All give the same bytes and checksums on any machine.
// Threads: any. The choice is made once.
#pragma once

#include <cstdint>

namespace kvstore {

enum class CopyLoop : uint8_t {
  // Non-temporal stores and prefetches. They are 1.25 to 1.4 times as fast on AMD Zen 3.
  kStreaming,
  // Ordinary stores, and prefetches into L2. They are 2.2 times as fast on Intel Skylake.
  kCached,
  // One stream of whole lines, stored past the cache and folded by carry-less multiplication. It is
  // twice as fast as kCached on an Intel Xeon with AMX.
  kAvx512,
};

// Returns the loop that KVSTORE_COPY_LOOP names ("streaming", "cached" or "avx512"); without that
// variable, streaming on AMD, avx512 on Intel from Sapphire Rapids on, and else cached.
CopyLoop copy_loop();
// Returns the loop's name, or null if the variable names none that this CPU can run.
const char* copy_loop_name();

// Whether the kernel is slow to copy from the start of a page to `target`. It uses `rep movsb`, which
// crawls on AMD's CPUs with FSRM if the target lies 1 to 31 bytes into its page, as malloc's do.
bool kernel_copies_slowly_to(uintptr_t target);

}  // namespace kvstore
