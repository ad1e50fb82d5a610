// This file is the CUDA entry point of the kernel in gather_scatter.h. make_ptx.py compiles it to
// gather_scatter_ptx.h.
#include "gather_scatter.h"

namespace kvstore::kernel {

// KV data is accessed only once, so it uses streaming loads and stores, which avoid evicting the
// model's data from the L2 cache.
struct GlobalMemory {
  template <class T>
  __device__ const T& table(u64 address, u32 index) const {
    const T* const first = reinterpret_cast<const T*>(address);
    __builtin_assume(__isGlobal(first));
    return first[index];
  }
  template <class Word>
  __device__ Word load(u64 address) const {
    if constexpr (sizeof(Word) == 16) {
      const ulonglong2 word = __ldcs(reinterpret_cast<const ulonglong2*>(address));
      return {word.x, word.y};
    } else {
      return __ldcs(reinterpret_cast<const Word*>(address));
    }
  }
  template <class Word>
  __device__ void store(u64 address, Word word) const {
    if constexpr (sizeof(Word) == 16) {
      __stcs(reinterpret_cast<ulonglong2*>(address), ulonglong2{word.low, word.high});
    } else {
      __stcs(reinterpret_cast<Word*>(address), word);
    }
  }
};

extern "C" __global__ void __launch_bounds__(kBlockThreads) kvstore_gather_scatter(Launch launch) {
  GlobalMemory memory;
  run_thread(launch, blockIdx.x * blockDim.x + threadIdx.x, gridDim.x * blockDim.x, memory);
}

}  // namespace kvstore::kernel
