#include "connection/network_paths.h"

#include <algorithm>
#include <cmath>
#include <set>

#include "values/notices.h"
#include "values/timing.h"

namespace kvstore {
namespace {

// Each time a network path fails again, its retry delay doubles. The usual limit is five doublings,
// which gives 8 s.
constexpr unsigned kBackoffDoublings = 5;
constexpr uint64_t kMeasuredBytesMin = 128 << 10;
// A network path of unknown speed is first given this many bytes, to measure it.
constexpr double kTrialBytes = 512 << 10;
// A worker transfers its share of the data in shrinking slices. Once the remainder is this small,
// the worker may take it in one slice.
constexpr double kLastSliceBytes = 1 << 20;
// Each slice of a transfer is sized to take at most this long, so that little data is held up if a
// network path slows down.
constexpr double kSliceTime = 50 * kMillisecond;

size_t index_of(Flow flow) { return static_cast<size_t>(flow); }

size_t num_nics(const std::vector<NicChoice>& choices) {
  std::set<std::string> nics;
  for (const NicChoice& choice : choices) nics.insert(choice.nic);
  return nics.size() - nics.count("");
}

}  // namespace

NetworkPaths::NetworkPaths(std::string node, const Link& control, const Address& dialled, Home home)
    : node_(std::move(node)),
      choose_at_(monotonic_now() + timing.network.nic_choice),
      home_(std::move(home)) {
  const std::string peer = control.peer(), own_nic = control.own_nic();
  const bool has_one = control.welcome().paths.empty();
  const std::vector<std::string> advertised = has_one ? std::vector{peer} : control.welcome().paths;
  for (size_t number = 0; number < advertised.size(); ++number) {
    std::string error;
    const auto address = Address::parse(advertised[number], &error);
    if (!address || address->local()) continue;
    addresses_.push_back(*address);
    numbers_.push_back(has_one ? wire::kNoPath : static_cast<uint8_t>(number));
  }
  adopt(choose_nics(addresses_, home_));
  const auto is_dialled = [&](const NetworkPath& path) {
    return path.address.text() == dialled.text() || path.address.text() == peer;
  };
  const auto same = std::ranges::find_if(paths_, [&](const NetworkPath& path) {
    return is_dialled(path) && (path.nic.empty() || path.nic == own_nic);
  });
  first_ = static_cast<size_t>(same - paths_.begin());
  if (first_ == paths_.size())
    paths_.push_back({.address = dialled, .is_spare = std::ranges::any_of(paths_, is_dialled)});
  works(first_, own_nic);
  paths_[first_].needs_probe = control.version() >= 4;
}

NetworkPaths::NetworkPaths(std::string node, const std::vector<std::string>& nics, Home home)
    : node_(std::move(node)), rdma_(true), home_(std::move(home)) {
  for (const std::string& nic : nics)
    paths_.push_back({{}, wire::kNoPath, wire::nic_path(nic), nic, home_.nearness(nic)});
}

void NetworkPaths::adopt(std::vector<NicChoice> choices) {
  const auto is_path = [this](const NicChoice& choice, const NetworkPath& path) {
    return path.address.text() == addresses_[choice.address].text() && path.via == choice.via;
  };
  for (NetworkPath& path : paths_)
    path.is_spare |= std::ranges::any_of(choices_, [&](auto& old) { return is_path(old, path); });
  choices_ = std::move(choices);
  for (const NicChoice& choice : choices_) {
    auto at = std::ranges::find_if(paths_,
                                   [&](const NetworkPath& path) { return is_path(choice, path); });
    if (at == paths_.end()) {
      at = paths_.insert(at, {.address = addresses_[choice.address],
                              .number = numbers_[choice.address],
                              .nic = choice.nic,
                              .nearness = home_.nearness(choice.nic),
                              .via = choice.via});
    }
    at->is_spare = false;
  }
}

void NetworkPaths::reassign_nics() {
  if (monotonic_now() < choose_at_) return;
  choose_at_ = monotonic_now() + timing.network.nic_choice;
  std::unique_lock lock(mutex_);
  const auto serves = [](const NetworkPath& path) { return path.up || path.is_spare; };
  if (num_nics(choices_) == choices_.size() && home_.nics.empty() &&
      std::ranges::all_of(paths_, serves))
    return;
  const Home home = home_;
  lock.unlock();
  std::vector<NicChoice> choices = choose_nics(addresses_, home);
  const std::vector<LocalAddress> locals = local_addresses();
  const auto worth = [&](std::vector<NicChoice> some) {
    std::erase_if(some, [&](const NicChoice& choice) {
      return std::ranges::none_of(locals, [&](const LocalAddress& local) {
        return local.ip == choice.via.ip && local.nic == choice.nic;
      });
    });
    const size_t all = num_nics(some);
    std::erase_if(some, [&](const NicChoice& choice) { return !home.chooses(choice.nic); });
    return std::pair(num_nics(some), all);
  };
  lock.lock();
  if (worth(choices) > worth(choices_)) adopt(std::move(choices));
}

std::string NetworkPaths::shared_nics() const {
  const std::lock_guard lock(mutex_);
  std::set<std::string> seen, shared;
  std::string text;
  for (const NicChoice& choice : choices_) {
    if (!choice.nic.empty() && !seen.insert(choice.nic).second && shared.insert(choice.nic).second)
      text += (text.empty() ? "" : ", ") + choice.nic;
  }
  return text;
}

size_t NetworkPaths::size() const {
  const std::lock_guard lock(mutex_);
  return paths_.size();
}

void NetworkPaths::fill_dial_options(size_t path, Link::DialOptions* wanted) const {
  const std::lock_guard lock(mutex_);
  wanted->address = paths_[path].address;
  wanted->via = paths_[path].via;
}

// The client uses a path's number to tell the node that one of its addresses is unreachable. Backup
// paths have no number, because their failure does not prove that the address is at fault.
uint8_t NetworkPaths::number(size_t path) const {
  const std::lock_guard lock(mutex_);
  return paths_[path].is_spare ? wire::kNoPath : paths_[path].number;
}

void NetworkPaths::set_gpu(std::string gpu) {
  const std::lock_guard lock(mutex_);
  home_.gpu = std::move(gpu);
  for (NetworkPath& path : paths_) path.nearness = home_.nearness(path.nic);
}

// ---- choosing a path ---------------------------------------------------------------------------

bool NetworkPaths::up(size_t path) const {
  const std::lock_guard lock(mutex_);
  return paths_[path].up;
}

bool NetworkPaths::has_worked(size_t path) const {
  const std::lock_guard lock(mutex_);
  return paths_[path].proven;
}

bool NetworkPaths::has_other(size_t path) const {
  const std::lock_guard lock(mutex_);
  return other_is_up(path);
}

bool NetworkPaths::other_is_up(size_t path) const {
  return std::ranges::count(paths_, true, &NetworkPath::up) > (paths_[path].up ? 1 : 0);
}

std::vector<size_t> NetworkPaths::nearest() const {
  const auto far = [&](size_t at) { return std::pair(paths_[at].is_spare, paths_[at].nearness); };
  std::vector<size_t> found;
  for (size_t step = 0; step < paths_.size(); ++step) {
    const size_t at = (random_offset_ + step) % paths_.size();
    if (!paths_[at].up) continue;
    if (!found.empty() && far(at) < far(found[0])) found.clear();
    if (found.empty() || far(at) == far(found[0])) found.push_back(at);
  }
  return found;
}

double NetworkPaths::fresh_rate(const NetworkPath& path, Flow flow) {
  const bool fresh =
      monotonic_now() - path.measured_at[index_of(flow)] < timing.network.path_rate_ttl;
  return fresh ? path.rate[index_of(flow)] : 0;
}

// Returns the requested network path if it is up. Otherwise it picks one of the nearest paths,
// avoiding any that is much slower than the others.
size_t NetworkPaths::pick(std::optional<size_t> wanted) const {
  const std::lock_guard lock(mutex_);
  if (wanted && *wanted < paths_.size() && paths_[*wanted].up) return *wanted;
  const std::vector<size_t> near = nearest();
  const auto is_slower = [&](size_t one, size_t other) {
    return std::ranges::any_of(std::array{Flow::kOut, Flow::kIn}, [&](Flow flow) {
      const double rate = paths_[one].rate[index_of(flow)];
      return rate > 0 && 2 * rate < paths_[other].rate[index_of(flow)];
    });
  };
  size_t best = near.front();
  for (const size_t at : near) best = is_slower(best, at) ? at : best;
  return best;
}

// A path with an unknown rate is treated as the fastest, so that it gets traffic and is measured.
std::optional<size_t> NetworkPaths::deal(Flow flow, uint64_t bytes) {
  const std::lock_guard lock(mutex_);
  const std::vector<size_t> near = nearest();
  if (near.empty()) return std::nullopt;
  double fastest = 0;
  for (const size_t at : near) fastest = std::max(fastest, fresh_rate(paths_[at], flow));
  const auto ahead = [&](size_t at) -> double& { return paths_[at].ahead[index_of(flow)]; };
  const auto end = [&](size_t at) {
    const double rate = fresh_rate(paths_[at], flow);
    return ahead(at) + static_cast<double>(bytes) * (rate == 0 ? 1 : fastest / rate);
  };
  const size_t best = std::ranges::min(near, {}, end);
  ahead(best) = end(best);
  const double least = ahead(std::ranges::min(near, {}, ahead));
  for (const size_t at : near) ahead(at) -= least;
  return best;
}

std::vector<size_t> NetworkPaths::for_slices(Flow flow) const {
  const std::lock_guard lock(mutex_);
  std::vector<size_t> near = nearest();
  std::vector<double> order(paths_.size());
  for (const size_t at : near) {
    const double rate = fresh_rate(paths_[at], flow);
    order[at] = rate == 0 ? 0 : 1 / rate;
  }
  std::ranges::stable_sort(near, {}, [&](size_t at) { return order[at]; });
  return near;
}

double NetworkPaths::rate(size_t path, Flow flow) const {
  const std::lock_guard lock(mutex_);
  return fresh_rate(paths_[path], flow);
}

std::vector<Address> NetworkPaths::proven() const {
  const std::lock_guard lock(mutex_);
  std::vector<Address> addresses;
  for (const NetworkPath& path : paths_) {
    if (path.proven && std::ranges::count(addresses, path.address.text(), &Address::text) == 0)
      addresses.insert(path.up ? addresses.begin() : addresses.end(), path.address);
  }
  return addresses;
}

// ---- recording transfers and failures ----------------------------------------------------------

void NetworkPaths::moved(size_t path, Flow flow, uint64_t bytes, Nanos took) {
  const std::lock_guard lock(mutex_);
  NetworkPath& one = paths_[path];
  one.bytes[index_of(flow)] += bytes;
  if (bytes < kMeasuredBytesMin) return;
  // The speed estimate should drop sharply after one slow transfer. A harmonic mean has that
  // effect.
  const double before = fresh_rate(one, flow);
  const double time = static_cast<double>(took + 1) / static_cast<double>(bytes);
  one.rate[index_of(flow)] = before == 0 ? 1 / time : 2 / (time + 1 / before);
  one.measured_at[index_of(flow)] = monotonic_now();
}

NetworkPaths::NetworkPath* NetworkPaths::unbound(const Address& address) {
  const auto at = std::ranges::find_if(paths_, [&](const NetworkPath& path) {
    return !rdma_ && path.via == Via{} && path.address.text() == address.text();
  });
  return at == paths_.end() ? nullptr : &*at;
}

NetworkPaths::NetworkPath& NetworkPaths::add_unbound(const Address& address) {
  NetworkPath* const known = unbound(address);
  return known != nullptr ? *known
                          : paths_.emplace_back(NetworkPath{.address = address, .is_spare = true});
}

// A TCP path must fail twice before a warning is logged, because one failure may be just a lost
// packet. For an RDMA path one failure is enough, because the NIC has already retried.
bool NetworkPaths::fail(size_t path, const std::string& why, bool permanent) {
  const std::lock_guard lock(mutex_);
  const Address address = paths_[path].address;
  // This path may have failed because the node's NIC is broken. If a backup path leads to that NIC,
  // schedule a test of the backup.
  if (NetworkPath* const spare = unbound(address); spare != nullptr && spare->up && paths_[path].up)
    spare->needs_probe = true;
  paths_[path].needs_probe = false;
  if (!rdma_ && !other_is_up(path)) {
    // The last working network path has failed. As a last resort, try each of the node's addresses
    // and let the kernel choose the local NIC.
    for (const Address& other : addresses_) add_unbound(other);
    if (paths_[path].via == Via{}) return false;
    add_unbound(address).up = true;
  }
  NetworkPath& one = paths_[path];
  const Nanos now = monotonic_now();
  if (one.up && now - one.up_since > timing.network.path_healed) one.rests = 0;
  one.failures += one.up ? 1 : 0;
  one.up = false;
  one.probe_at = one.rests == 0
                     ? now
                     : now + (timing.network.path_rest
                              << std::min(one.rests - 1, (permanent ? 2 : 1) * kBackoffDoublings));
  if (++one.rests < (rdma_ && !one.nic.empty() ? 1U : 2U) || std::exchange(one.warned, true))
    return true;
  one.unreported = true;
  add_notice("warning",
             shown(node_ + ": the path " + one.name + (one.nic.empty() ? "" : " by " + one.nic) +
                   " is down (" + why + "), and calls fail over to " +
                   (other_is_up(path) ? "its other paths" : "TCP")));
  return true;
}

void NetworkPaths::works(size_t path, const std::string& nic) {
  const std::lock_guard lock(mutex_);
  NetworkPath& one = paths_[path];
  one.needs_probe = false;
  if (one.up) return;
  // A broken backup path may have been kept in use as a last resort. Now that another path works,
  // test the backups again.
  for (NetworkPath& other : paths_) other.needs_probe |= other.is_spare && other.up;
  one.up = true;
  one.proven = true;
  one.unreported = false;
  one.up_since = monotonic_now();
  one.rate = one.ahead = {};
  one.nic = nic;
  one.nearness = home_.nearness(nic);
  if (std::exchange(one.warned, false))
    add_notice("info", shown(node_ + ": the path " + one.name + " is up again"));
}

void NetworkPaths::rename(size_t path, std::string name) {
  const std::lock_guard lock(mutex_);
  paths_[path].name = std::move(name);
}

std::vector<size_t> NetworkPaths::due() const {
  const std::lock_guard lock(mutex_);
  std::vector<size_t> found;
  for (size_t at = 0; at < paths_.size(); ++at) {
    if (!paths_[at].up && paths_[at].probe_at <= monotonic_now()) found.push_back(at);
  }
  for (size_t at = 0; at < paths_.size(); ++at) {
    // Test the active network paths last. By then other paths may have recovered, and can take over
    // if an active path fails its test.
    if (paths_[at].needs_probe) found.push_back(at);
  }
  return found;
}

std::vector<size_t> NetworkPaths::take_unreported() {
  const std::lock_guard lock(mutex_);
  std::vector<size_t> found;
  for (size_t at = 0; at < paths_.size(); ++at) {
    if (std::exchange(paths_[at].unreported, false)) found.push_back(at);
  }
  return found;
}

std::vector<PathReport> NetworkPaths::report() const {
  const std::lock_guard lock(mutex_);
  const std::vector<size_t> near = nearest();
  std::vector<PathReport> reports;
  for (size_t at = 0; at < paths_.size(); ++at) {
    const NetworkPath& path = paths_[at];
    const char* const working = std::ranges::count(near, at) > 0 ? "active" : "standby";
    const char* const resting = path.warned ? "down" : "probing";
    reports.push_back({shown(node_), shown(path.name), shown(path.nic),
                       path.up && !path.needs_probe ? working : resting, path.nearness.name(),
                       path.bytes[0], path.bytes[1], path.failures});
  }
  return reports;
}

// ---- slices ------------------------------------------------------------------------------------

Slicer::Slicer(std::shared_ptr<const NetworkPaths> paths, Flow flow,
               std::vector<size_t> worker_paths, size_t items, uint64_t bytes,
               uint64_t slice_bytes_max)
    : paths_(std::move(paths)),
      flow_(flow),
      items_(items),
      item_bytes_(static_cast<double>(bytes) / static_cast<double>(items)),
      slice_bytes_max_(static_cast<double>(slice_bytes_max)),
      worker_paths_(worker_paths.begin(), worker_paths.end()) {}

Slice Slicer::next(size_t worker) {
  const std::lock_guard lock(mutex_);
  const std::optional<size_t> path = std::exchange(worker_paths_[worker], std::nullopt);
  if (!path || num_assigned_ == items_) return {};
  const double rate = paths_->rate(*path, flow_);
  double workers = 1, all = rate, fastest = rate;
  for (const std::optional<size_t>& other : worker_paths_) {
    if (!other) continue;
    const double theirs = paths_->rate(*other, flow_);
    workers += 1;
    all += theirs == 0 ? rate : theirs;
    fastest = std::max(fastest, theirs);
  }
  const double left = static_cast<double>(items_ - num_assigned_) * item_bytes_;
  double bytes = std::min(kTrialBytes, left / workers);
  if (rate > 0) {
    const double share = left * rate / all;
    // This worker's network path is so slow that even one more block would delay the whole
    // transfer. Leave the rest to the other workers.
    if (2 * rate < fastest && 2 * share < item_bytes_) return {};
    bytes = std::min(share > kLastSliceBytes ? share / 2 : share, rate * kSliceTime);
  }
  if (workers > 1 && !paths_->up(*path)) return {};
  const auto count = static_cast<size_t>(
      std::max(1.0, std::min(std::round(bytes / item_bytes_), slice_bytes_max_ / item_bytes_)));
  const Slice slice{num_assigned_, std::min(count, items_ - num_assigned_), path};
  num_assigned_ += slice.count;
  worker_paths_[worker] = path;
  return slice;
}

}  // namespace kvstore
