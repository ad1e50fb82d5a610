// HostLimits reads this process's resource limits from /proc and /sys: CPUs, memory, huge pages,
// locked memory and NUMA nodes. Nothing is cached.
// Threads: the class is thread-safe.
#pragma once

#include <cstdint>
#include <string>
#include <utility>
#include <vector>

namespace kvstore {

using IdList = std::vector<unsigned>;  // An IdList holds NUMA node or CPU ids in ascending order.
IdList parse_id_list(const std::string& text);  // Parses the kernel's format, such as "0-3,8".
std::string id_list_text(const IdList& ids);

// The host and the process's cgroups each have a memory limit. MemoryRoom describes the tightest.
struct MemoryRoom {
  uint64_t available = UINT64_MAX;  // `available` includes caches that the kernel can reclaim.
  uint64_t limit = UINT64_MAX;
  // `owner` names the source of the memory limit in error messages, for example "the container".
  std::string owner = "the host";
  std::string describe() const;
};

class HostLimits {
 public:
  // Tests pass a `root` directory that contains a fake /proc and /sys.
  explicit HostLimits(std::string root = "") : root_(std::move(root)) {}

  // Returns the number of CPUs in the affinity mask, capped by cpu_quota(). The result is at least
  // 1.
  unsigned cpus() const;
  // Returns the cgroup's CPU quota, rounded up, or UINT_MAX if there is none. All processes in the
  // cgroup share the quota.
  unsigned cpu_quota() const;
  MemoryRoom machine_memory() const;
  MemoryRoom cgroup_memory() const;  // If no cgroup limit is found, the result says "unlimited".
  MemoryRoom memory() const;
  // Returns how many bytes of reserved 2 MiB huge pages this process can still get, given its
  // cpuset and cgroup limits.
  uint64_t huge_bytes() const;
  bool transparent_huge_pages() const;  // Returns whether THP is enabled for shared memory.
  uint64_t lockable_bytes() const;  // Returns the mlock() limit, or UINT64_MAX if there is none.

  IdList memory_nodes() const;  // Returns the NUMA nodes on which this process may allocate memory.
  // Returns the NUMA nodes from memory_nodes() that have CPUs. This leaves out GPU memory and
  // slower memory tiers.
  IdList socket_nodes() const;
  IdList cpus_of(unsigned node) const;

 private:
  struct Cgroup {
    std::string name, folder;
    bool v2;
  };
  // Returns this process's cgroup, followed by its ancestors up to the root.
  std::vector<Cgroup> cgroups(const std::string& controller) const;

  std::string root_;
};

}  // namespace kvstore
