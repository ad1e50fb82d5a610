#include "memory/interleave.h"

#include <linux/mempolicy.h>
#include <sys/syscall.h>
#include <unistd.h>

#include <algorithm>
#include <array>

#include "values/notices.h"
#include "values/system.h"

namespace kvstore {
namespace {

constexpr unsigned kMaskWordBits = 64;

std::vector<uint64_t> mask_of(const IdList& ids) {
  std::vector<uint64_t> mask(ids.back() / kMaskWordBits + 1);
  for (const unsigned id : ids) mask[id / kMaskWordBits] |= uint64_t{1} << id % kMaskWordBits;
  return mask;
}

// `MemoryPolicy` is the process's NUMA policy, as set by numactl for example.
struct MemoryPolicy {
  int mode = MPOL_DEFAULT;
  IdList nodes;
  // Returns true if the policy just names the NUMA nodes to use, so that we can still interleave
  // over them. vLLM sets such a policy when an engine spans two CPU sockets.
  bool allows_interleaving() const {
    // This is MPOL_PREFERRED_MANY, which was added in Linux 5.15.
    constexpr int kPreferredMany = 5;
    return mode == MPOL_BIND || mode == kPreferredMany;
  }
};

MemoryPolicy policy_among(const IdList& nodes) {
  constexpr unsigned long kNumaNodesMax = 1024;
  std::array<uint64_t, kNumaNodesMax / kMaskWordBits> mask{};
  MemoryPolicy policy;
  if (syscall(SYS_get_mempolicy, &policy.mode, mask.data(), kNumaNodesMax, nullptr, 0UL) != 0)
    return {};
  std::ranges::copy_if(nodes, std::back_inserter(policy.nodes), [&](unsigned id) {
    return id < kNumaNodesMax && (mask[id / kMaskWordBits] >> id % kMaskWordBits & 1) != 0;
  });
  return policy;
}

}  // namespace

std::string Interleave::check(const HostLimits& host, const std::string& wanted) {
  if (wanted == "local" || wanted == "auto") return "";
  const IdList nodes = parse_id_list(wanted), allowed = host.memory_nodes();
  if (!nodes.empty() && std::ranges::includes(allowed, nodes)) return "";
  if (allowed.empty()) return "numa=" + wanted + "; this system reports no NUMA nodes";
  return "numa=" + wanted + "; this process may use the NUMA nodes " + id_list_text(allowed);
}

Interleave::Interleave(const HostLimits& host, const std::string& wanted) : description_("local") {
  if (wanted == "local" || wanted == "auto") {
    IdList sockets = host.socket_nodes();
    if (const MemoryPolicy policy = policy_among(sockets); policy.mode != MPOL_DEFAULT) {
      description_ = "the process's policy";
      sockets = policy.allows_interleaving() ? policy.nodes : IdList{};
    }
    if (wanted == "auto" && sockets.size() > 1) nodes_ = std::move(sockets);
  } else {
    nodes_ = parse_id_list(wanted);
  }
  for (const unsigned node : nodes_) {
    if (IdList cpus = host.cpus_of(node); !cpus.empty())
      cpus_by_numa_node_.push_back(std::move(cpus));
  }
}

void Interleave::apply(std::span<uint8_t> pool) {
  if (nodes_.empty()) return;
  description_ = "interleave:" + id_list_text(nodes_);
  const std::vector<uint64_t> mask = mask_of(nodes_);
  if (syscall(SYS_mbind, pool.data(), pool.size(), MPOL_INTERLEAVE, mask.data(),
              mask.size() * kMaskWordBits + 1, 0U) == 0) {
    cpus_by_numa_node_.clear();
  } else {
    description_ += " by first touch, because mbind failed: " + errno_text(errno);
  }
}

void Interleave::visit(uint32_t frame) const {
  if (cpus_by_numa_node_.empty()) return;
  const std::vector<uint64_t> mask = mask_of(cpus_by_numa_node_[frame % cpus_by_numa_node_.size()]);
  if (syscall(SYS_sched_setaffinity, 0, mask.size() * sizeof mask[0], mask.data()) == 0) return;
  // Setting the CPU affinity failed. Warn at most once per NUMA node.
  if (frame >= cpus_by_numa_node_.size()) return;
  add_notice("warning", "the pool is not evenly interleaved over the NUMA nodes " +
                            id_list_text(nodes_) + ": this process may neither set a memory " +
                            "policy nor run on the CPUs of each; give it CAP_SYS_NICE");
}

}  // namespace kvstore
