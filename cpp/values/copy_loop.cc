#include "values/copy_loop.h"

#include <cstdlib>
#include <string_view>

#if defined(__x86_64__)
#include <cpuid.h>
#endif

namespace kvstore {
namespace {

struct CopyChoice {
  CopyLoop loop;
  const char* name;
};
constexpr CopyChoice kCopyChoices[] = {{CopyLoop::kStreaming, "streaming"},
                                       {CopyLoop::kCached, "cached"}};

CopyChoice choose_copy_loop() {
  // NOLINTNEXTLINE(concurrency-mt-unsafe): the bindings call this when they are imported.
  const char* const forced = std::getenv("KVSTORE_COPY_LOOP");
  if (forced != nullptr && *forced != '\0') {
    for (const CopyChoice& choice : kCopyChoices) {
      if (std::string_view(forced) == choice.name) return choice;
    }
#if defined(__x86_64__)
    if (std::string_view(forced) == "avx512" && __builtin_cpu_supports("avx512f") &&
        __builtin_cpu_supports("vpclmulqdq"))
      return {CopyLoop::kAvx512, "avx512"};
#endif
    return {CopyLoop::kCached, nullptr};
  }
#if defined(__x86_64__)
  if (__builtin_cpu_is("amd")) return kCopyChoices[0];
  // These two features identify Intel Sapphire Rapids and later. Ice Lake also has AVX-512, but is
  // excluded because this copy loop has not been measured on it.
  if (__builtin_cpu_supports("avx512bf16") && __builtin_cpu_supports("vpclmulqdq"))
    return {CopyLoop::kAvx512, "avx512"};
#endif
  return kCopyChoices[1];
}

const CopyChoice& copy_choice() {
  static const CopyChoice chosen = choose_copy_loop();
  return chosen;
}

bool is_amd_with_fsrm() {
#if defined(__x86_64__)
  constexpr unsigned kFsrm = 1U << 4;
  unsigned eax = 0, ebx = 0, ecx = 0, edx = 0;
  return __builtin_cpu_is("amd") && __get_cpuid_count(7, 0, &eax, &ebx, &ecx, &edx) &&
         (edx & kFsrm) != 0;
#else
  return false;
#endif
}

}  // namespace

CopyLoop copy_loop() { return copy_choice().loop; }
const char* copy_loop_name() { return copy_choice().name; }

bool kernel_copies_slowly_to(uintptr_t target) {
  static const bool affected = is_amd_with_fsrm();
  const uintptr_t in_page = target % 4096;
  return affected && in_page > 0 && in_page < 32;
}

}  // namespace kvstore
