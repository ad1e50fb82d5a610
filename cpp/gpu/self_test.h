// Sends a pattern through each of a device's paths and back, before any block takes them: plain
// copies, batched copies from pinned memory, and the kernel with each of its word sizes.
#pragma once

#include <memory>
#include <string>

#include "gpu/device.h"

namespace kvstore {

struct SelfTest {
  std::string failure;           // It is empty if every path has passed.
  bool fatal = false;            // Not even plain copies work.
  std::shared_ptr<void> memory;  // what the test has allocated
};

// Switches the kernel and batches on in `paths` if they pass. With a `why_staged` in it, the kernel
// is not tried.
SelfTest run_self_test(const Device& device, GpuPaths* paths);

}  // namespace kvstore
