// Interleave spreads a pool over NUMA nodes, so that one CPU socket's memory does not have to serve
// all GPUs.
//
// It normally calls mbind(), but a container's seccomp filter often forbids that. The fallback is
// first-touch placement: the populating thread moves to another node's CPUs for each 2 MiB frame.
#pragma once

#include <span>

#include "memory/host_limits.h"

namespace kvstore {

class Interleave {
 public:
  // Validates the NUMA option, which is "auto", "local" or a list of nodes. Returns an error
  // message, or an empty string if the option is valid.
  static std::string check(const HostLimits& host, const std::string& wanted);
  Interleave(const HostLimits& host, const std::string& wanted);
  void apply(std::span<uint8_t> pool);  // REQUIRES: no page of the pool is populated yet.
  // Call this before populating a frame. If mbind() has failed, it moves the calling thread to the
  // CPUs of the NUMA node that should hold the frame.
  void visit(uint32_t frame) const;
  const std::string& describe() const { return description_; }

 private:
  IdList nodes_;  // An empty list leaves page placement to the kernel.
  // `visit_` holds each NUMA node's CPUs for first-touch placement, and is cleared if mbind()
  // succeeds.
  std::vector<IdList> visit_;
  std::string description_;
};

}  // namespace kvstore
