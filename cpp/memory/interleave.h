// The Interleave class spreads the DRAM pool over NUMA nodes, so that one CPU socket's memory does
// not have to serve all GPUs.
//
// Interleaving normally uses mbind(), but a container's seccomp filter often forbids that call. The
// fallback is first-touch placement: the thread that faults in the pool moves to the next NUMA node
// after every 2 MiB.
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
  // Call this before faulting in a 2 MiB frame. If mbind() was unavailable, this function moves the
  // calling thread to the NUMA node that should hold the frame.
  void visit(uint32_t frame) const;
  const std::string& describe() const { return description_; }

 private:
  // The pool is spread over these NUMA nodes. If the list is empty, the kernel places the pages.
  IdList nodes_;
  // `cpus_by_numa_node_` lists the CPUs of each NUMA node, for placing pages by first touch. It is
  // cleared if mbind() succeeds.
  std::vector<IdList> cpus_by_numa_node_;
  std::string description_;
};

}  // namespace kvstore
