// The self-test copies a pattern to a GPU and back before any real block is transferred. It checks
// plain copies, batched copies, the gather/scatter kernel at each access size, and registered host
// memory.
#pragma once

#include <memory>
#include <string>

#include "gpu/device.h"

namespace kvstore {

struct SelfTest {
  // `fatal` is the error message if even a plain copy failed. The GPU cannot be used then.
  std::string fatal;
  // `memory` keeps the test's buffers allocated, because freeing them would block until the GPU is
  // idle.
  std::shared_ptr<void> memory;
};

// Tests each way of copying to and from the GPU, and records in `paths` which ones work.
SelfTest run_self_test(const Device& device, GpuPaths* paths);

}  // namespace kvstore
