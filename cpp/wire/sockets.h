// Sockets: addresses, connecting, listening, and whole messages with a deadline.
//
// Threads: functions of their arguments; a Descriptor belongs to one thread at a time.
// Owns: a Descriptor its descriptor. None outlives a fork: the child closes its copies at once, so
//   that a peer sees the end of the process it talks to.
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

// A socket, or whatever else the kernel names by a number; closed with its owner, and in a forked
// child at once.
class Descriptor {
 public:
  Descriptor() = default;
  explicit Descriptor(int fd);
  ~Descriptor() { reset(); }
  Descriptor(Descriptor&& other) noexcept : fd_(other.fd_) { other.fd_ = -1; }
  Descriptor& operator=(Descriptor&& other) noexcept;
  Descriptor(const Descriptor&) = delete;
  Descriptor& operator=(const Descriptor&) = delete;
  int fd() const { return fd_; }
  explicit operator bool() const { return fd_ >= 0; }
  void reset();

 private:
  int fd_ = -1;
};

// Readable from signal() to quiet(): for a thread that waits in a poll. Throws system_error where
// no descriptor is left.
class Event {
 public:
  Event();
  int fd() const { return descriptor_.fd(); }
  void signal() const;
  void quiet() const;

 private:
  Descriptor descriptor_;
};

// Where a node listens: "host:port", "[::1]:port", or the path of a unix socket ("/run/kv.sock",
// "unix:kv.sock").
struct Address {
  std::string host;
  uint16_t port = 0;
  std::string path;  // unix; host and port are unused then

  static std::optional<Address> parse(const std::string& text, std::string* error);
  bool local() const { return !path.empty(); }
  std::string text() const;
};

// Somebody who is asked now and then, during a wait, whether the connection's path has failed.
class StallWatch {
 public:
  virtual bool stalled() = 0;

 protected:
  ~StallWatch() = default;
};

// How long, and for whom, one call waits.
struct Deadline {
  Nanos deadline = kNever;
  const std::atomic<bool>* cancelled = nullptr;
  Interrupt* interrupt = Interrupt::mine;
  StallWatch* watch = nullptr;  // A stall ends the wait as kLost.
};

// A call looks at all of these this often while it waits.
inline constexpr Nanos kIoSlice = 50 * kMillisecond;

enum class Io : uint8_t { kDone, kTimedOut, kCancelled, kLost, kRefused };  // by the peer's words

// kDone: not yet. REQUIRES: no lock is held.
Io check_deadline(const Deadline& wait);

// The source address and the NIC to which a socket is bound. The kernel chooses what is empty.
struct Via {
  std::string ip, nic;
  bool operator==(const Via&) const = default;
};
// Before Linux 5.7 this does nothing without CAP_NET_RAW, and the source address has to do.
void bind_to_nic(int fd, const std::string& nic);

// Blocking sockets whose system calls return after kIoSlice at most. `nobody_listens` says
// whether the host itself has refused the connection, at each of its addresses.
Descriptor connect_to(const Address& address, const Via& via, const Deadline& wait,
                      std::string* error, bool* nobody_listens);
// Not blocking, and its address as bound (a port of 0 is chosen by the system).
Descriptor listen_on(const Address& address, Address* bound, std::string* error);

// Sends, or fills, all of it. `pieces` are used up.
Io send_all(int fd, std::span<iovec> pieces, const Deadline& wait);
Io receive_all(int fd, std::span<iovec> pieces, const Deadline& wait);
// Receives at least `least` bytes into `out`, and what else is there by then. `descriptors`: those
// passed beside the bytes, or null.
Io receive_some_of(int fd, std::span<uint8_t> out, size_t least, const Deadline& wait,
                   std::vector<Descriptor>* descriptors, size_t* received);
// Waits for the first byte without sleeping, up to `spin`; true if it came.
bool spin_for_input(int fd, Nanos spin);
// Whether the peer has gone, or has said something nobody asked for; at once.
bool idle_and_alive(int fd);

// What the kernel knows of a TCP connection. A peer's kernel acknowledges bytes also while its
// process is slow or frozen, so this tells a failed path from a busy peer.
struct Delivery {
  bool drained = true;   // All that was written is acknowledged.
  bool awaited = false;  // An acknowledgement is due; none is while the peer's window is closed.
  Nanos quiet = 0;       // since the last packet came
  Nanos round_trip = 0;
};
Delivery delivery_of(int fd);

// ---- the server's side: never waits ------------------------------------------------------------

struct Moved {
  enum Kind : uint8_t { kSome, kNothing, kOver } kind = kNothing;  // kOver: the peer has gone
  size_t bytes = 0;
};
Moved receive_some(int fd, std::span<iovec> pieces);
Moved send_some(int fd, std::span<const iovec> pieces, std::span<const int> descriptors = {});
// The socket refers to the file's pages until its peer has read them. REQUIRES: SIGPIPE is blocked.
Moved lend_some(int fd, int file, uint64_t offset, size_t bytes);
// None: nobody waits. `exhausted`: this process, or the machine, has no descriptors left.
std::optional<Descriptor> accept_from(int listener, bool* exhausted);

// The process at the other end of a unix socket, as the kernel knows it.
struct PeerProcess {
  pid_t pid = 0;       // zero: it has no name here (another container)
  uint64_t inode = 0;  // of its pidfd: one a process, from Linux 6.9 on
  Descriptor pidfd;    // readable once it is dead; none where the kernel cannot tell
  bool is(const PeerProcess& other) const { return pid == other.pid && inode == other.inode; }
  std::string name() const { return pid == 0 ? "another container" : std::to_string(pid); }
};
PeerProcess peer_process(int fd);

// What is left of `pieces` once that many bytes have moved.
std::span<iovec> skip_front(std::span<iovec> pieces, size_t bytes);
std::string machine_name();  // the same in each of its containers

}  // namespace kvstore
