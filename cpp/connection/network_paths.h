// NetworkPaths tracks the health and speed of either the TCP or the RDMA paths to one node. A TCP
// path pairs a local NIC with one of the node's addresses (nic_choice.h). An RDMA path is one local
// RDMA NIC.
//
// A network path goes through these states:
//   1. It starts unused, and comes up once a background test (a probe) succeeds.
//   2. If it stalls, it goes down for a backoff period.
//   3. Another successful probe brings it up again.
//
// The client prefers the network paths whose NICs are nearest to its GPU or CPU.
//
// Some network paths are backups ("spares"), which are used only while all regular paths are down.
// A backup typically lets the kernel choose the local NIC.
//
// Threads: all methods but reassign_nics() are thread-safe. The mutex is last in the lock order.
#pragma once

#include <array>
#include <mutex>
#include <optional>

#include "connection/link.h"
#include "connection/nic_choice.h"
#include "transfer/slices.h"

namespace kvstore {

enum class Flow : uint8_t { kOut, kIn };

class NetworkPaths {
 public:
  // Creates the TCP paths to a node. `control` is an open connection to that node, and `dialled` is
  // the address that it connected to.
  NetworkPaths(std::string node, const Link& control, const Address& dialled, Home home);
  // Creates one RDMA path for each NIC. If they all go down, transfers fall back to TCP.
  NetworkPaths(std::string node, const std::vector<std::string>& nics, Home home);

  size_t size() const;                     // Paths are never removed, so their indices stay valid.
  size_t first() const { return first_; }  // Returns the path that the handshake used.
  void fill_dial_options(size_t path, Link::DialOptions* wanted) const;
  // Returns which of the node's addresses this path leads to (as an index), or kNoPath.
  uint8_t number(size_t path) const;
  // Periodically reassigns the local NICs to the node's addresses, so that a NIC that has recovered
  // is used again.
  // REQUIRES: only one thread calls this method at a time.
  void reassign_nics();
  // Lists each local NIC that is paired with more than one address. The list is used in a warning.
  std::string shared_nics() const;
  void set_gpu(std::string gpu);

  // ---- choosing a path
  bool up(size_t path) const;
  bool has_worked(size_t path) const;
  bool has_other(size_t path) const;  // Returns whether any other path is up.
  size_t pick(std::optional<size_t> wanted) const;
  // Picks a network path for a transfer of this size. Over many calls, each path gets traffic in
  // proportion to its speed.
  std::optional<size_t> deal(Flow flow, uint64_t bytes);
  // Returns the network paths that can share one transfer, fastest first. A path of unknown speed
  // counts as the fastest.
  std::vector<size_t> for_slices(Flow flow) const;
  // Returns the path's rate in bytes per nanosecond, or zero if it is unknown.
  double rate(size_t path, Flow flow) const;
  std::vector<Address> proven() const;

  // ---- recording transfers and failures
  void moved(size_t path, Flow flow, uint64_t bytes, Nanos took);
  // Records that a network path has failed. Returns true if the path is now marked as down, and
  // false if it stays in use as the last resort.
  //
  // Set `permanent` to let a failed path's retry delay grow to minutes.
  bool fail(size_t path, const std::string& why, bool permanent = false);
  void works(size_t path, const std::string& nic);
  void rename(size_t path, std::string name);
  std::vector<size_t> due() const;  // Returns the network paths that should be tested now.
  // Returns the failed network paths that the node has not been told about. Each failure is
  // returned only once.
  std::vector<size_t> take_unreported();

  std::vector<PathReport> report() const;

 private:
  struct NetworkPath {
    Address address;
    uint8_t number = wire::kNoPath;
    std::string name = address.text();
    // `nic` is the name of the local NIC. It may be empty until the first connection succeeds.
    std::string nic{};
    Nearness nearness{};
    Via via{};
    bool is_spare = false;
    // `needs_probe` is true if this network path is in use but is due for a test, such as a check
    // that large packets get through.
    bool needs_probe = false;
    bool up = false, proven = false, warned = false, unreported = false;
    // A network path that keeps failing must rest before each retry. `rests` counts the recent
    // failures, and a higher count means a longer rest.
    unsigned rests = 0;
    Nanos up_since = 0, probe_at = 0;
    uint64_t failures = 0;
    // Each array below has one entry for sending (Flow::kOut) and one for receiving (Flow::kIn).
    std::array<uint64_t, 2> bytes{};
    std::array<double, 2> rate{};
    std::array<Nanos, 2> measured_at{};
    // `ahead` measures how much more work this path has been given than the least busy path. The
    // unit is bytes, adjusted for the path's speed.
    std::array<double, 2> ahead{};
  };
  // REQUIRES (all methods below): mutex_ is held.
  void adopt(std::vector<NicChoice> choices);
  // Returns the path to `address` that is not bound to a local NIC, or null.
  NetworkPath* unbound(const Address& address);
  // Returns the network path to `address` on which the kernel chooses the local NIC. If there is
  // none, adds one as a backup.
  NetworkPath& add_unbound(const Address& address);
  std::vector<size_t> nearest() const;
  bool other_is_up(size_t path) const;
  static double fresh_rate(const NetworkPath& path, Flow flow);

  const std::string node_;
  const bool rdma_ = false;
  // This random offset makes different clients start on different paths.
  const size_t random_offset_ = random_id().low >> 1;
  size_t first_ = 0;
  // addresses_ and numbers_ need no lock, because only the constructor writes them.
  std::vector<Address> addresses_;
  std::vector<uint8_t> numbers_;
  Nanos choose_at_ = 0;
  mutable std::mutex mutex_;
  // mutex_ guards the members below.
  Home home_;
  std::vector<NicChoice> choices_;
  std::vector<NetworkPath> paths_;
};

// Slicer divides the blocks of one transfer among workers, each of which uses one network path.
// Workers on faster paths get more blocks, so that all finish at about the same time.
// Threads: next() is thread-safe.
class Slicer {
 public:
  // `worker_paths` gives the path that each worker uses.
  Slicer(std::shared_ptr<const NetworkPaths> paths, Flow flow, std::vector<size_t> worker_paths,
         size_t items, uint64_t bytes, uint64_t slice_bytes_max);
  // Returns the blocks that the worker should transfer next. An empty result tells it to stop.
  Slice next(size_t worker);

 private:
  const std::shared_ptr<const NetworkPaths> paths_;
  const Flow flow_;
  const size_t items_;
  const double item_bytes_, slice_bytes_max_;
  std::mutex mutex_;
  // mutex_ guards the members below.
  std::vector<std::optional<size_t>> worker_paths_;  // A finished worker's path is nullopt.
  size_t num_assigned_ = 0;
};

}  // namespace kvstore
