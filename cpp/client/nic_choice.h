// Which NIC of this host leads to which address of a node.
//
// A NIC can lead to an address if the kernel routes that address there, by destination or for the
// NIC's source address, or if both are in one flat subnet. Each address gets one such NIC, and
// each of the user's NICs one address. No NIC gets a second address while another could take it.
// Threads: any. Every call asks the kernel anew.
#pragma once

#include "client/topology.h"
#include "wire/sockets.h"

namespace kvstore {

struct NicChoice {
  size_t address = 0;    // its place among the node's
  Via via{};             // It is empty if the kernel has to choose.
  std::string nic{};     // of `via`
  bool is_usual = true;  // An unbound socket would take the same NIC.
};
// They come in the order of the addresses.
std::vector<NicChoice> choose_nics(std::span<const Address> addresses, const Home& home);

}  // namespace kvstore
