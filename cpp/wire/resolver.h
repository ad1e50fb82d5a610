// Host names and IP addresses: look-ups that keep a deadline, and this host's own addresses.
// Threads: any.
#pragma once

#include <string>
#include <vector>

#include "wire/sockets.h"

namespace kvstore {

// Returns the host's IP addresses, or none with the reason. The system's resolver has no deadline,
// so it runs on a thread of its own, one for each name. While it is slow, the last answer serves.
std::vector<std::string> resolve_host(const std::string& host, const Deadline& wait,
                                      std::string* error);

inline bool is_ipv6(const std::string& ip) { return ip.find(':') != std::string::npos; }
inline bool is_wildcard(const std::string& ip) { return ip == "0.0.0.0" || ip == "::"; }
bool is_loopback(const std::string& host);  // It looks no name up.

std::vector<uint8_t> ip_bytes(const std::string& ip);  // There are none for a name.
unsigned common_bits(const std::string& ip, const std::string& other);  // from the front

struct LocalAddress {
  std::string nic, ip;
  unsigned index = 0;  // of the NIC
  unsigned prefix_bits = 0;
  bool is_running = false;  // Its link is up.
  bool has_in_subnet(const std::string& other) const {
    return prefix_bits > 0 && common_bits(ip, other) >= prefix_bits;
  }
  bool reaches_other_hosts() const {
    return !is_loopback(ip) && !ip.starts_with("fe80:") && !ip.starts_with("169.254.");
  }
};
std::vector<LocalAddress> local_addresses();

std::string local_ip(int socket);
std::string peer_ip(int socket);
std::string nic_with(const std::string& ip);  // It is empty if no NIC of this host has it.
std::string peer_name(int socket);            // It is the peer's IP address and port, for a log.
// Returns an address of this family that other hosts may reach, if possible on the NIC that has
// `beside`. It is empty if there is none.
std::string own_ip(bool ipv6, const std::string& beside);

}  // namespace kvstore
