// What the kernel lets this process have, as /proc and /sys tell it: CPUs, memory, huge pages,
// locked memory and NUMA nodes. Every call reads the files anew. Threads: any.
#pragma once

#include <cstdint>
#include <string>
#include <utility>
#include <vector>

namespace kvstore {

using IdList = std::vector<unsigned>;           // of NUMA nodes or CPUs, ascending
IdList parse_id_list(const std::string& text);  // the kernel's form: "0-3,8"
std::string id_list_text(const IdList& ids);

// The tightest of the host's and all enclosing cgroups' bounds. Reclaimable cache counts as free.
struct MemoryRoom {
  uint64_t available = UINT64_MAX;
  uint64_t limit = UINT64_MAX;
  std::string owner = "the host";  // of the limit
  std::string describe() const;
};

class HostLimits {
 public:
  explicit HostLimits(std::string root = "") : root_(std::move(root)) {}  // Tests make up a root.

  // Those of the affinity mask, or fewer if a cgroup's quota, rounded up, allows no more. At least 1.
  unsigned cpus() const;
  unsigned cpu_quota() const;  // All processes of the cgroup share it; UINT_MAX if there is none.
  MemoryRoom machine_memory() const;
  MemoryRoom cgroup_memory() const;  // It is unbounded if no limit can be seen.
  MemoryRoom memory() const;
  // In reserved huge pages of 2 MiB, on the NUMA nodes of the cpuset and within the cgroups' limits.
  uint64_t huge_bytes() const;
  bool transparent_huge_pages() const;  // for shared memory
  uint64_t lockable_bytes() const;      // UINT64_MAX if there is no limit

  IdList memory_nodes() const;  // that the cpuset allows
  // Those of them that have CPUs. A node without any is a GPU's memory, or a slower tier.
  IdList socket_nodes() const;
  IdList cpus_of(unsigned node) const;

 private:
  struct Cgroup {
    std::string name, folder;
    bool v2;
  };
  std::vector<Cgroup> cgroups(const std::string& controller) const;  // from ours up to the root

  std::string root_;
};

}  // namespace kvstore
