// choose_nics() pairs the NICs of this host with the addresses of a node.
//
// Each of the node's addresses is paired with a local NIC that can reach it, preferably an unused
// one. Every NIC that the user listed is also paired with an address, if it can reach one.
//
// A local NIC can reach the addresses in its own subnet. It can also reach any address that the
// kernel routes through it, including by source-based routing.
//
// Threads: choose_nics() is thread-safe. Every call queries the kernel; nothing is cached.
#pragma once

#include "client/topology.h"
#include "wire/sockets.h"

namespace kvstore {

struct NicChoice {
  size_t address = 0;    // `address` is an index into the node's address list.
  Via via{};             // An empty `via` lets the kernel choose the route.
  std::string nic{};     // `nic` is the name of the local NIC.
  bool is_usual = true;  // is_usual is true if the kernel would use this NIC by default.
};
// Chooses local NICs for the node's addresses. The result is in the order of `addresses`.
std::vector<NicChoice> choose_nics(std::span<const Address> addresses, const Home& home);

}  // namespace kvstore
