// These functions resolve host names within a deadline, and list this host's IP addresses. All of
// them are thread-safe.
#pragma once

#include <string>
#include <vector>

#include "wire/sockets.h"

namespace kvstore {

// Returns the host's IP addresses, or an empty list with `*error` set. getaddrinfo() has no
// timeout, so it runs on a background thread while the caller waits with a deadline. If DNS is
// slow, the caller gets the host's last known addresses.
std::vector<std::string> resolve_host(const std::string& host, const Deadline& wait,
                                      std::string* error);

inline bool is_ipv6(const std::string& ip) { return ip.find(':') != std::string::npos; }
inline bool is_wildcard(const std::string& ip) { return ip == "0.0.0.0" || ip == "::"; }
// Returns whether `host` is "localhost" or a loopback address, without a DNS lookup.
bool is_loopback(const std::string& host);

// Returns the binary form of an IP address, or an empty vector if `ip` is not numeric.
std::vector<uint8_t> ip_bytes(const std::string& ip);
// Returns the number of leading bits that two IP addresses have in common.
unsigned common_bits(const std::string& ip, const std::string& other);

struct LocalAddress {
  std::string nic, ip;
  unsigned index = 0;  // The kernel identifies the NIC by this interface index.
  unsigned prefix_bits = 0;
  bool is_running = false;  // This flag is true if the NIC's link is up.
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
// Returns the name of the local NIC that has this address, or "" if there is none.
std::string nic_with(const std::string& ip);
std::string peer_name(int socket);  // Returns the peer's IP address and port, for logging.
// Returns a local IP address that other hosts can reach, or "" if there is none. `beside` is
// another local address, whose NIC is preferred.
std::string own_ip(bool ipv6, const std::string& beside);

}  // namespace kvstore
