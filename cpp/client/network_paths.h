// NetworkPaths tracks the health and speed of either the TCP or the RDMA paths to one node. A TCP
// path pairs a local NIC with one of the node's addresses (nic_choice.h). An RDMA path is one local
// RDMA NIC.
//
//   1. A new path is unused until a background probe succeeds. Then it is up.
//   2. A path that stalls goes down, and "rests" for a backoff period.
//   3. Another successful probe brings it up again.
//
// Calls use the working paths whose NICs are nearest to the GPU or CPU. Fallback ("spare") paths
// are used only while all regular paths are down. The last resort for TCP is the kernel's own
// routing.
// Threads: all methods but choose_again() are thread-safe. The mutex is last in the lock order.
#pragma once

#include <array>
#include <mutex>
#include <optional>

#include "client/link.h"
#include "client/nic_choice.h"
#include "transfer/transport.h"

namespace kvstore {

enum class Flow : uint8_t { kOut, kIn };

class NetworkPaths {
 public:
  // Creates the TCP paths. `dialled` is the address of the control connection; its path is known to
  // work and can be used at once.
  NetworkPaths(std::string node, const Link& control, const Address& dialled, Home home);
  // Creates one RDMA path for each NIC. All of them may be down at once, since TCP is the fallback.
  NetworkPaths(std::string node, const std::vector<std::string>& nics, Home home);

  size_t size() const;                     // Paths are never removed, so their indices stay valid.
  size_t first() const { return first_; }  // Returns the path that the handshake used.
  void aim(size_t path, Link::DialOptions* wanted) const;
  uint8_t number(size_t path) const;  // Returns the path's index in the node's address list.
  // Periodically reassigns the local NICs to the node's addresses, so that a NIC that has recovered
  // is used again.
  // REQUIRES: only one thread calls this method at a time.
  void choose_again();
  // Lists the NICs that serve more than one address, for use in a warning.
  std::string shared_nics() const;
  void set_gpu(std::string gpu);

  // ---- choosing a path
  bool up(size_t path) const;
  bool has_worked(size_t path) const;
  bool has_other(size_t path) const;  // Returns whether any other path is up.
  size_t pick(std::optional<size_t> wanted) const;
  // Picks the path for the next `bytes` bytes, so that each path's share is proportional to its
  // rate.
  std::optional<size_t> deal(Flow flow, uint64_t bytes);
  // Returns the paths to split a transfer over: unmeasured paths first, then the fastest.
  std::vector<size_t> for_slices(Flow flow) const;
  // Returns the path's rate in bytes per nanosecond, or zero if it is unknown.
  double rate(size_t path, Flow flow) const;
  std::vector<Address> proven() const;

  // ---- recording transfers and failures
  void moved(size_t path, Flow flow, uint64_t bytes, Nanos took);
  // Marks a path as down. Returns false if the path must stay in use because it is the last TCP
  // fallback. If `permanent` is set, the delay between probes grows to minutes.
  bool fail(size_t path, const std::string& why, bool permanent = false);
  void works(size_t path, const std::string& nic);
  void rename(size_t path, std::string name);
  std::vector<size_t> due() const;  // Returns the paths that are due for a probe.
  // Returns the paths that have gone down since the last call.
  std::vector<size_t> take_unreported();

  std::vector<PathReport> report() const;

 private:
  struct NetworkPath {
    Address address;
    uint8_t number = wire::kNoPath;
    std::string name = address.text();
    // If the kernel chooses the local NIC, its name is known only once a connection has succeeded.
    std::string nic{};
    Nearness nearness{};
    Via via{};
    bool is_spare = false;
    // If set, the path is in use but still needs a probe, for example to check that large packets
    // get through.
    bool is_unchecked = false;
    bool up = false, proven = false, warned = false, unreported = false;
    // This failure count sets the backoff. It resets after a long healthy period.
    unsigned rests = 0;
    Nanos up_since = 0, probe_at = 0;
    uint64_t failures = 0;
    // The arrays below are indexed by Flow.
    std::array<uint64_t, 2> bytes{};
    std::array<double, 2> rate{};
    std::array<Nanos, 2> measured_at{};
    // `ahead` says how much more work this path has been given than the least loaded path. Work is
    // measured in bytes, adjusted for the path's speed.
    std::array<double, 2> ahead{};
  };
  // REQUIRES (all methods below): mutex_ is held.
  void adopt(std::vector<NicChoice> choices);
  // Returns the path to `address` that is not bound to a local NIC, or null.
  NetworkPath* unbound(const Address& address);
  // Finds or adds a path to `address` that is not bound to a local NIC. A new path serves only as a
  // fallback.
  NetworkPath& add_unbound(const Address& address);
  std::vector<size_t> nearest() const;
  bool other_is_up(size_t path) const;
  static double fresh_rate(const NetworkPath& path, Flow flow);

  const std::string node_;
  const bool rdma_ = false;
  // This random offset makes different clients start on different paths.
  const size_t turn_ = random_id().low >> 1;
  size_t first_ = 0;
  std::vector<Address> addresses_;  // addresses_ and numbers_ are constant after construction.
  std::vector<uint8_t> numbers_;
  Nanos choose_at_ = 0;
  mutable std::mutex mutex_;
  // mutex_ guards the members below.
  Home home_;
  std::vector<NicChoice> choices_;
  std::vector<NetworkPath> paths_;
};

// Slicer divides the blocks of one transfer among workers, each of which uses one path. It sizes
// slices by the path's rate and the remaining work, so that all workers finish at about the same
// time.
// Threads: next() is thread-safe.
class Slicer {
 public:
  // `worker_paths` gives the path that each worker uses.
  Slicer(const NetworkPaths& paths, Flow flow, std::vector<size_t> worker_paths, size_t items,
         uint64_t bytes);
  struct Slice {
    size_t first = 0, count = 0;
  };
  Slice next(size_t worker);  // Returns the worker's next slice, or an empty one when it is done.

 private:
  const NetworkPaths& paths_;
  const Flow flow_;
  const size_t items_;
  const double item_bytes_;
  std::mutex mutex_;
  // mutex_ guards the members below.
  std::vector<std::optional<size_t>> worker_paths_;  // A finished worker's path is nullopt.
  size_t dealt_ = 0;
};

}  // namespace kvstore
