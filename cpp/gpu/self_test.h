// The self-test copies a pattern to a GPU and back before any real block is transferred. It checks
// plain copies, batched copies, the gather/scatter kernel at each access size, and registered host
// memory.
#pragma once

#include <memory>
#include <string>

#include "gpu/device.h"

namespace kvstore {

struct SelfTest {
  std::string fatal;             // This error message is set only if even plain copies fail.
  std::shared_ptr<void> memory;  // This pointer keeps the test's allocations alive.
};

// Tests each copy method, and records in `paths` whether it works, or why not. If the caller has
// disabled the copy kernel by setting `paths->why_staged`, only plain copies are tested.
SelfTest run_self_test(const Device& device, GpuPaths* paths);

}  // namespace kvstore
