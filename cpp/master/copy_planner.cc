#include "master/copy_planner.h"

#include <algorithm>
#include <utility>
#include "values/timing.h"

namespace kvstore {
namespace {

using wire::CopyReason;

// The window of one surveyed node: what may be ordered from it and not be done.
constexpr uint64_t kWindowKeys = 16384, kWindowBytes = uint64_t{64} << 20;
constexpr uint64_t kOrderBytes = uint64_t{8} << 20;
constexpr uint64_t kQueuedKeysMax = 2 * kBatchBlocksMax;  // of one destination, for requests
constexpr size_t kStretchKeys = 256;                      // that go to the same destination
constexpr size_t kRecheckKeys = 16384;                    // in one tick, of all nodes
constexpr unsigned kRoundsMax = 6;
constexpr int kUsualReplicasMax = 3;

}  // namespace

// Chooses the destinations of consecutive blocks. A stretch of them goes to the same nodes, so that
// chains stay together.
class CopyPlanner::Chooser {
 public:
  // With `once`, all blocks are one stretch.
  Chooser(const MemberTable& peers, uint64_t salt, bool once = false)
      : all_(peers), salt_(salt), once_(once) {}

  // Returns null if no node would keep a block of this age.
  template <class Fits>
  Peer* choose(const BlockKey& key, uint64_t bytes, Nanos age, const Peers& holders, Fits&& fits) {
    if (keys_ == 0 || (!once_ && (keys_ >= kStretchKeys || bytes_ >= kOrderBytes))) draw_order(key);
    ++keys_;
    bytes_ += bytes;
    if (age >= oldest_) return nullptr;
    // Another host is better than one that has a replica, and free space than an eviction.
    Peer* best = nullptr;
    std::pair<bool, bool> best_rank;
    for (Peer* const peer : order_) {
      const NodeLoad& load = peer->state.load;
      const bool evicts = room_of(*peer) < std::max<uint64_t>(1, bytes);
      if ((evicts && age >= age_kept(load)) || std::ranges::count(holders, peer) > 0 ||
          !fits(*peer))
        continue;
      const bool beside = std::ranges::any_of(holders, [&](const Peer* other) {
        return other->host == peer->host && other->counts_as_replica();
      });
      if (best == nullptr || std::pair(beside, evicts) < best_rank) {
        best = peer;
        best_rank = {beside, evicts};
      }
      if (!beside && (!evicts || load.free_bytes == 0)) break;  // Those with room came first.
    }
    return best;
  }

 private:
  static Nanos age_kept(const NodeLoad& load) { return std::max(load.eviction_age, load.ssd_age); }
  // Blocks take more than their bytes: slots are rounded up, and the reserve grows with them.
  static uint64_t room_of(const Peer& peer) {
    const uint64_t room = peer.state.load.free_bytes / 8 * 7;
    return room - std::min(room, peer.copies.bytes_in);
  }

  void draw_order(const BlockKey& key) {
    Peers peers;
    std::vector<Candidate> candidates;
    keys_ = bytes_ = 0;
    oldest_ = 0;
    for (const auto& row : all_) {
      Member& peer = *row.second;
      if (!peer.is_destination() || peer.state.route == wire::Route::kOwnHost) continue;
      NodeLoad load = peer.state.load;
      load.free_bytes = room_of(peer);
      oldest_ = std::max(oldest_, load.free_bytes > 0 ? kNever : age_kept(load));
      peers.push_back(&peer);
      candidates.push_back(
          {peer.node.epoch + salt_, peer.node.capacity_bytes, peer.host, false, load});
    }
    order_.clear();
    for (const size_t index : place(key, candidates, 0)) order_.push_back(peers[index]);
  }

  const MemberTable& all_;
  const uint64_t salt_;  // A later round draws others, in case a pair of nodes cannot connect.
  const bool once_;
  Peers order_;
  Nanos oldest_ = 0;
  size_t keys_ = 0;
  uint64_t bytes_ = 0;
};

// ---- membership --------------------------------------------------------------------------------

void CopyPlanner::on_event(Member& peer, Members::Event event) {
  using enum Members::Event;
  if (event == kSuspect || event == kRejoined || event == kGone) fail_orders_to(peer);
  if (event == kRejoined)
    peer.copies.survey.restart();  // It has forgotten its orders and its survey.
  if (event == kBack ||
      (!peer.copies.restarts && (event == kLost || (event == kGone && !peer.lost))))
    survey_all();
}

void CopyPlanner::note_restart(Member& peer, const wire::Restart& restart, uint64_t id, Nanos now) {
  bool needs_survey = false;
  std::erase_if(away_, [&](const Away& away) {
    if (away.epoch == peer.node.epoch || (away.address != peer.node.address && away.id != id))
      return false;
    if (!peer.copies.known) {  // This is its first report, and its join has asked for a survey.
      peer.copies.restarted = true;
      peer.copies.survey.due = kNever;
    }
    if (restart.restoring) return false;
    needs_survey |= away.needs_survey || !restart.has_kept;
    return true;
  });
  if (needs_survey) survey_all();
  if (restart.away_for <= 0 || std::exchange(peer.copies.restarts, true)) return;
  // With so few nodes left, the puts of the meantime may stay short of replicas.
  const auto takes = [](const auto& other) { return other.second->is_destination(); };
  const bool few = std::ranges::count_if(members_.table(), takes) < kUsualReplicasMax;
  away_.push_back(
      {peer.node.address, id, peer.node.epoch,
       later(now, std::min(restart.away_for, timing.restart_max)),
       few || peer.copies.survey.due != kNever || peer.copies.survey.phase != Phase::kIdle});
  fail_orders_to(peer);
}

void CopyPlanner::tick(Nanos now) {
  const auto overdue = [&](const Away& away) { return away.until <= now; };
  if (std::erase_if(away_, overdue) > 0) survey_all();
  for (const auto& row : members_.table()) {
    Member& peer = *row.second;
    recheck_short_blocks(peer, kRecheckKeys / members_.table().size() + 1);
  }
}

void CopyPlanner::survey_all() {
  for (Away& away : away_) away.needs_survey = true;
  for (const auto& row : members_.table()) {
    Member& peer = *row.second;
    peer.copies.survey.due = peer.copies.survey.backoff = 0;
    peer.copies.survey.disturbed = true;
  }
}

CopyPlanner::Peers CopyPlanner::peers_of(const Holders& holders) {
  Peers peers;
  for (const NodeNumber number : holders.nodes) {
    if (Member* const member = members_.find(number)) peers.push_back(member);
  }
  return peers;
}

// ---- orders ------------------------------------------------------------------------------------

void CopyPlanner::order(Peer& source, Peer& destination, CopyReason reason, const BlockKey& key,
                        uint64_t bytes) {
  auto open = std::ranges::find_if(destination.copies.orders, [&](const wire::Order& order) {
    if (order.epoch != source.node.epoch || order.reason != reason) return false;
    return order.keys.size() < wire::kOrderKeysMax && flights_.at(order.id).bytes < kOrderBytes;
  });
  if (open == destination.copies.orders.end()) {
    const uint64_t id = next_number_++;
    flights_[id] = {source.node.number, destination.node.number, reason};
    open = destination.copies.orders.insert(open, {id,
                                                   reason,
                                                   source.node.address,
                                                   source.state.route,
                                                   source.node.epoch,
                                                   {},
                                                   source.node.paths});
  }
  open->keys.push_back(key);
  Flight& flight = flights_.at(open->id);
  flight.keys += 1;
  flight.bytes += bytes;
  destination.copies.keys_in += 1;
  destination.copies.bytes_in += bytes;
  if (!flight.surveyed()) return;
  source.copies.survey.ordered += 1;
  source.copies.survey.keys_out += 1;
  source.copies.survey.bytes_out += bytes;
}

void CopyPlanner::finish(uint64_t order, uint32_t copied, bool failed) {
  const Flight flight = flights_.extract(order).mapped();
  if (Member* const destination = members_.find(flight.destination)) {
    destination->copies.keys_in -= flight.keys;
    destination->copies.bytes_in -= flight.bytes;
  }
  if (members_.find(flight.source) == nullptr || !flight.surveyed()) return;
  Peer& source = *members_.find(flight.source);
  source.copies.survey.keys_out -= flight.keys;
  source.copies.survey.bytes_out -= flight.bytes;
  source.copies.survey.copied += copied;
  source.copies.survey.failed |= failed;
  source.copies.survey.arrived |= copied > 0;
  source.copies.survey.disturbed |= failed;
  source.copies.progress.moved += copied;
  source.copies.progress.left -= std::min<uint64_t>(source.copies.progress.left, copied);
}

void CopyPlanner::fail_orders_to(Peer& peer) {
  std::vector<uint64_t> orders;
  for (const auto& [id, flight] : flights_) {
    if (flight.destination == peer.node.number) orders.push_back(id);
  }
  for (const uint64_t id : orders) finish(id, 0, true);
  peer.copies.orders.clear();
}

// ---- reports -----------------------------------------------------------------------------------

wire::CopyPlan CopyPlanner::exchange(Member& peer, const wire::CopyDelta& delta, bool settled,
                                     Nanos now) {
  if (!peer.state.load.known) return {};
  const bool was_destination = peer.is_destination();
  if (!std::exchange(peer.copies.known, true)) peer.copies.joined_draining = delta.drain != 0;
  peer.copies.hot_room_bytes = delta.hot_room_bytes;
  if (std::exchange(peer.copies.drain, delta.drain) != delta.drain) {
    peer.copies.progress = {delta.drain == 0 ? wire::DrainStage::kNone
                                             : wire::DrainStage::kRunning};
    peer.copies.survey.restart();
    if (delta.drain != 0) fail_orders_to(peer);
    peer.copies.restarted = false;
  }
  if (peer.is_destination() && !was_destination && !std::exchange(peer.copies.restarted, false))
    survey_all();
  settled = settled && away_.empty();
  for (const wire::OrderDone& done : delta.done) {
    const auto flight = flights_.find(done.order);
    if (flight == flights_.end() || flight->second.destination != peer.node.number) continue;
    std::erase_if(peer.copies.orders,
                  [&](const wire::Order& order) { return order.id == done.order; });
    finish(done.order, done.copied, done.failed);
  }
  Surveying& survey = peer.copies.survey;
  if (survey.phase >= Phase::kCounting && delta.survey == survey.number) {
    take_offers(peer, delta);
    if (delta.survey_ends && survey.phase == Phase::kCounting) {
      end_count(peer, now);
    } else if (delta.survey_ends) {
      survey.phase = Phase::kWaiting;
    }
  }
  if (settled && peer.is_source()) take_hot(peer, delta.hot);
  advance(peer, settled, now);

  wire::CopyPlan plan;
  plan.survey = survey.phase >= Phase::kCounting ? survey.number : 0;
  plan.counts = survey.phase == Phase::kCounting;
  plan.wants_offers = plan.survey != 0 && (settled || peer.copies.drain != 0) &&
                      survey.keys_out < kWindowKeys && survey.bytes_out < kWindowBytes;
  plan.busy = !flights_.empty() || survey.phase != Phase::kIdle;
  plan.orders = std::exchange(peer.copies.orders, {});
  plan.drain = peer.copies.progress;
  return plan;
}

wire::CopyPlan CopyPlanner::observe(Member& peer, const wire::CopyDelta& delta) {
  if (!peer.state.load.known) return {};
  peer.copies.known = true;
  peer.copies.drain = delta.drain;
  peer.copies.progress = {};
  peer.copies.survey.short_blocks.clear();
  wire::CopyPlan plan;
  plan.orders = peer.copies.orders;
  std::erase_if(plan.orders,
                [](const auto& order) { return order.reason != CopyReason::kRequest; });
  if (peer.copies.keys_in > 0)
    fail_orders_to(peer);  // Only the leader hears what has become of orders.
  return plan;
}

void CopyPlanner::begin_term() {
  for (const auto& row : members_.table()) fail_orders_to(*row.second);
  for (const auto& row : members_.table()) {
    Member& peer = *row.second;
    peer.copies.survey = {};
    peer.copies.progress = {peer.copies.drain == 0 ? wire::DrainStage::kNone
                                                   : wire::DrainStage::kRunning};
  }
  survey_all();
}

// ---- surveys -----------------------------------------------------------------------------------

// A count begins only when the orders before it are done, so that no block is ordered twice. A
// round that has begun is finished, or frequent changes of membership would let none get anywhere.
void CopyPlanner::advance(Peer& peer, bool settled, Nanos now) {
  Surveying& survey = peer.copies.survey;
  if (survey.due <= now && survey.phase <= Phase::kWaiting && (settled || peer.copies.drain != 0)) {
    survey.due = kNever;
    survey.rounds = 0;
    survey.phase = Phase::kWaiting;
    if (peer.copies.drain != 0) peer.copies.progress.stage = wire::DrainStage::kRunning;
  }
  if (survey.phase != Phase::kWaiting || survey.keys_out > 0) return;
  const auto takes = [](const auto& other) { return other.second->is_destination(); };
  if (peer.copies.drain != 0 && std::ranges::none_of(members_.table(), takes)) {
    if (peer.copies.joined_draining && !settled)
      return;  // The others have yet to find this master.
    survey.phase = Phase::kIdle;
    peer.copies.progress.stage = wire::DrainStage::kNoDestination;
    return;
  }
  survey.phase = Phase::kCounting;
  survey.number = next_number_++;
  survey.counted = survey.counted_only_here = 0;
  survey.short_blocks.clear();
}

void CopyPlanner::end_count(Peer& peer, Nanos now) {
  Surveying& survey = peer.copies.survey;
  // A copy may make its destination the one that answers for a block that is still short.
  if (survey.arrived && survey.disturbed) {
    for (const auto& row : members_.table()) {
      Member& other = *row.second;
      if (&other != &peer)
        other.copies.survey.due = std::min(other.copies.survey.due, now + timing.survey_min);
    }
  }
  survey.arrived = survey.disturbed = false;
  peer.copies.progress.left = survey.counted;
  peer.copies.progress.only_here = survey.counted_only_here;
  // Puts that were under way may have brought a draining node new blocks, so its count may not fall.
  const bool helped = peer.copies.drain != 0 ? survey.copied > 0 || survey.failed
                                             : survey.counted < survey.short_before;
  if (survey.counted > 0 && (survey.rounds == 0 || (helped && survey.rounds < kRoundsMax))) {
    ++survey.rounds;
    survey.short_before = survey.counted;
    survey.ordered = survey.copied = 0;
    survey.failed = false;
    survey.phase = Phase::kCopying;
    survey.number = next_number_++;
    return;
  }
  survey.phase = Phase::kIdle;
  const bool failed = survey.counted > 0 && survey.failed;
  if (peer.copies.drain != 0)
    peer.copies.progress.stage = failed ? wire::DrainStage::kFailed : wire::DrainStage::kDone;
  if (!failed) return;
  survey.backoff = std::clamp(2 * survey.backoff, timing.survey_min, timing.survey_max);
  survey.due = std::min(survey.due, now + survey.backoff);
}

// A block is no longer short once it has gone from this node, or a put has brought its replicas.
void CopyPlanner::recheck_short_blocks(Peer& peer, size_t keys_max) {
  std::deque<ShortBlock>& blocks = peer.copies.survey.short_blocks;
  if (blocks.empty() || peer.copies.survey.phase != Phase::kIdle) return;
  std::vector<BlockKey> keys(std::min(keys_max, blocks.size()));
  for (size_t i = 0; i < keys.size(); ++i) keys[i] = blocks[i].key;
  for (const Holders& found : index_.locate(keys, false)) {
    const ShortBlock block = blocks.front();
    blocks.pop_front();
    const Peers holders = peers_of(found);
    if (std::ranges::count(holders, &peer) > 0 &&
        std::ranges::count_if(holders, &Peer::counts_as_replica) < block.replicas)
      blocks.push_back(block);
  }
  peer.copies.progress.left = blocks.size();
}

void CopyPlanner::take_offers(Peer& peer, const wire::CopyDelta& delta) {
  std::vector<BlockKey> keys;
  keys.reserve(delta.offers.size());
  for (const wire::Offer& offer : delta.offers) keys.push_back(offer.key);
  const std::vector<Holders> found = index_.locate(keys, false);
  Surveying& survey = peer.copies.survey;
  Chooser chooser(members_.table(), survey.number);
  for (size_t i = 0; i < keys.size(); ++i) {
    const wire::Offer& offer = delta.offers[i];
    Peers holders = peers_of(found[i]);
    auto replicas = std::ranges::count_if(holders, &Peer::counts_as_replica);
    if (replicas >= offer.replicas) continue;
    // Every holder offers the block, and one answers for it: a draining one, else one by lot.
    const auto rank = [&](const Peer* holder) {
      return std::tuple(!holder->is_source(), holder->copies.drain == 0,
                        hash_key(offer.key, holder->node.epoch));
    };
    if (holders.empty() || std::ranges::min(holders, {}, rank) != &peer) continue;
    if (survey.phase == Phase::kCounting) {
      ++survey.counted;
      if (peer.copies.drain == 0) survey.short_blocks.push_back({offer.key, offer.replicas});
      survey.counted_only_here += replicas == 0 ? 1 : 0;
      continue;
    }
    const auto reaches = [&](const Peer& other) {
      return peer.state.route != wire::Route::kOwnHost || other.host == peer.host;
    };
    for (; replicas < offer.replicas; ++replicas) {
      Peer* const to = chooser.choose(offer.key, offer.bytes, offer.age, holders, reaches);
      if (to == nullptr) break;
      order(peer, *to, peer.copies.drain != 0 ? CopyReason::kDrain : CopyReason::kRepair, offer.key,
            offer.bytes);
      holders.push_back(to);
    }
  }
}

// ---- hot blocks, and requests ------------------------------------------------------------------

void CopyPlanner::take_hot(Peer& peer, const std::vector<wire::HotBlock>& hot) {
  if (hot.empty()) return;
  std::vector<BlockKey> keys;
  keys.reserve(hot.size());
  for (const wire::HotBlock& block : hot) keys.push_back(block.key);
  const std::vector<Holders> found = index_.locate(keys, false);
  std::unordered_map<uint64_t, Peer*> by_host;  // the node with the most room for hot copies
  for (const auto& row : members_.table()) {
    Member& other = *row.second;
    if (!other.is_destination()) continue;
    Peer*& best = by_host[other.host];
    if (best == nullptr || other.copies.hot_room_bytes > best->copies.hot_room_bytes) best = &other;
  }
  Chooser chooser(members_.table(), 0, true);
  for (size_t i = 0; i < keys.size(); ++i) {
    const wire::HotBlock& block = hot[i];
    const Peers holders = peers_of(found[i]);
    const auto fits = [&](const Peer& other) {
      return other.copies.hot_room_bytes >= block.bytes && other.copies.keys_in < kWindowKeys;
    };
    const auto at_reader = [&](const Peer* holder) {
      return holder->host == block.reader && holder->is_destination();
    };
    Peer* to = nullptr;
    if (block.reader == 0 && holders.size() < kSpreadReplicasMax) {
      to = chooser.choose(block.key, block.bytes, 0, holders, fits);
    } else if (by_host.contains(block.reader) && std::ranges::none_of(holders, at_reader)) {
      to = by_host[block.reader];
    }
    if (to == nullptr || !fits(*to) || std::ranges::count(holders, &peer) == 0) continue;
    to->copies.hot_room_bytes -= block.bytes;
    order(peer, *to, CopyReason::kHot, block.key, block.bytes);
  }
}

void CopyPlanner::replicate(std::span<const BlockKey> some, const std::string& node,
                            uint8_t replicas, wire::Replicating* answer) {
  const std::vector<Holders> found = index_.locate(some, false);
  Peer* named = nullptr;
  for (const auto& row : members_.table()) {
    Member& peer = *row.second;
    if (peer.node.address == node) named = &peer;
  }
  if (!node.empty() && (named == nullptr || !named->is_destination())) {
    answer->refusal = named == nullptr ? "is no node of this cluster"
                                       : "takes no copies: it is silent, drains, or speaks wire 1";
    return;
  }
  Chooser chooser(members_.table(), 0);
  const auto has_time = [](const Peer& peer) { return peer.copies.keys_in < kQueuedKeysMax; };
  for (size_t i = 0; i < some.size(); ++i) {
    Peers holders = peers_of(found[i]);
    const auto first = std::ranges::find_if(holders, &Peer::is_source);  // DRAM comes first.
    if (first == holders.end() || std::ranges::count(holders, named) > 0) continue;
    Peer& source = **first;
    const auto held = std::ranges::count_if(holders, &Peer::counts_as_replica);
    for (auto more = named != nullptr ? 1 : replicas - held; more > 0; --more) {
      Peer* const to = named != nullptr ? named : chooser.choose(some[i], 0, 0, holders, has_time);
      if (to == nullptr || !has_time(*to)) break;
      order(source, *to, CopyReason::kRequest, some[i], 0);
      holders.push_back(to);
      ++answer->ordered;
    }
  }
}

}  // namespace kvstore
