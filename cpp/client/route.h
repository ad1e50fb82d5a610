// The address that a node advertises, and the one that its clients dial.
// Threads: any.
#pragma once

#include <optional>
#include <span>
#include <string>

#include "wire/sockets.h"
#include "wire/wire_copies.h"

namespace kvstore {

struct Advertised {
  std::string address;
  wire::Route route = wire::Route::kDirect;
};

// Chooses among the addresses that a node listens on. `towards_master` is the IP address from which
// it reaches its master. REQUIRES: `listen` is not empty.
Advertised advertise(std::span<const Address> listen, const std::string& towards_master);

// Returns where a node is dialled by who reaches the master at `master`.
std::optional<Address> dial_address(const std::string& address, wire::Route route,
                                    const Address& master);

}  // namespace kvstore
