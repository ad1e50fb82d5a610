// How near a NIC is to a GPU or to this process's socket, as sysfs tells it. A cloud that hides
// PCIe switches shows a root bus for each, or describes them in NCCL's topology file.
// Threads: any. Every call reads the files anew.
#pragma once

#include <cstdint>
#include <string>
#include <vector>

namespace kvstore {

struct Nearness {
  enum class By : uint8_t { kChoice, kSwitch, kBus, kSocket, kNothing };
  By by = By::kNothing;
  int switches_apart = 0;  // Of nested PCIe switches, the lower is the nearer.
  auto operator<=>(const Nearness&) const = default;  // The nearest is the least.
  const char* name() const;
};

// What a client's NICs should be near to.
struct Home {
  std::vector<std::string> nics;  // chosen by the user, in place of the rest
  std::string gpu;                // its PCI address. Without one, the process's CPUs count.
  std::string root;               // Tests make up one.

  bool chooses(const std::string& nic) const;
  Nearness nearness(const std::string& nic) const;
  std::vector<std::string> physical_nics() const;
};

}  // namespace kvstore
