// Spreads a pool over NUMA nodes, so that no socket's memory serves all GPUs alone.
//
// It sets a memory policy. A container's seccomp filter often forbids that; the thread that
// populates then visits the nodes' CPUs in turn, and a frame lands where it is first touched.
#pragma once

#include <span>

#include "memory/host_limits.h"

namespace kvstore {

class Interleave {
 public:
  // `wanted` is "auto", "local" or a list of nodes. This says what is wrong with it, if anything.
  static std::string check(const HostLimits& host, const std::string& wanted);
  Interleave(const HostLimits& host, const std::string& wanted);
  void apply(std::span<uint8_t> pool);  // before any of it is populated
  void visit(uint32_t frame) const;     // It may change the calling thread's CPU affinity.
  const std::string& describe() const { return description_; }

 private:
  IdList nodes_;               // If it is empty, the kernel places the pages as it does others.
  std::vector<IdList> visit_;  // the CPUs of each node, unless a policy is set
  std::string description_;
};

}  // namespace kvstore
