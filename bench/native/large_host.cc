// Preloading this library makes a small machine resemble a large host with a fast NIC:
// - The process sees SHOWN_CPUS processors, if that variable is set at its start.
// - Each TCP connection that the process accepts sends at most STREAM_RATE bytes a second.
#include <sys/socket.h>
#include <sys/syscall.h>
#include <sys/sysinfo.h>
#include <unistd.h>

#include <cstdlib>

namespace {

unsigned setting(const char* name) {
  const char* const text = std::getenv(name);
  return text == nullptr ? 0 : static_cast<unsigned>(std::strtoul(text, nullptr, 10));
}

const unsigned shown_cpus = setting("SHOWN_CPUS"), stream_rate = setting("STREAM_RATE");

}  // namespace

int get_nprocs() noexcept {
  return static_cast<int>(shown_cpus != 0 ? shown_cpus : sysconf(_SC_NPROCESSORS_ONLN));
}

int accept4(int listener, sockaddr* peer, socklen_t* length, int flags) {
  const int accepted = static_cast<int>(syscall(SYS_accept4, listener, peer, length, flags));
  if (accepted >= 0 && stream_rate != 0)
    setsockopt(accepted, SOL_SOCKET, SO_MAX_PACING_RATE, &stream_rate, sizeof stream_rate);
  return accepted;
}

int accept(int listener, sockaddr* peer, socklen_t* length) {
  return accept4(listener, peer, length, 0);
}
