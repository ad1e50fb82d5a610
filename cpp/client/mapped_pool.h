// A node's pool in this process's address space. All sessions of the process with that node share
// it, so its page tables and its pins are paid for once.
//
// Threads: any.
// Owns: two mappings, which no forked child inherits, and the pins. Unpinning can take minutes, so
//   a pool that a GPU has used ends on a thread of its own. Only the process's exit waits for that.
#pragma once

#include <atomic>
#include <cstdint>
#include <memory>

#include "gpu/pool_pin.h"
#include "wire/sockets.h"

namespace kvstore {

// While one step runs, no other thread of the process can map memory, not even to allocate some.
inline constexpr uint64_t kMapStepBytes = uint64_t{2} << 20;

void* map_shared(const Descriptor& file, uint64_t bytes,
                 int access);  // It returns null on failure.
void unmap_in_steps(void* mapped, uint64_t bytes);

struct MappedPool {
  // Returns null, and leaves the reason in errno. The headers' file stands for one run of the node.
  // A kept pool is mapped anew, since a pin would not notice a page that was freed in between.
  static std::shared_ptr<MappedPool> of(const Descriptor& data, const Descriptor& headers,
                                        uint64_t bytes);
  MappedPool(const Descriptor& data, uint64_t pool_bytes);
  ~MappedPool();

  const uint64_t bytes;
  uint8_t* const memory;
  uint8_t* const for_views;
  std::atomic<uint64_t> populated{0};  // from the front
  PoolPin pin;
};

}  // namespace kvstore
