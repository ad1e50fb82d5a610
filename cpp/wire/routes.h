// What the kernel's routing tables and rules say of a destination.
// Threads: one at a time. Owns: a netlink socket, which needs no privilege.
#pragma once

#include "wire/resolver.h"

namespace kvstore {

class Routes {
 public:
  struct Route {
    unsigned nic = 0;  // its index
    bool has_gateway = false;
    std::string source{};  // It is empty if the caller has named one.
  };
  Routes();
  // Returns the way to another host: from this address and by this NIC, if they are given. There is
  // none to this host itself, or where netlink is forbidden.
  std::optional<Route> to(const std::string& ip, const std::string& from = "", unsigned nic = 0);

 private:
  Descriptor socket_;
};

// Whether a socket may be bound to this NIC although others are in its subnet. By default any of them
// answers ARP for all, and a bound socket takes no packet that comes in at another.
bool stands_alone(const LocalAddress& local);
// In one flat subnet the kernel answers all clients by its first NIC. This binds an accepted socket
// to the NIC of its address there.
void answer_by_own_nic(int socket);

}  // namespace kvstore
