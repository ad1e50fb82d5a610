// The self-test copies a pattern to a GPU and back before any real block is transferred. It checks
// plain copies, batched copies, the gather/scatter kernel at each access size, and registered host
// memory.
#pragma once

#include <memory>
#include <string>

#include "gpu/device.h"

namespace kvstore {

struct SelfTest {
  std::string fatal;             // `fatal` is the error message if no copy method works at all.
  std::shared_ptr<void> memory;  // This pointer keeps the test's allocations alive.
};

// Tests each copy method, and records the results in `paths`. If `paths->why_staged` is already
// set, only plain copies are tested.
SelfTest run_self_test(const Device& device, GpuPaths* paths);

}  // namespace kvstore
