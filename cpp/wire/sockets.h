// This header wraps TCP and unix sockets: addresses, connecting, listening, and I/O with deadlines.
//
// The functions are thread-safe, but a Descriptor must be used by one thread at a time.
//
// A forked child immediately closes the Descriptors that it inherits. Otherwise it would keep the
// parent's connections open after the parent dies.
#pragma once

#include <sys/types.h>
#include <sys/uio.h>

#include <atomic>
#include <cstdint>
#include <optional>
#include <span>
#include <string>
#include <vector>

#include "values/interrupt.h"
#include "values/system.h"
#include "values/types.h"

namespace kvstore {

// Descriptor owns a file descriptor, and closes it on destruction. A forked child closes its copy
// right after the fork.
class Descriptor {
 public:
  Descriptor() = default;
  explicit Descriptor(int fd);
  ~Descriptor() { reset(); }
  Descriptor(Descriptor&& other) noexcept : fd_(other.fd_), forks_(other.forks_) { other.fd_ = -1; }
  Descriptor& operator=(Descriptor&& other) noexcept;
  Descriptor(const Descriptor&) = delete;
  Descriptor& operator=(const Descriptor&) = delete;
  int fd() const { return fd_; }
  explicit operator bool() const { return fd_ >= 0; }
  void reset();

 private:
  int fd_ = -1;
  uint32_t forks_ = 0;  // It identifies the process that opened the descriptor.
};

// Event is an eventfd that wakes a polling thread: signal() makes it readable, and quiet() resets
// it. The constructor throws system_error if the process is out of file descriptors.
class Event {
 public:
  Event();
  int fd() const { return descriptor_.fd(); }
  void signal() const;
  void quiet() const;

 private:
  Descriptor descriptor_;
};

// An Address is "host:port", "[::1]:port", or the path of a unix socket ("/run/kv.sock",
// "unix:kv.sock").
struct Address {
  std::string host;
  uint16_t port = 0;
  std::string path;  // A unix socket has a path instead of a host and port.

  static std::optional<Address> parse(const std::string& text, std::string* error);
  bool local() const { return !path.empty(); }
  std::string text() const;
};

// A waiting call polls its StallWatch to learn whether the connection's network path has failed.
class StallWatch {
 public:
  virtual bool stalled() = 0;

 protected:
  ~StallWatch() = default;
};

// A Deadline holds everything that can end a wait: a time limit, cancellation, a signal or a stall.
struct Deadline {
  Nanos deadline = kNever;
  const std::atomic<bool>* cancelled = nullptr;
  Interrupt* interrupt = Interrupt::mine;
  // If set, `watch` ends the wait with Io::kLost when the connection stalls.
  StallWatch* watch = nullptr;
};

// A blocked call checks its Deadline at this interval.
inline constexpr Nanos kIoSlice = 50 * kMillisecond;

// Io is the result of a network operation. kRefused means that the peer explicitly rejected it.
enum class Io : uint8_t { kDone, kTimedOut, kCancelled, kLost, kRefused };

// Returns kDone if the wait may continue, or else the reason to stop.
// REQUIRES: no lock is held, because signal handlers may run.
Io check_deadline(const Deadline& wait);

// This struct holds a socket's source address and NIC. If a field is empty, the kernel chooses.
struct Via {
  std::string ip, nic;
  bool operator==(const Via&) const = default;
};
// Binds a socket to a NIC. Before Linux 5.7, this needs CAP_NET_RAW. A failure is ignored.
void bind_to_nic(int fd, const std::string& nic);

// Connects to `address`, and returns a blocking socket with an I/O timeout of kIoSlice. Sets
// `*nobody_listens` if all of the host's IP addresses refuse the connection.
Descriptor connect_to(const Address& address, const Via& via, const Deadline& wait,
                      std::string* error, bool* nobody_listens);
// Returns a non-blocking listening socket. `*bound` receives its actual address, including the port
// that the kernel chose if port 0 was requested.
Descriptor listen_on(const Address& address, Address* bound, std::string* error);

// send_all() and receive_all() transfer every byte of `pieces`, and modify the iovecs as they go.
Io send_all(int fd, std::span<iovec> pieces, const Deadline& wait);
Io receive_all(int fd, std::span<iovec> pieces, const Deadline& wait);
// Receives data into `out`. `least` is the minimum number of bytes to wait for. If `descriptors` is
// given, it collects any file descriptors that arrive with the data.
Io receive_some_of(int fd, std::span<uint8_t> out, size_t least, const Deadline& wait,
                   std::vector<Descriptor>* descriptors, size_t* received);
// Busy-waits for at most `spin`, and returns whether the socket has become readable.
bool spin_for_input(int fd, Nanos spin);
// Returns true if the connection is still open and has no unread input. The call never blocks.
bool idle_and_alive(int fd);
// Returns whether the process uses three quarters of the descriptors that it may open. The rest is
// for the engine, and for the first connections to other nodes.
bool descriptors_are_scarce();

// This struct shows whether a TCP peer is acknowledging our data. A busy peer still sends
// acknowledgements, so missing ones point to a network failure.
struct Delivery {
  bool drained = true;  // If true, the peer has acknowledged every byte written.
  // `awaited` is true if the peer owes us a TCP acknowledgement. Data that is held back by TCP flow
  // control does not count.
  bool awaited = false;
  Nanos quiet = 0;  // `quiet` is the time since the last packet from the peer.
  Nanos round_trip = 0;
};
Delivery delivery_of(int fd);

// ---- non-blocking I/O for servers ---------------------------------------------------------------

struct Moved {
  // kNothing means that the call would block, and kOver that the connection has ended.
  enum Kind : uint8_t { kSome, kNothing, kOver } kind = kNothing;
  size_t bytes = 0;
};
Moved receive_some(int fd, std::span<iovec> pieces);
Moved send_some(int fd, std::span<const iovec> pieces, std::span<const int> descriptors = {});
// Sends part of a file with zero copy. The file's bytes must not change until the peer has read
// them. REQUIRES: SIGPIPE is blocked.
Moved sendfile_some(int fd, int file, uint64_t offset, size_t bytes);
// Returns the next pending connection, or nullopt. `*exhausted` is set if the process or the host
// has run out of file descriptors or memory.
std::optional<Descriptor> accept_from(int listener, bool* exhausted);

// PeerProcess identifies the process at the other end of a unix socket.
struct PeerProcess {
  // `pid` is 0 if the process is in another container's PID namespace, or if no pidfd is available.
  pid_t pid = 0;
  // `inode` is the pidfd's inode number, which is unique per process since Linux 6.9.
  uint64_t inode = 0;
  // The pidfd becomes readable when the process dies. It is unset if the kernel provides none.
  Descriptor pidfd;
  bool is(const PeerProcess& other) const { return pid == other.pid && inode == other.inode; }
  std::string name() const { return pid == 0 ? "another container" : std::to_string(pid); }
};
PeerProcess peer_process(int fd);

// Drops the first `bytes` bytes from `pieces` in place, and returns the remaining iovecs.
std::span<iovec> skip_front(std::span<iovec> pieces, size_t bytes);
std::string machine_name();  // Returns the host's boot id, which all its containers share.

}  // namespace kvstore
