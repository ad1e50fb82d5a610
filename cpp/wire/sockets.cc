#include "wire/sockets.h"

#include <arpa/inet.h>
#include <fcntl.h>
#include <netdb.h>
#include <netinet/in.h>
#include <netinet/tcp.h>
#include <poll.h>
#include <pthread.h>
#include <sys/eventfd.h>
#include <sys/resource.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/un.h>
#include <unistd.h>

#include <algorithm>
#include <cerrno>
#include <charconv>
#include <cstring>
#include <fstream>
#include <memory>
#include <mutex>
#include <system_error>
#include <unordered_set>

#include "wire/resolver.h"

#ifndef SO_PEERPIDFD
#define SO_PEERPIDFD 77  // Headers before Linux 6.5 lack this option.
#endif

namespace kvstore {
namespace {

constexpr int kBacklog = 1024;

// ---- fork --------------------------------------------------------------------------------------

std::mutex open_mutex;
uint32_t num_forks = 0;  // It is higher in a child than in its parent. open_mutex guards it.
// Returns the set of open descriptors, which open_mutex guards. The set is never destroyed, so it
// stays usable during exit.
std::unordered_set<int>& open_sockets() {
  static auto* const sockets = new std::unordered_set<int>();
  return *sockets;
}

void close_in_child() {
  for (const int fd : open_sockets()) close(fd);
  open_sockets().clear();
  ++num_forks;
  open_mutex.unlock();
}

uint32_t track(int fd) {
  static const int registered =
      pthread_atfork([] { open_mutex.lock(); }, [] { open_mutex.unlock(); }, close_in_child);
  static_cast<void>(registered);
  const std::lock_guard lock(open_mutex);
  open_sockets().insert(fd);
  return num_forks;
}

// ---- addresses ---------------------------------------------------------------------------------

bool fill_unix(const std::string& path, sockaddr_un* out, std::string* error) {
  *out = {};
  out->sun_family = AF_UNIX;
  if (path.size() >= sizeof out->sun_path) {
    *error = "the path of a unix socket has at most " + std::to_string(sizeof out->sun_path - 1) +
             " bytes, not " + std::to_string(path.size()) + ": " + path;
    return false;
  }
  std::copy(path.begin(), path.end(), out->sun_path);
  return true;
}

using Resolved = std::unique_ptr<addrinfo, void (*)(addrinfo*)>;

Resolved resolve(const Address& address, bool passive, std::string* error) {
  addrinfo hints{};
  hints.ai_socktype = SOCK_STREAM;
  hints.ai_flags = AI_NUMERICSERV | (passive ? AI_PASSIVE : 0);
  addrinfo* found = nullptr;
  const int failed =
      getaddrinfo(address.host.c_str(), std::to_string(address.port).c_str(), &hints, &found);
  if (failed != 0) {
    *error = address.host + ": " + gai_strerror(failed);
    found = nullptr;
  }
  return {found, freeaddrinfo};
}

std::string numeric(const sockaddr* address, socklen_t bytes, uint16_t* port) {
  char host[NI_MAXHOST], service[NI_MAXSERV];
  if (getnameinfo(address, bytes, host, sizeof host, service, sizeof service,
                  NI_NUMERICHOST | NI_NUMERICSERV) != 0)
    return {};
  std::from_chars(service, service + strlen(service), *port);
  return host;
}

template <class T>
void set_option(int fd, int level, int option, T value) {
  // Errors are ignored, because the connection also works on a kernel that lacks the option.
  setsockopt(fd, level, option, &value, sizeof value);
}

// Disables Nagle's algorithm, and sets timeouts that detect a dead host after about 25 seconds,
// even in the middle of a message.
void tune_tcp(int fd) {
  set_option(fd, IPPROTO_TCP, TCP_NODELAY, 1);
  set_option(fd, SOL_SOCKET, SO_KEEPALIVE, 1);
  set_option(fd, IPPROTO_TCP, TCP_KEEPIDLE, 10);
  set_option(fd, IPPROTO_TCP, TCP_KEEPINTVL, 5);
  set_option(fd, IPPROTO_TCP, TCP_KEEPCNT, 3);
  set_option(fd, IPPROTO_TCP, TCP_USER_TIMEOUT, 25'000U);
}

void limit_calls(int fd) {
  const timeval slice{0, static_cast<suseconds_t>(kIoSlice / 1000)};
  set_option(fd, SOL_SOCKET, SO_RCVTIMEO, slice);
  set_option(fd, SOL_SOCKET, SO_SNDTIMEO, slice);
}

}  // namespace

Io check_deadline(const Deadline& wait) {
  if (wait.cancelled != nullptr && wait.cancelled->load()) return Io::kCancelled;
  if (wait.interrupt != nullptr && wait.interrupt->seen()) return Io::kCancelled;
  if (wait.deadline != kNever && monotonic_now() >= wait.deadline) return Io::kTimedOut;
  return wait.watch != nullptr && wait.watch->stalled() ? Io::kLost : Io::kDone;
}

// ---- Descriptor --------------------------------------------------------------------------------

Descriptor::Descriptor(int fd) : fd_(fd) {
  if (fd >= 0) forks_ = track(fd);
}

Descriptor& Descriptor::operator=(Descriptor&& other) noexcept {
  if (this != &other) {
    reset();
    fd_ = other.fd_;
    forks_ = other.forks_;
    other.fd_ = -1;
  }
  return *this;
}

void Descriptor::reset() {
  if (fd_ < 0) return;
  const std::lock_guard lock(open_mutex);
  // Skip the close if the fork handler has already closed this descriptor, because its number may
  // now belong to another file.
  if (forks_ == num_forks && open_sockets().erase(fd_) > 0) close(fd_);
  fd_ = -1;
}

bool descriptors_are_scarce() {
  rlimit limit{};
  if (getrlimit(RLIMIT_NOFILE, &limit) != 0) return false;
  const Descriptor lowest_free(eventfd(0, EFD_CLOEXEC));
  return !lowest_free || static_cast<rlim_t>(lowest_free.fd()) >= limit.rlim_cur / 4 * 3;
}

Event::Event() : descriptor_(eventfd(0, EFD_CLOEXEC | EFD_NONBLOCK)) {
  if (!descriptor_)
    throw std::system_error(errno, std::generic_category(), "cannot create an eventfd");
}

void Event::signal() const {
  const uint64_t one = 1;
  // Ignoring an error is safe, because this write can fail only if the eventfd is already readable.
  [[maybe_unused]] const ssize_t written = write(fd(), &one, sizeof one);
}

void Event::quiet() const {
  uint64_t count;
  [[maybe_unused]] const ssize_t got = read(fd(), &count, sizeof count);
}

// ---- Address -----------------------------------------------------------------------------------

std::optional<Address> Address::parse(const std::string& text, std::string* error) {
  Address address;
  if (text.starts_with("unix:") || text.find('/') != std::string::npos) {
    address.path = text.starts_with("unix:") ? text.substr(5) : text;
    sockaddr_un fits;
    if (address.path.empty()) *error = "unix: without a path";
    if (address.path.empty() || !fill_unix(address.path, &fits, error)) return std::nullopt;
    return address;
  }
  const size_t colon = text.rfind(':');
  const std::string port = colon == std::string::npos ? "" : text.substr(colon + 1);
  address.host = text.substr(0, colon);
  const bool bracketed = address.host.starts_with('[') && address.host.ends_with(']');
  if (bracketed) address.host = address.host.substr(1, address.host.size() - 2);
  const auto [end, failed] = std::from_chars(port.data(), port.data() + port.size(), address.port);
  if (port.empty() || failed != std::errc{} || end != port.data() + port.size() ||
      address.host.empty() || (!bracketed && address.host.find(':') != std::string::npos)) {
    *error = "\"" + text.substr(0, 200) +
             "\" is no address; write host:port, [::1]:port, or the path of a unix socket with a / "
             "in it";
    return std::nullopt;
  }
  return address;
}

std::string Address::text() const {
  if (local()) return path;
  const bool six = host.find(':') != std::string::npos;
  return (six ? "[" + host + "]" : host) + ":" + std::to_string(port);
}

// ---- connect and listen ------------------------------------------------------------------------

namespace {

// Waits for a non-blocking connect(). Returns 0 on success, ETIMEDOUT or ECANCELED if the wait
// ended first, or else the socket's error.
int finish_connect(int fd, const Deadline& wait) {
  while (true) {
    const Io over = check_deadline(wait);
    if (over != Io::kDone) return over == Io::kCancelled ? ECANCELED : ETIMEDOUT;
    const Nanos left = wait.deadline == kNever ? kIoSlice : wait.deadline - monotonic_now();
    const timespec slice{0, std::clamp<Nanos>(left, 0, kIoSlice)};
    pollfd waiting{fd, POLLOUT, 0};
    if (ppoll(&waiting, 1, &slice, nullptr) <= 0) continue;
    int failed = 0;
    socklen_t bytes = sizeof failed;
    getsockopt(fd, SOL_SOCKET, SO_ERROR, &failed, &bytes);
    return failed;
  }
}

Descriptor open_socket(int family, std::string* error) {
  Descriptor socket(::socket(family, SOCK_STREAM | SOCK_CLOEXEC | SOCK_NONBLOCK, 0));
  if (!socket) *error = errno_text(errno);
  return socket;
}

// Binds the socket to a source address and NIC. connect() picks the source port later, which uses
// up fewer ephemeral ports.
bool bind_via(int fd, const Via& via, std::string* error) {
  if (!via.nic.empty()) bind_to_nic(fd, via.nic);
  if (via.ip.empty()) return true;
  set_option(fd, IPPROTO_IP, IP_BIND_ADDRESS_NO_PORT, 1);
  const Resolved source = resolve({via.ip, 0, {}}, false, error);
  if (source == nullptr) return false;
  if (bind(fd, source->ai_addr, source->ai_addrlen) == 0) return true;
  *error = via.ip + ": " + errno_text(errno);
  return false;
}

Descriptor connect_one(int family, const sockaddr* address, socklen_t bytes, const Via& via,
                       const Deadline& wait, std::string* error, bool* nobody_listens) {
  *nobody_listens = false;
  Descriptor socket = open_socket(family, error);
  if (!socket || !bind_via(socket.fd(), via, error)) return {};
  if (family != AF_UNIX) tune_tcp(socket.fd());
  // Only ECONNREFUSED shows that no server is listening. EAGAIN just means that a unix socket's
  // backlog is full.
  int failed = connect(socket.fd(), address, bytes) == 0 ? 0 : errno;
  if (failed == EINPROGRESS) failed = finish_connect(socket.fd(), wait);
  if (failed != 0) {
    *error = failed == ETIMEDOUT   ? "no answer in time"
             : failed == ECANCELED ? "cancelled"
                                   : errno_text(failed);
    *nobody_listens = failed == ECONNREFUSED;
    return {};
  }
  fcntl(socket.fd(), F_SETFL, fcntl(socket.fd(), F_GETFL) & ~O_NONBLOCK);
  limit_calls(socket.fd());
  return socket;
}

Descriptor listen_one(int family, const sockaddr* address, socklen_t bytes, std::string* error) {
  Descriptor socket = open_socket(family, error);
  if (!socket) return {};
  if (family != AF_UNIX) set_option(socket.fd(), SOL_SOCKET, SO_REUSEADDR, 1);
  if (family == AF_INET6) set_option(socket.fd(), IPPROTO_IPV6, IPV6_V6ONLY, 1);
  if (bind(socket.fd(), address, bytes) != 0 || listen(socket.fd(), kBacklog) != 0) {
    *error = errno_text(errno);
    return {};
  }
  return socket;
}

// Returns whether a process is listening on this unix socket. When in doubt, returns true.
bool has_listener(const sockaddr_un& address) {
  const Descriptor probe(::socket(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC | SOCK_NONBLOCK, 0));
  if (!probe) return true;
  return connect(probe.fd(), reinterpret_cast<const sockaddr*>(&address), sizeof address) == 0 ||
         errno != ECONNREFUSED;
}

}  // namespace

void bind_to_nic(int fd, const std::string& nic) {
  setsockopt(fd, SOL_SOCKET, SO_BINDTODEVICE, nic.data(), static_cast<socklen_t>(nic.size()));
}

Descriptor connect_to(const Address& address, const Via& via, const Deadline& wait,
                      std::string* error, bool* nobody_listens) {
  *nobody_listens = false;
  if (address.local()) {
    sockaddr_un name;
    if (!fill_unix(address.path, &name, error)) return {};
    return connect_one(AF_UNIX, reinterpret_cast<const sockaddr*>(&name), sizeof name, {}, wait,
                       error, nobody_listens);
  }
  const std::vector<std::string> ips = resolve_host(address.host, wait, error);
  size_t num_refused = 0;
  for (size_t i = 0; i < ips.size(); ++i) {
    const Resolved found = resolve({ips[i], address.port, {}}, false, error);
    if (found == nullptr) continue;
    // Give each IP address an equal share of the remaining time, so that an unresponsive one cannot
    // use all of it.
    Deadline own = wait;
    const Nanos now = monotonic_now();
    if (own.deadline != kNever)
      own.deadline = now + (own.deadline - now) / std::ssize(std::span(ips).subspan(i));
    Descriptor socket = connect_one(found->ai_family, found->ai_addr, found->ai_addrlen, via, own,
                                    error, nobody_listens);
    if (socket) return socket;
    num_refused += *nobody_listens ? 1 : 0;
  }
  *nobody_listens = num_refused > 0 && num_refused == ips.size();
  return {};
}

Descriptor listen_on(const Address& address, Address* bound, std::string* error) {
  *bound = address;
  if (address.local()) {
    sockaddr_un name;
    if (!fill_unix(address.path, &name, error)) return {};
    struct stat what;
    // Remove a stale socket left by a killed node, but never a regular file or a socket in use.
    if (lstat(address.path.c_str(), &what) == 0 && S_ISSOCK(what.st_mode) && !has_listener(name))
      unlink(address.path.c_str());
    return listen_one(AF_UNIX, reinterpret_cast<const sockaddr*>(&name), sizeof name, error);
  }
  const Resolved found = resolve(address, true, error);
  if (found == nullptr) return {};
  Descriptor socket = listen_one(found->ai_family, found->ai_addr, found->ai_addrlen, error);
  if (!socket) return {};
  sockaddr_storage name{};
  socklen_t bytes = sizeof name;
  getsockname(socket.fd(), reinterpret_cast<sockaddr*>(&name), &bytes);
  bound->host = numeric(reinterpret_cast<const sockaddr*>(&name), bytes, &bound->port);
  return socket;
}

std::optional<Descriptor> accept_from(int listener, bool* exhausted) {
  *exhausted = false;
  while (true) {
    Descriptor socket(accept4(listener, nullptr, nullptr, SOCK_NONBLOCK | SOCK_CLOEXEC));
    if (socket) {
      int domain = AF_UNIX;
      socklen_t bytes = sizeof domain;
      getsockopt(socket.fd(), SOL_SOCKET, SO_DOMAIN, &domain, &bytes);
      if (domain != AF_UNIX) tune_tcp(socket.fd());
      return socket;
    }
    if (errno == EINTR || errno == ECONNABORTED) continue;
    *exhausted = errno == EMFILE || errno == ENFILE || errno == ENOBUFS || errno == ENOMEM;
    return std::nullopt;
  }
}

PeerProcess peer_process(int fd) {
  PeerProcess process;
  ucred known{};
  socklen_t bytes = sizeof known;
  if (getsockopt(fd, SOL_SOCKET, SO_PEERCRED, &known, &bytes) != 0) return process;
  int pidfd = -1;
  bytes = sizeof pidfd;
  if (getsockopt(fd, SOL_SOCKET, SO_PEERPIDFD, &pidfd, &bytes) != 0 && known.pid > 0)
    pidfd = static_cast<int>(syscall(SYS_pidfd_open, known.pid, 0));
  struct stat status{};
  if (pidfd < 0 || fstat(pidfd, &status) != 0) return process;
  process.pid = known.pid;
  process.inode = status.st_ino;
  process.pidfd = Descriptor(pidfd);
  return process;
}

std::string machine_name() {
  std::ifstream file("/proc/sys/kernel/random/boot_id");
  std::string name;
  std::getline(file, name);
  return name.empty() ? "unknown" : name;
}

}  // namespace kvstore
