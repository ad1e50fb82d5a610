// Sends a pattern through each of a device's paths and back, before any block takes them: plain
// copies, batched copies, the kernel with each of its word sizes, and registered memory.
#pragma once

#include <memory>
#include <string>

#include "gpu/device.h"

namespace kvstore {

struct SelfTest {
  std::string fatal;             // why not even plain copies work; else empty
  std::shared_ptr<void> memory;  // what the test has allocated
};

// Switches on in `paths` each ability that passes, and notes there why another has not. With a
// `why_staged` in it, only plain copies are tried.
SelfTest run_self_test(const Device& device, GpuPaths* paths);

}  // namespace kvstore
