// MappedPool maps a node's pool into this process. All sessions with that node share it, so page
// tables are filled and memory is page-locked only once.
//
// Releasing page-locked memory can take minutes, so it is done in the background. At exit, the
// process waits for this work to finish.
//
// Threads: any.
// Ownership: a MappedPool owns its mappings. A forked child does not inherit them.
#pragma once

#include <atomic>
#include <cstdint>
#include <memory>

#include "gpu/pool_pin.h"
#include "wire/sockets.h"

namespace kvstore {

// While a thread pre-faults or unmaps memory, other threads cannot map or allocate any. The pool is
// therefore pre-faulted and unmapped in small steps of this size.
inline constexpr uint64_t kMapStepBytes = uint64_t{2} << 20;

// Returns null on failure.
void* map_shared(const Descriptor& file, uint64_t bytes, int access);
void unmap_in_steps(void* mapped, uint64_t bytes);

struct MappedPool {
  // Returns this process's mapping of the pool, or null with errno set. Restarting a node can free
  // pages that were locked for the GPU, so each restart gets a new mapping.
  static std::shared_ptr<MappedPool> of(const Descriptor& data, const Descriptor& headers,
                                        uint64_t bytes);
  MappedPool(const Descriptor& data, uint64_t pool_bytes);
  ~MappedPool();

  const uint64_t bytes;
  uint8_t* const memory;
  uint8_t* const for_views;
  // `populated` is the number of bytes pre-faulted so far, from the start of the pool.
  std::atomic<uint64_t> populated{0};
  PoolPin pin;
};

}  // namespace kvstore
