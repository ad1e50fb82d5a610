// MappedPool maps a node's pool into this process. All sessions with that node share it, so page
// tables are filled and memory is page-locked only once.
//
// Threads: any thread may use it.
// Ownership: it owns the mappings, which forked children do not inherit. Releasing page-locked
// memory can take minutes, so a background thread does that, and the process waits for it at exit.
#pragma once

#include <atomic>
#include <cstdint>
#include <memory>

#include "gpu/pool_pin.h"
#include "wire/sockets.h"

namespace kvstore {

// Pools are populated and unmapped in small steps, because each step blocks the process's other
// threads from mapping or allocating memory.
inline constexpr uint64_t kMapStepBytes = uint64_t{2} << 20;

// Returns null on failure.
void* map_shared(const Descriptor& file, uint64_t bytes, int access);
void unmap_in_steps(void* mapped, uint64_t bytes);

struct MappedPool {
  // Returns this process's mapping of the pool, or null with errno set. The pool is mapped again
  // after a node restart, because the restart may have freed pages that the old mapping had locked.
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
