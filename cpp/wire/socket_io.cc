// This file implements the send and receive functions of sockets.h.
#include <netinet/in.h>
#include <netinet/tcp.h>
#include <poll.h>
#include <sys/sendfile.h>
#include <sys/socket.h>

#include <algorithm>
#include <cerrno>
#include <cstring>

#include "wire/sockets.h"

namespace kvstore {
namespace {

// The kernel accepts at most 1,024 iovecs in one system call (IOV_MAX).
constexpr size_t kIovecsMax = 1024;
// One message on a unix socket carries at most four file descriptors.
constexpr size_t kDescriptorsMax = 4;

bool would_block(int error) { return error == EAGAIN || error == EWOULDBLOCK; }

// A blocking send or receive can take 50 ms (kIoSlice), and could overrun a close deadline. In that
// case, this function does the waiting itself, and returns MSG_DONTWAIT for the caller to use.
// Otherwise it returns 0.
int poll_if_deadline_near(int fd, short events, const Deadline& wait) {
  if (wait.deadline == kNever) return 0;
  const Nanos left = wait.deadline - monotonic_now();
  if (left >= kIoSlice) return 0;
  pollfd waiting{fd, events, 0};
  const timespec slice{0, std::max<Nanos>(left, 0)};
  ppoll(&waiting, 1, &slice, nullptr);
  return MSG_DONTWAIT;
}

msghdr message_of(std::span<const iovec> pieces) {
  msghdr message{};
  // The cast is safe, because the kernel does not modify the iovec array.
  message.msg_iov = const_cast<iovec*>(pieces.data());
  message.msg_iovlen = std::min(pieces.size(), kIovecsMax);
  return message;
}

struct Control {
  alignas(cmsghdr) char bytes[CMSG_SPACE(kDescriptorsMax * sizeof(int))];
};

void take_descriptors(msghdr* message, std::vector<Descriptor>* descriptors) {
  for (cmsghdr* part = CMSG_FIRSTHDR(message); part != nullptr; part = CMSG_NXTHDR(message, part)) {
    if (part->cmsg_level != SOL_SOCKET || part->cmsg_type != SCM_RIGHTS) continue;
    const size_t count = (part->cmsg_len - CMSG_LEN(0)) / sizeof(int);
    for (size_t i = 0; i < count; ++i) {
      int fd;
      memcpy(&fd, CMSG_DATA(part) + i * sizeof(int), sizeof fd);
      descriptors->emplace_back(fd);
    }
  }
}

}  // namespace

std::span<iovec> skip_front(std::span<iovec> pieces, size_t bytes) {
  while (!pieces.empty() && bytes >= pieces.front().iov_len) {
    bytes -= pieces.front().iov_len;
    pieces = pieces.subspan(1);
  }
  if (bytes > 0) {
    pieces.front().iov_base = static_cast<uint8_t*>(pieces.front().iov_base) + bytes;
    pieces.front().iov_len -= bytes;
  }
  return pieces;
}

// ---- blocking I/O -------------------------------------------------------------------------------

Io send_all(int fd, std::span<iovec> pieces, const Deadline& wait) {
  pieces = skip_front(pieces, 0);
  while (!pieces.empty()) {
    const msghdr message = message_of(pieces);
    const ssize_t sent =
        sendmsg(fd, &message, MSG_NOSIGNAL | poll_if_deadline_near(fd, POLLOUT, wait));
    if (sent > 0) pieces = skip_front(pieces, static_cast<size_t>(sent));
    if (sent < 0 && !would_block(errno) && errno != EINTR) return Io::kLost;
    if (pieces.empty()) break;
    if (const Io over = check_deadline(wait); over != Io::kDone) return over;
  }
  return Io::kDone;
}

namespace {

// Calls recvmsg() once. If no data has arrived yet, it returns kDone with `*received` set to zero.
Io receive_once(int fd, std::span<const iovec> pieces, int flags,
                std::vector<Descriptor>* descriptors, size_t* received) {
  msghdr message = message_of(pieces);
  Control control;
  if (descriptors != nullptr) {
    message.msg_control = control.bytes;
    message.msg_controllen = sizeof control.bytes;
  }
  const ssize_t got = recvmsg(fd, &message, flags | MSG_CMSG_CLOEXEC);
  *received = got > 0 ? static_cast<size_t>(got) : 0;
  if (got > 0 && descriptors != nullptr) take_descriptors(&message, descriptors);
  return got == 0 || (got < 0 && !would_block(errno) && errno != EINTR) ? Io::kLost : Io::kDone;
}

}  // namespace

Io receive_all(int fd, std::span<iovec> pieces, const Deadline& wait) {
  pieces = skip_front(pieces, 0);
  while (!pieces.empty()) {
    size_t received = 0;
    const int flags = MSG_WAITALL | poll_if_deadline_near(fd, POLLIN, wait);
    const Io io = receive_once(fd, pieces, flags, nullptr, &received);
    if (io != Io::kDone) return io;
    pieces = skip_front(pieces, received);
    if (pieces.empty()) break;
    if (const Io over = check_deadline(wait); over != Io::kDone) return over;
  }
  return Io::kDone;
}

Io receive_some_of(int fd, std::span<uint8_t> out, size_t least, const Deadline& wait,
                   std::vector<Descriptor>* descriptors, size_t* received) {
  *received = 0;
  while (*received < least) {
    const iovec piece{out.data() + *received, out.size() - *received};
    size_t now = 0;
    const int flags = poll_if_deadline_near(fd, POLLIN, wait);
    const Io io = receive_once(fd, {&piece, 1}, flags, descriptors, &now);
    if (io != Io::kDone) return io;
    *received += now;
    if (*received >= least) break;
    if (const Io over = check_deadline(wait); over != Io::kDone) return over;
  }
  return Io::kDone;
}

bool spin_for_input(int fd, Nanos spin) {
  const Nanos until = monotonic_now() + spin;
  do {
    char byte;
    if (recv(fd, &byte, 1, MSG_PEEK | MSG_DONTWAIT) >= 0 || !would_block(errno)) return true;
  } while (monotonic_now() < until);
  return false;
}

bool idle_and_alive(int fd) {
  char byte;
  return recv(fd, &byte, 1, MSG_PEEK | MSG_DONTWAIT) < 0 && would_block(errno);
}

Delivery delivery_of(int fd) {
  // The C library's tcp_info lacks tcpi_notsent_bytes and tcpi_snd_wnd, so they are read by offset.
  // Linux has both since 5.4.
  constexpr size_t kNotSentAt = 144 / sizeof(uint32_t), kWindowAt = 228 / sizeof(uint32_t);
  uint32_t words[kWindowAt + 1] = {};
  socklen_t bytes = sizeof words;
  if (getsockopt(fd, IPPROTO_TCP, TCP_INFO, words, &bytes) != 0) return {};
  tcp_info info{};
  memcpy(&info, words, std::min(sizeof info, sizeof words));
  const uint32_t not_sent = words[kNotSentAt];
  // The kernel normally sends data as soon as the peer has room for it. If the peer has room and
  // the data is still unsent, the route is probably down.
  const bool stuck = not_sent > 0 && words[kWindowAt] >= std::min(not_sent, info.tcpi_snd_mss);
  return {info.tcpi_unacked == 0 && not_sent == 0, info.tcpi_unacked > 0 || stuck,
          std::min(info.tcpi_last_ack_recv, info.tcpi_last_data_recv) * kMillisecond,
          Nanos{info.tcpi_rtt} * 1000};
}

// ---- non-blocking I/O for servers ---------------------------------------------------------------

Moved receive_some(int fd, std::span<iovec> pieces) {
  msghdr message = message_of(pieces);
  while (true) {
    const ssize_t got = recvmsg(fd, &message, MSG_DONTWAIT | MSG_CMSG_CLOEXEC);
    if (got > 0) return {Moved::kSome, static_cast<size_t>(got)};
    if (got < 0 && errno == EINTR) continue;
    return {got < 0 && would_block(errno) ? Moved::kNothing : Moved::kOver, 0};
  }
}

Moved send_some(int fd, std::span<const iovec> pieces, std::span<const int> descriptors) {
  msghdr message = message_of(pieces);
  Control control{};
  if (!descriptors.empty()) {
    message.msg_control = control.bytes;
    message.msg_controllen = CMSG_SPACE(descriptors.size_bytes());
    cmsghdr* const part = CMSG_FIRSTHDR(&message);
    part->cmsg_level = SOL_SOCKET;
    part->cmsg_type = SCM_RIGHTS;
    part->cmsg_len = CMSG_LEN(descriptors.size_bytes());
    memcpy(CMSG_DATA(part), descriptors.data(), descriptors.size_bytes());
  }
  while (true) {
    const ssize_t sent = sendmsg(fd, &message, MSG_DONTWAIT | MSG_NOSIGNAL);
    if (sent >= 0) return {Moved::kSome, static_cast<size_t>(sent)};
    if (errno == EINTR) continue;
    return {would_block(errno) ? Moved::kNothing : Moved::kOver, 0};
  }
}

Moved sendfile_some(int fd, int file, uint64_t offset, size_t bytes) {
  auto at = static_cast<off_t>(offset);
  while (true) {
    const ssize_t sent = sendfile(fd, file, &at, bytes);
    if (sent > 0) return {Moved::kSome, static_cast<size_t>(sent)};
    if (sent < 0 && errno == EINTR) continue;
    return {sent < 0 && would_block(errno) ? Moved::kNothing : Moved::kOver, 0};
  }
}

}  // namespace kvstore
