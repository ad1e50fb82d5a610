// Routes asks the kernel how it would route packets to a destination. An instance owns a netlink
// socket, which needs no privileges, and must be used by one thread at a time.
#pragma once

#include "wire/resolver.h"

namespace kvstore {

class Routes {
 public:
  struct Route {
    unsigned nic = 0;  // Packets leave through the NIC with this interface index.
    bool has_gateway = false;
    // This is the source address that the kernel would choose. It is empty if the query already
    // named a source address.
    std::string source{};
  };
  Routes();
  // Returns the route to `ip`, optionally from the source address `from` and through `nic`. Returns
  // nullopt if `ip` is local or has no route, or if netlink is forbidden.
  std::optional<Route> to(const std::string& ip, const std::string& from = "", unsigned nic = 0);

 private:
  Descriptor socket_;
};

// Returns whether a socket can safely be bound to this NIC when other NICs share its subnet. With
// default sysctls it cannot: any NIC answers ARP for all local addresses, and a bound socket
// ignores packets that arrive on another NIC.
bool stands_alone(const LocalAddress& local);
// Binds an accepted socket to the NIC that has its local address, if several NICs share the
// client's subnet. Otherwise the kernel would send all replies through the first of those NICs.
void answer_by_own_nic(int socket);

}  // namespace kvstore
