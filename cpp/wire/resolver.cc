#include "wire/resolver.h"

#include <arpa/inet.h>
#include <ifaddrs.h>
#include <net/if.h>
#include <netdb.h>
#include <netinet/in.h>
#include <sys/socket.h>
#include <unistd.h>

#include <algorithm>
#include <atomic>
#include <bit>
#include <condition_variable>
#include <map>
#include <memory>
#include <mutex>
#include <system_error>
#include <thread>
#include "values/timing.h"

namespace kvstore {
namespace {

// kHasCarrier is the kernel's IFF_LOWER_UP flag, which glibc does not define. It says whether the
// link is up. IFF_RUNNING says so too, but can lag by a second.
constexpr unsigned kHasCarrier = 1 << 16;

std::string ip_text(const sockaddr* address) {
  if (address == nullptr || (address->sa_family != AF_INET && address->sa_family != AF_INET6))
    return {};
  char host[NI_MAXHOST];
  const socklen_t bytes =
      address->sa_family == AF_INET ? sizeof(sockaddr_in) : sizeof(sockaddr_in6);
  return getnameinfo(address, bytes, host, sizeof host, nullptr, 0, NI_NUMERICHOST) == 0 ? host
                                                                                         : "";
}

// Appends the host's addresses to `ips`, and returns the result code of getaddrinfo().
int ask_system(const std::string& host, int flags, std::vector<std::string>* ips) {
  addrinfo hints{};
  hints.ai_socktype = SOCK_STREAM;
  hints.ai_flags = flags;
  addrinfo* found = nullptr;
  const int failed = getaddrinfo(host.c_str(), nullptr, &hints, &found);
  if (failed != 0) return failed;
  const std::unique_ptr<addrinfo, void (*)(addrinfo*)> owner(found, freeaddrinfo);
  for (const addrinfo* each = found; each != nullptr; each = each->ai_next)
    ips->push_back(ip_text(each->ai_addr));
  return 0;
}

// This struct tracks the DNS lookups of one process. It is never destroyed, because the lookup
// threads may outlive main().
struct Lookups {
  struct Name {
    bool running = false;
    uint64_t answers = 0;
    int failed = 0;
    // The last known addresses are kept while the name server is down.
    std::vector<std::string> ips;
  };
  const pid_t pid = getpid();
  // DNS threads do not survive a fork, so a child process creates its own Lookups object.
  // `from_parent` points to the inherited object, which the child never uses or frees.
  Lookups* from_parent = nullptr;
  std::mutex mutex;
  std::map<std::string, Name> names;  // Guarded by mutex.
  std::condition_variable answered;

  static Lookups& of_this_process() {
    static std::atomic<Lookups*> current{nullptr};
    Lookups* known = current.load();
    if (known != nullptr && known->pid == getpid()) return *known;
    auto fresh = std::make_unique<Lookups>();
    fresh->from_parent = known;
    return current.compare_exchange_strong(known, fresh.get()) ? *fresh.release() : *known;
  }

  void run(const std::string& host) {
    std::vector<std::string> ips;
    const int failed = ask_system(host, 0, &ips);
    const std::lock_guard lock(mutex);
    Name& name = names[host];
    name.running = false;
    name.failed = failed;
    ++name.answers;
    if (failed != EAI_AGAIN) name.ips = std::move(ips);
    answered.notify_all();
  }
};

}  // namespace

std::vector<std::string> resolve_host(const std::string& host, const Deadline& wait,
                                      std::string* error) {
  std::vector<std::string> ips;
  if (ask_system(host, AI_NUMERICHOST, &ips) == 0) return ips;
  Lookups& lookups = Lookups::of_this_process();
  std::unique_lock lock(lookups.mutex);
  Lookups::Name& name = lookups.names[host];
  try {
    if (!name.running) std::thread([&lookups, host] { lookups.run(host); }).detach();
    name.running = true;
  } catch (const std::system_error&) {
    *error = "no thread is left to look up " + host;
    return name.ips;
  }
  const Nanos began = monotonic_now();
  const Nanos slow_at = began + std::min(timing.session.slow_lookup, (wait.deadline - began) / 2);
  for (const uint64_t before = name.answers; name.answers == before;) {
    const Nanos now = monotonic_now();
    if (!name.ips.empty() && now >= slow_at) return name.ips;
    lock.unlock();
    const bool over = check_deadline(wait) != Io::kDone;
    lock.lock();
    if (over) {
      *error = "the name server has not answered for " + host + " in time";
      return {};
    }
    const Nanos until = std::min(name.ips.empty() ? now + kIoSlice : slow_at, wait.deadline);
    lookups.answered.wait_until(lock, to_time_point(until), [&] { return name.answers != before; });
  }
  if (name.ips.empty()) *error = host + ": " + gai_strerror(name.failed);
  return name.ips;
}

bool is_loopback(const std::string& host) {
  in_addr four{};
  if (inet_pton(AF_INET, host.c_str(), &four) == 1) return ntohl(four.s_addr) >> 24 == 127;
  return host == "::1" || host == "localhost";
}

std::string local_ip(int socket) {
  sockaddr_storage name{};
  socklen_t bytes = sizeof name;
  auto* const address = reinterpret_cast<sockaddr*>(&name);
  return getsockname(socket, address, &bytes) == 0 ? ip_text(address) : "";
}

std::string peer_ip(int socket) {
  sockaddr_storage name{};
  socklen_t bytes = sizeof name;
  auto* const address = reinterpret_cast<sockaddr*>(&name);
  return getpeername(socket, address, &bytes) == 0 ? ip_text(address) : "";
}

std::string peer_name(int socket) {
  sockaddr_storage name{};
  socklen_t bytes = sizeof name;
  auto* const address = reinterpret_cast<sockaddr*>(&name);
  if (getpeername(socket, address, &bytes) != 0) return "unknown";
  if (name.ss_family == AF_UNIX) return "unix socket";
  const uint16_t port = name.ss_family == AF_INET
                            ? reinterpret_cast<sockaddr_in*>(&name)->sin_port
                            : reinterpret_cast<sockaddr_in6*>(&name)->sin6_port;
  return Address{ip_text(address), ntohs(port), {}}.text();
}

std::vector<uint8_t> ip_bytes(const std::string& ip) {
  std::vector<uint8_t> bytes(is_ipv6(ip) ? sizeof(in6_addr) : sizeof(in_addr));
  if (inet_pton(is_ipv6(ip) ? AF_INET6 : AF_INET, ip.c_str(), bytes.data()) != 1) bytes.clear();
  return bytes;
}

unsigned common_bits(const std::string& ip, const std::string& other) {
  const std::vector<uint8_t> ours = ip_bytes(ip), theirs = ip_bytes(other);
  if (ours.size() != theirs.size()) return 0;
  const auto [at, their] = std::ranges::mismatch(ours, theirs);
  const int in_byte = at == ours.end() ? 0 : std::countl_zero(static_cast<uint8_t>(*at ^ *their));
  return static_cast<unsigned>(8 * (at - ours.begin()) + in_byte);
}

std::vector<LocalAddress> local_addresses() {
  ifaddrs* all = nullptr;
  if (getifaddrs(&all) != 0) return {};
  const std::unique_ptr<ifaddrs, void (*)(ifaddrs*)> owner(all, freeifaddrs);
  std::vector<LocalAddress> found;
  for (const ifaddrs* each = all; each != nullptr; each = each->ifa_next) {
    // An interface alias is named like "eth0:1", where the part before the colon is the NIC.
    const std::string label = each->ifa_name;
    LocalAddress local{label.substr(0, label.find(':')), ip_text(each->ifa_addr)};
    if (local.ip.empty()) continue;
    local.index = if_nametoindex(local.nic.c_str());
    for (const uint8_t byte : ip_bytes(ip_text(each->ifa_netmask)))
      local.prefix_bits += static_cast<unsigned>(std::popcount(byte));
    local.is_running = (each->ifa_flags & kHasCarrier) != 0;
    found.push_back(std::move(local));
  }
  return found;
}

std::string nic_with(const std::string& ip) {
  const std::vector<LocalAddress> all = local_addresses();
  const auto found = std::ranges::find(all, ip, &LocalAddress::ip);
  return found == all.end() ? "" : found->nic;
}

std::string own_ip(bool ipv6, const std::string& beside) {
  const std::string nic = nic_with(beside);
  std::string any;
  for (const LocalAddress& local : local_addresses()) {
    if (is_ipv6(local.ip) != ipv6 || !local.reaches_other_hosts()) continue;
    if (local.nic == nic) return local.ip;
    if (any.empty()) any = local.ip;
  }
  return any;
}

}  // namespace kvstore
