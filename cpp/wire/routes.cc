#include "wire/routes.h"

#include <arpa/inet.h>
#include <linux/rtnetlink.h>
#include <netinet/in.h>
#include <sys/socket.h>

#include <algorithm>
#include <array>
#include <fstream>

namespace kvstore {
namespace {

template <class T>
std::span<const uint8_t> bytes_of(const T& value) {
  return {reinterpret_cast<const uint8_t*>(&value), sizeof value};
}

// Reads a T from the start of `bytes`, padding with zeros if `bytes` is too short.
template <class T>
T front_of(std::span<const uint8_t> bytes) {
  T value{};
  std::copy_n(bytes.begin(), std::min(sizeof value, bytes.size()),
              reinterpret_cast<uint8_t*>(&value));
  return value;
}

// Returns the effective value of an IPv4 sysctl for a NIC. The kernel uses the larger of
// conf/<nic>/<name> and conf/all/<name>.
int ipv4_setting(const std::string& nic, const char* name) {
  int own = 0, of_all = 0;
  std::ifstream("/proc/sys/net/ipv4/conf/" + nic + "/" + name) >> own;
  std::ifstream(std::string("/proc/sys/net/ipv4/conf/all/") + name) >> of_all;
  return std::max(own, of_all);
}

}  // namespace

Routes::Routes() : socket_(socket(AF_NETLINK, SOCK_DGRAM | SOCK_CLOEXEC, NETLINK_ROUTE)) {}

std::optional<Routes::Route> Routes::to(const std::string& ip, const std::string& from,
                                        unsigned nic) {
  const std::vector<uint8_t> destination = ip_bytes(ip), source = ip_bytes(from);
  if (destination.empty()) return std::nullopt;
  const int family = is_ipv6(ip) ? AF_INET6 : AF_INET;
  std::vector<uint8_t> request(sizeof(nlmsghdr));
  // No padding is needed, because every field already meets netlink's 4-byte alignment.
  const auto append = [&](std::span<const uint8_t> bytes) {
    std::ranges::copy(bytes, std::back_inserter(request));
  };
  const auto add = [&](uint16_t type, std::span<const uint8_t> value) {
    append(bytes_of(rtattr{static_cast<uint16_t>(sizeof(rtattr) + value.size()), type}));
    append(value);
  };
  rtmsg asked{};
  asked.rtm_family = static_cast<uint8_t>(family);
  asked.rtm_dst_len = static_cast<uint8_t>(8 * destination.size());
  asked.rtm_src_len = static_cast<uint8_t>(8 * source.size());
  append(bytes_of(asked));
  add(RTA_DST, destination);
  if (!source.empty()) add(RTA_SRC, source);
  if (nic != 0) add(RTA_OIF, bytes_of(nic));
  const nlmsghdr head{static_cast<uint32_t>(request.size()), RTM_GETROUTE, NLM_F_REQUEST, 0, 0};
  std::ranges::copy(bytes_of(head), request.begin());
  if (send(socket_.fd(), request.data(), request.size(), 0) < 0) return std::nullopt;

  // The kernel queues its reply before send() returns, so recv() need not block.
  std::array<uint8_t, 1024> reply{};
  const ssize_t received = recv(socket_.fd(), reply.data(), reply.size(), MSG_DONTWAIT);
  constexpr size_t kHeads = sizeof(nlmsghdr) + sizeof(rtmsg);
  if (received < static_cast<ssize_t>(kHeads) ||
      front_of<nlmsghdr>(reply).nlmsg_type != RTM_NEWROUTE ||
      front_of<rtmsg>(std::span(reply).subspan(sizeof(nlmsghdr))).rtm_type != RTN_UNICAST)
    return std::nullopt;
  Route route;
  for (auto rest = std::span(reply).first(static_cast<size_t>(received)).subspan(kHeads);;) {
    const auto [length, type] = front_of<rtattr>(rest);
    if (length < sizeof(rtattr) || length > rest.size()) return route;
    const auto value = rest.first(length).subspan(sizeof(rtattr));
    std::array<char, INET6_ADDRSTRLEN> text{};
    if (type == RTA_OIF) route.nic = front_of<unsigned>(value);
    if (type == RTA_GATEWAY || type == RTA_VIA) route.has_gateway = true;
    if (type == RTA_PREFSRC && inet_ntop(family, value.data(), text.data(), text.size()) != nullptr)
      route.source = text.data();
    rest = rest.subspan(std::min<size_t>(RTA_ALIGN(length), rest.size()));
  }
}

bool can_bind_to_nic(const LocalAddress& local) {
  if (is_ipv6(local.ip)) return true;
  const int arp_ignore = ipv4_setting(local.nic, "arp_ignore");
  return (arp_ignore == 1 || arp_ignore == 2) && ipv4_setting(local.nic, "arp_announce") == 2 &&
         ipv4_setting(local.nic, "rp_filter") != 1;
}

void answer_by_own_nic(int socket) {
  const std::string own = local_ip(socket), peer = peer_ip(socket);
  const auto usual = own.empty() || is_loopback(own) ? std::nullopt : Routes().to(peer);
  if (!usual || usual->has_gateway || usual->source == own) return;
  const std::vector<LocalAddress> locals = local_addresses();
  const auto is_beside = [&](const LocalAddress& local) { return local.has_in_subnet(peer); };
  const auto mine = std::ranges::find(locals, own, &LocalAddress::ip);
  const auto other = std::ranges::find(locals, usual->source, &LocalAddress::ip);
  if (mine != locals.end() && other != locals.end() && is_beside(*mine) && is_beside(*other) &&
      can_bind_to_nic(*mine))
    bind_to_nic(socket, mine->nic);
}

}  // namespace kvstore
