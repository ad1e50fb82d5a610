// The network paths of one kind to one node: pairs of a local NIC and one of its addresses
// (nic_choice.h), or this host's RDMA NICs. The code calls such a path a *rail*, since a DataPath is a kind of transport.
//
//   untried → (a probe in the background) → up → (it stalls) → resting → (a probe) → up
//
// Calls use the nearest rails that are up. A *spare* rail is none of the chosen pairs, and serves only
// while all of those rest. Some TCP rail is always up: at worst an unbound spare, which never rests.
// Threads: any; its mutex is innermost.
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
  // `control` has made the handshake at `dialled`, and its rail is up.
  NetworkPaths(std::string node, const Link& control, const Address& dialled, Home home);
  // RDMA rails, one for each of these NICs. All of them may rest, since TCP stands behind them.
  NetworkPaths(std::string node, const std::vector<std::string>& nics, Home home);

  size_t size() const;                     // It only grows.
  size_t first() const { return first_; }  // that of the handshake
  void aim(size_t path, Link::Wanted* wanted) const;
  uint8_t number(size_t path) const;  // in the node's list
  // A link that was down may have left its address to another NIC. It takes new pairs if those use
  // more NICs, and looks for them now and then. REQUIRES: one thread at a time.
  void choose_again();
  std::string shared_nics() const;  // those that lead to several addresses, for a message
  void set_gpu(std::string gpu);

  // ---- which to use
  bool up(size_t path) const;
  bool has_worked(size_t path) const;
  bool has_other(size_t path) const;  // that is up
  size_t pick(std::optional<size_t> wanted) const;
  // Returns the rail for the next so many bytes, so that each carries a share by its rate.
  std::optional<size_t> deal(Flow flow, uint64_t bytes);
  std::vector<size_t> for_slices(Flow flow) const;  // Those without a rate come first.
  double rate(size_t path, Flow flow) const;        // in bytes a nanosecond; zero is unknown
  std::vector<Address> proven() const;

  // ---- what has happened
  void moved(size_t path, Flow flow, uint64_t bytes, Nanos took);
  // It returns false for the last, unbound TCP rail. One that is `hopeless` comes to rest for minutes.
  bool fail(size_t path, const std::string& why, bool permanent = false);
  void works(size_t path, const std::string& nic);
  void rename(size_t path, std::string name);
  std::vector<size_t> due() const;        // for a probe
  std::vector<size_t> take_unreported();  // the rails that have gone down

  std::vector<PathReport> report() const;

 private:
  struct NetworkPath {
    Address address;
    uint8_t number = wire::kNoPath;
    std::string name = address.text();  // of the node's end
    std::string nic{};  // of this host; an unbound rail's is known once it has worked
    Nearness nearness{};
    Via via{};
    bool is_spare = false;
    bool is_unchecked = false;  // It is up, but needs a probe: a handshake has only small packets.
    bool up = false, proven = false, warned = false, unreported = false;
    unsigned rests = 0;  // since it last worked for long
    Nanos up_since = 0, probe_at = 0;
    uint64_t failures = 0;
    // By flow.
    std::array<uint64_t, 2> bytes{};
    std::array<double, 2> rate{};
    std::array<Nanos, 2> measured_at{};
    std::array<double, 2> ahead{};  // what deal() has given it beyond others, weighted by its rate
  };
  // REQUIRES (all): mutex_ held.
  void adopt(std::vector<NicChoice> choices);
  NetworkPath* unbound(const Address& address);  // It takes the kernel's route, and may be null.
  NetworkPath& add_unbound(const Address& address);  // as a spare, unless there is one
  std::vector<size_t> nearest() const;
  bool other_is_up(size_t path) const;
  static double fresh_rate(const NetworkPath& path, Flow flow);

  const std::string node_;
  const bool rdma_ = false;
  const size_t turn_ = random_id().low >> 1;  // Clients begin at different rails.
  size_t first_ = 0;
  std::vector<Address> addresses_;  // These two are constant.
  std::vector<uint8_t> numbers_;
  Nanos choose_at_ = 0;
  mutable std::mutex mutex_;
  // Guarded by mutex_.
  Home home_;
  std::vector<NicChoice> choices_;
  std::vector<NetworkPath> paths_;
};

// Deals the items of one transfer to workers, one or more on each rail. A slice is sized by its
// rail's rate and by what is left, so that all workers end at about the same time.
// Threads: any.
class Slicer {
 public:
  // `ways` has each worker's rail.
  Slicer(const NetworkPaths& paths, Flow flow, std::vector<size_t> ways, size_t items,
         uint64_t bytes);
  struct Slice {
    size_t first = 0, count = 0;
  };
  Slice next(size_t worker);  // After an empty one that worker is done.

 private:
  const NetworkPaths& paths_;
  const Flow flow_;
  const size_t items_;
  const double item_bytes_;
  std::mutex mutex_;
  // Guarded by mutex_.
  std::vector<std::optional<size_t>> ways_;  // Those of workers that are done are empty.
  size_t dealt_ = 0;
};

}  // namespace kvstore
