// choose_nics() pairs the NICs of this host with the addresses of a node.
//
// A local NIC can reach an address if the kernel has a route through that NIC (by destination or
// source address), or if both are in one subnet. Every address gets a NIC, and every NIC that the
// user listed gets an address. Addresses share a NIC only if no unused NIC can reach them.
// Threads: any thread may call it. Every call queries the kernel; nothing is cached.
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
// Returns the chosen pairs, sorted by address index.
std::vector<NicChoice> choose_nics(std::span<const Address> addresses, const Home& home);

}  // namespace kvstore
