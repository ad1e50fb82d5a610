#include "server/exposure.h"

#include <algorithm>
#include <system_error>
#include <thread>
#include <utility>

#include "memory/host_limits.h"
#include "values/notices.h"
#include "values/system.h"

namespace kvstore {
namespace {

constexpr uint64_t kPieceFramesMax = (uint64_t{1} << 30) / kFrameBytes;
constexpr uint64_t kPiecesFew = 16;
constexpr std::chrono::milliseconds kPoolPollInterval{5};

// Returns the size of the pieces in which the pool is registered for RDMA. A piece is normally at
// most 1 GiB. A huge pool needs larger pieces, because the protocol allows only 4,096 of them.
uint64_t piece_bytes_of(uint64_t frames) {
  const auto share = [&](uint64_t pieces) { return (frames + pieces - 1) / pieces; };
  return kFrameBytes *
         std::max(std::min(share(kPiecesFew), kPieceFramesMax), share(wire::kPiecesMax));
}

template <class Result>
const Result* result_if_ready(const std::shared_future<Result>& future) {
  const bool made =
      future.valid() && future.wait_for(std::chrono::seconds(0)) == std::future_status::ready;
  return made ? &future.get() : nullptr;
}

// Starts make() on a background thread, unless it was started before. Returns its result, or null
// if it is still running.
template <class Result, class Make>
const Result* start_or_poll(std::shared_future<Result>& future, Make make) {
  if (!future.valid()) future = std::async(std::launch::async, std::move(make));
  return result_if_ready(future);
}

std::string advice_on_locking(uint64_t pool_bytes) {
  const uint64_t lockable = HostLimits().lockable_bytes();
  if (lockable == UINT64_MAX) return "";
  return "; the limit on locked memory is " + mib_text(lockable) + " and each NIC locks " +
         mib_text(pool_bytes) + ", so raise it (ulimit -l), or give CAP_IPC_LOCK";
}

}  // namespace

std::shared_ptr<Exposure> Exposure::open(std::shared_ptr<Node> node, std::string* error) {
  const Fabrics opened = Fabric::open_all(error);
  if (opened.empty()) return nullptr;
  const bool has_nics = !opened.front()->nic().empty();
  Fabrics nics = opened;
  nics.resize(has_nics ? std::min<size_t>(nics.size(), wire::kNicsMax) : 0);
  std::shared_ptr<Exposure> exposure(new Exposure(std::move(node), std::move(nics)));
  if (!has_nics) {
    std::promise<Opened> general;
    general.set_value({opened.front(), ""});
    exposure->general_ = general.get_future();
  }
  *error = exposure->reach(true, true).value_or(wire::Reached()).why;
  return error->empty() ? exposure : nullptr;
}

Exposure::Exposure(std::shared_ptr<Node> node, Fabrics nics)
    : node_(std::move(node)),
      nics_(std::move(nics)),
      piece_bytes_(piece_bytes_of(node_->segment().num_frames())),
      registrations_(nics_.size() + 1) {}

Exposure::~Exposure() {
  ending_.store(true);
  registrations_
      .clear();  // This blocks until the threads that register memory for RDMA have finished.
  for (const auto& nic : nics_) nic->has_pool.store(false);
}

std::shared_ptr<Fabric> Exposure::fabric(uint8_t nic) {
  if (nic < nics_.size()) return nics_[nic];
  const std::lock_guard lock(mutex_);
  const Opened* const general = result_if_ready(general_);
  return general == nullptr ? nullptr : general->fabric;
}

std::optional<wire::Reached> Exposure::reach(bool by_nic, bool in_pieces) try {
  const std::lock_guard lock(mutex_);
  wire::Reached reached;
  reached.blocks = reinterpret_cast<uintptr_t>(node_->segment().data());
  reached.piece_bytes = piece_bytes_;
  bool registering = false;
  // This lambda adds the RDMA remote keys of one NIC to the reply.
  const auto add_keys = [&](NicRegistration& port, const std::shared_ptr<Fabric>& fabric) {
    const Regions* const regions = start_or_poll(in_pieces ? port.pieces : port.whole,
                                                 [=, this] { return lend(*fabric, in_pieces); });
    registering |= regions == nullptr;
    std::vector<std::string>& keys = reached.pieces.emplace_back().keys;
    for (size_t i = 0; regions != nullptr && i < regions->size(); ++i)
      keys.push_back((*regions)[i]->key());
    // Old clients expect a single remote key for the whole pool.
    return in_pieces || keys.empty() ? "" : keys.front();
  };
  if (by_nic && !nics_.empty()) {
    for (size_t i = 0; i < nics_.size(); ++i)
      reached.nics.push_back(
          {nics_[i]->nic(), nics_[i]->address(), add_keys(registrations_[i], nics_[i])});
  } else {
    const Opened* const general = start_or_poll(general_, [] {
      Opened opened;
      opened.fabric = Fabric::open(&opened.why);
      return opened;
    });
    if (general == nullptr) return std::nullopt;
    reached.why = general->why;
    if (general->fabric == nullptr) return reached;
    reached.address = general->fabric->address();
    reached.key = add_keys(registrations_.back(), general->fabric);
  }
  // The remote keys are not available until the pool is registered. An old client must wait for
  // them. A newer client gets a reply without keys, and asks again later.
  if (registering && !in_pieces) return std::nullopt;
  if (registering) reached.pieces.clear();
  return reached;
} catch (const std::system_error& no_thread) {
  wire::Reached none;
  none.why = std::string("cannot start a thread to register the pool: ") + no_thread.what();
  return none;
}

Exposure::Regions Exposure::lend(Fabric& fabric, bool in_pieces) const {
  const std::span<uint8_t> pool(node_->segment().data(), node_->segment().bytes());
  // Wait until the node has allocated all pages of the pool. Registering the pool earlier would
  // allocate the missing pages, without regard to NUMA placement or memory pressure.
  while (node_->pool().capacity_bytes() < pool.size() && !ending_.load())
    std::this_thread::sleep_for(kPoolPollInterval);
  const std::string who = fabric.nic().empty() ? "UCX" : "the NIC " + fabric.nic();
  const std::string what = in_pieces ? "the pool" : "the pool for clients before 0.4";
  const uint64_t step = in_pieces ? piece_bytes_ : pool.size();
  Regions regions;
  std::string error;
  for (uint64_t at = 0; at < pool.size() && error.empty(); at += step) {
    if (ending_.load()) return {};
    if (!in_pieces) fabric.is_held_up.store(true);
    regions.push_back(fabric.lend(pool.subspan(at, std::min(step, pool.size() - at)), &error));
    if (!in_pieces) fabric.is_held_up.store(false);
  }
  if (!error.empty()) {
    add_notice("warning", who + (in_pieces ? " is left out, since it" : "") + " has refused " +
                              what + ": " + error + advice_on_locking(pool.size()));
    return {};
  }
  if (in_pieces) fabric.has_pool.store(true);
  add_notice("info", who + " has registered " + what);
  return regions;
}

}  // namespace kvstore
