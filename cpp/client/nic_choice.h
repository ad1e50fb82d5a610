// choose_nics() pairs the NICs of this host with the addresses of a node.
//
// A NIC can serve an address if the kernel routes the address through it (by destination or by
// source address), or if both are in one flat subnet. Each address gets one such NIC, and each NIC
// that the user listed gets one address. No NIC gets a second address that an unused NIC could
// serve.
// Threads: any thread may call it. Every call queries the kernel; nothing is cached.
#pragma once

#include "client/topology.h"
#include "wire/sockets.h"

namespace kvstore {

struct NicChoice {
  size_t address = 0;    // `address` is an index into the node's address list.
  Via via{};             // An empty `via` lets the kernel choose the route.
  std::string nic{};     // This local NIC has the source address in `via`.
  bool is_usual = true;  // If set, the kernel would choose the same NIC for an unbound socket.
};
// Returns the chosen pairs, sorted by address index.
std::vector<NicChoice> choose_nics(std::span<const Address> addresses, const Home& home);

}  // namespace kvstore
