// The address that a node advertises, and those that are dialled.
// Threads: any.
#pragma once

#include <optional>
#include <span>
#include <string>
#include <vector>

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

// Returns the addresses of "HOST:PORT,HOST:PORT"; none with the reason. A path is taken whole.
std::vector<Address> parse_addresses(const std::string& text, std::string* error);

// A name with several IPv4 addresses, or else IPv6 ones, stands for as many masters. Other names stay names.
// `resolved` becomes true if any look-up succeeds.
std::vector<Address> each_master(std::span<const Address> masters, const Deadline& wait,
                                 bool* resolved);

// Returns where a node is dialled by who reaches the master at `master`.
std::optional<Address> dial_address(const std::string& address, wire::Route route,
                                    const Address& master);

}  // namespace kvstore
