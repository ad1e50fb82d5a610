#include "memory/host_limits.h"

#include <linux/capability.h>
#include <sys/resource.h>

#include <algorithm>
#include <climits>
#include <cstdlib>
#include <fstream>
#include <optional>
#include <sstream>
#include <thread>

#include "values/system.h"

namespace kvstore {
namespace {

// cgroup v1 reports "no limit" as a huge number. Any value of at least kNoLimit means unlimited.
constexpr uint64_t kNoLimit = uint64_t{1} << 62;
constexpr unsigned kIdMax = 1 << 16;
constexpr const char* kNodesFolder = "/sys/devices/system/node/";
constexpr const char* kHugePagesFolder = "/hugepages/hugepages-2048kB/";

std::string first_line(const std::string& path) {
  std::ifstream file(path);
  std::string line;
  std::getline(file, line);
  return line;
}

std::optional<uint64_t> number_in(const std::string& text) {
  uint64_t number = 0;
  return std::istringstream(text) >> number ? std::optional(number) : std::nullopt;
}

uint64_t count_in(const std::string& path) { return number_in(first_line(path)).value_or(0); }
uint64_t limit_in(const std::string& path) {
  return number_in(first_line(path)).value_or(kNoLimit);
}

// Reads a file of "name value" lines, and returns the value for each of `names`.
std::vector<std::string> fields_in(const std::string& path, const std::vector<std::string>& names) {
  std::vector<std::string> values(names.size());
  std::ifstream file(path);
  for (std::string line, name; std::getline(file, line);) {
    std::istringstream words(line);
    words >> name;
    const auto found = std::ranges::find(names, name);
    if (found != names.end()) words >> values[static_cast<size_t>(found - names.begin())];
  }
  return values;
}

uint64_t minus(uint64_t from, uint64_t part) { return from - std::min(from, part); }

IdList common(const IdList& left, const IdList& right) {
  IdList both;
  std::ranges::set_intersection(left, right, std::back_inserter(both));
  return both;
}

}  // namespace

IdList parse_id_list(const std::string& text) {
  IdList ids;
  std::istringstream ranges(text);
  for (std::string range; std::getline(ranges, range, ',');) {
    const auto first = number_in(range);
    const auto last = number_in(range.substr(range.find('-') + 1));
    if (!first || !last || *last > kIdMax) return {};
    for (uint64_t id = *first; id <= *last; ++id) ids.push_back(static_cast<unsigned>(id));
  }
  std::ranges::sort(ids);
  ids.erase(std::unique(ids.begin(), ids.end()), ids.end());
  return ids;
}

std::string id_list_text(const IdList& ids) {
  std::string text;
  for (const unsigned id : ids) text += (text.empty() ? "" : ",") + std::to_string(id);
  return text;
}

std::string MemoryRoom::describe() const {
  return mib_text(available) + " available of the " + mib_text(limit) + " of " + owner;
}

// The root cgroup is always included, because a container may see its own cgroup as the root.
std::vector<HostLimits::Cgroup> HostLimits::cgroups(const std::string& controller) const {
  std::vector<Cgroup> groups;
  std::ifstream file(root_ + "/proc/self/cgroup");
  // A line looks like "0::/group" in cgroup v2, and like "4:memory:/group" in cgroup v1.
  for (std::string line; std::getline(file, line);) {
    const size_t first = line.find(':'), second = line.find(':', first + 1);
    if (second == std::string::npos) continue;
    const std::string controllers = line.substr(first + 1, second - first - 1);
    const bool v2 = controllers.empty();
    if (!v2 && ("," + controllers + ",").find("," + controller + ",") == std::string::npos)
      continue;
    const std::string mount = root_ + "/sys/fs/cgroup/" + controllers;
    for (std::string name = line.substr(second + 1); name.size() > 1 && name[0] == '/';
         name.erase(name.rfind('/')))
      groups.push_back({"the cgroup " + name, mount + name + "/", v2});
    groups.push_back({"the container", mount + "/", v2});
  }
  return groups;
}

unsigned HostLimits::cpus() const {
  IdList allowed = parse_id_list(fields_in(root_ + "/proc/self/status", {"Cpus_allowed_list:"})[0]);
  // In a virtual machine, the affinity mask can include hot-pluggable CPUs that are offline.
  const IdList online = parse_id_list(first_line(root_ + "/sys/devices/system/cpu/online"));
  if (!online.empty()) allowed = common(allowed, online);
  const size_t count = allowed.empty() ? std::thread::hardware_concurrency() : allowed.size();
  return std::clamp(static_cast<unsigned>(count), 1U, cpu_quota());
}

unsigned HostLimits::cpu_quota() const {
  uint64_t count = UINT_MAX;
  for (const auto& [name, folder, v2] : cgroups("cpu")) {
    std::istringstream words(v2 ? first_line(folder + "cpu.max")
                                : first_line(folder + "cpu.cfs_quota_us") + " " +
                                      first_line(folder + "cpu.cfs_period_us"));
    // A cgroup without a CPU limit reports its quota as "max" (v2) or -1 (v1).
    int64_t quota = 0, period = 0;
    if (words >> quota >> period && quota > 0 && period > 0)
      count = std::min(count, static_cast<uint64_t>((quota - 1) / period + 1));
  }
  return static_cast<unsigned>(count);
}

MemoryRoom HostLimits::machine_memory() const {
  const auto kib = fields_in(root_ + "/proc/meminfo", {"MemAvailable:", "MemTotal:"});
  const auto available = number_in(kib[0]), total = number_in(kib[1]);
  // Without /proc, memory is assumed to be unlimited, and a shortage shows only at allocation.
  if (!available || !total) return {};
  return {*available << 10, *total << 10};
}

MemoryRoom HostLimits::memory() const {
  return std::ranges::min(machine_memory(), cgroup_memory(), {}, &MemoryRoom::available);
}

MemoryRoom HostLimits::cgroup_memory() const {
  MemoryRoom room;
  for (const auto& [name, folder, v2] : cgroups("memory")) {
    // memory.high counts as a limit too, because above it the kernel throttles a process severely.
    const uint64_t limit =
        v2 ? std::min(limit_in(folder + "memory.max"), limit_in(folder + "memory.high"))
           : limit_in(folder + "memory.limit_in_bytes");
    if (limit >= kNoLimit) continue;
    uint64_t used = count_in(folder + (v2 ? "memory.current" : "memory.usage_in_bytes"));
    // Subtract the caches that the kernel can reclaim. Shared memory is not reclaimable, so use
    // counters that exclude it.
    const std::string total = v2 ? "" : "total_";
    for (const std::string& cache :
         fields_in(folder + "memory.stat",
                   {total + "inactive_file", total + "active_file", "slab_reclaimable"}))
      used = minus(used, number_in(cache).value_or(0));
    if (minus(limit, used) < room.available) room = {minus(limit, used), limit, name};
  }
  return room;
}

uint64_t HostLimits::huge_bytes() const {
  const std::string all = root_ + "/sys/kernel/mm" + kHugePagesFolder;
  uint64_t pages = minus(count_in(all + "free_hugepages"), count_in(all + "resv_hugepages"));
  if (const IdList nodes = memory_nodes(); !nodes.empty()) {
    uint64_t allowed = 0;
    for (const unsigned node : nodes) {
      allowed += count_in(root_ + kNodesFolder + "node" + std::to_string(node) + kHugePagesFolder +
                          "free_hugepages");
    }
    pages = std::min(pages, allowed);
  }
  uint64_t bytes = pages * kFrameBytes;
  if (bytes == 0) return 0;
  for (const auto& [name, folder, v2] : cgroups("hugetlb")) {
    for (const char* counter : {"hugetlb.2MB.", "hugetlb.2MB.rsvd."}) {
      const uint64_t limit = limit_in(folder + counter + (v2 ? "max" : "limit_in_bytes"));
      const uint64_t used = count_in(folder + counter + (v2 ? "current" : "usage_in_bytes"));
      bytes = std::min(bytes, minus(limit, used));
    }
  }
  return bytes;
}

bool HostLimits::transparent_huge_pages() const {
  const std::string line = first_line(root_ + "/sys/kernel/mm/transparent_hugepage/shmem_enabled");
  return !line.empty() && line.find("[never]") == std::string::npos &&
         line.find("[deny]") == std::string::npos;
}

// A process with CAP_IPC_LOCK may lock any amount of memory. The capability has no effect inside a
// container's user namespace, which we detect by reading uid_map.
uint64_t HostLimits::lockable_bytes() const {
  const std::string effective = fields_in(root_ + "/proc/self/status", {"CapEff:"})[0];
  const bool capable = (strtoull(effective.c_str(), nullptr, 16) >> CAP_IPC_LOCK & 1) != 0;
  const std::string users = first_line(root_ + "/proc/self/uid_map");
  if (capable && (users.empty() || users.ends_with(" 4294967295"))) return UINT64_MAX;
  rlimit limit{};
  getrlimit(RLIMIT_MEMLOCK, &limit);
  return limit.rlim_cur == RLIM_INFINITY ? UINT64_MAX : limit.rlim_cur;
}

IdList HostLimits::memory_nodes() const {
  const IdList all = parse_id_list(first_line(root_ + kNodesFolder + "has_memory"));
  const IdList allowed =
      parse_id_list(fields_in(root_ + "/proc/self/status", {"Mems_allowed_list:"})[0]);
  return allowed.empty() ? all : common(all, allowed);
}

IdList HostLimits::socket_nodes() const {
  return common(memory_nodes(), parse_id_list(first_line(root_ + kNodesFolder + "has_cpu")));
}

IdList HostLimits::cpus_of(unsigned node) const {
  return parse_id_list(
      first_line(root_ + kNodesFolder + "node" + std::to_string(node) + "/cpulist"));
}

}  // namespace kvstore
