#include "disk/disk_heap.h"

#include <sys/mman.h>
#include <unistd.h>

#include <memory>

namespace kvstore {

void return_pages(void* memory, size_t bytes) {
  const auto page = static_cast<size_t>(sysconf(_SC_PAGESIZE));
  // A failure of madvise() is harmless: the pages just stay resident.
  if (std::align(page, page, memory, bytes) != nullptr)
    madvise(memory, bytes / page * page, MADV_DONTNEED);
}

}  // namespace kvstore
