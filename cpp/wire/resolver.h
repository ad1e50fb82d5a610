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

std::string local_ip(int socket);
std::string nic_with(const std::string& ip);  // It is empty if no NIC of this host has it.
std::string peer_name(int socket);            // It is the peer's IP address and port, for a log.
// Returns an address of this family that other hosts may reach, if possible on the NIC that has
// `beside`. It is empty if there is none.
std::string own_ip(bool ipv6, const std::string& beside);

}  // namespace kvstore
