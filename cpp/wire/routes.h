// The Routes class asks the kernel how it would route packets to a destination. It uses a netlink
// socket, which needs no privileges. Only one thread at a time may use an instance.
#pragma once

#include "wire/resolver.h"

namespace kvstore {

class Routes {
 public:
  struct Route {
    unsigned nic = 0;  // Packets leave through the NIC with this interface index.
    bool has_gateway = false;
    // `source` is the source IP address that the kernel chose, or empty if the caller specified
    // one.
    std::string source{};
  };
  Routes();
  // Returns the route to `ip`, optionally from the source address `from` and through `nic`. Returns
  // nullopt if `ip` is local or has no route, or if netlink is forbidden.
  std::optional<Route> to(const std::string& ip, const std::string& from = "", unsigned nic = 0);

 private:
  Descriptor socket_;
};

// Returns whether it is safe to bind a socket to the NIC that has this address.
//
// If several NICs share a subnet, Linux by default lets them answer each other's ARP requests.
// Packets can then arrive on the wrong NIC, where a bound socket misses them.
bool can_bind_to_nic(const LocalAddress& local);
// Makes an accepted socket reply through the NIC that the client connected to. If several NICs
// share a subnet, the kernel would otherwise send all replies through the first one.
void answer_by_own_nic(int socket);

}  // namespace kvstore
