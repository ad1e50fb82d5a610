#include "member/orders.h"

#include <algorithm>

#include "connection/route.h"
#include "values/timing.h"

namespace kvstore {

// ---- who leads ---------------------------------------------------------------------------------

bool Orders::on_connect(size_t master, uint64_t epoch) {
  const std::lock_guard lock(mutex_);
  if (std::ranges::count(epochs_, epoch) > 0) return false;
  epochs_[master] = epoch;
  return true;
}

void Orders::on_disconnect(size_t master) {
  const std::lock_guard lock(mutex_);
  epochs_[master] = terms_[master] = 0;
  leads_until_[master] = 0;
  unfollow(master);
}

void Orders::unfollow(size_t master) {
  if (leader_ == master) follow(std::nullopt, 0);
  if (leader_) return;
  ReplicationState::Drain drain = node_.replication().drain();
  drain.progress.stage = wire::DrainStage::kNoMaster;
  node_.replication().note_drain(drain.number, drain.progress);
  node_.replication().end_dry_run(wire::DrainStage::kNoMaster);
}

void Orders::follow(std::optional<size_t> leader, uint64_t term) {
  leader_ = leader;
  term_ = term;
  ++num_leader_changes_;
  pulls_.forget();
  instructions_ = {};
  scan_ = {};
}

bool Orders::on_reply(size_t master, const Address& address, wire::Reported reported,
                      uint16_t version, uint32_t drain, Nanos now) {
  node_.blocks().replicas.refresh(std::exchange(reported.copies.used, {}), now);
  std::vector<wire::Order> orders = std::exchange(reported.copies.orders, {});
  for (wire::Order& order : orders) {
    if (const auto source = dial_address(order.source, order.route, address))
      order.source = source->text();
  }
  const std::lock_guard lock(mutex_);
  // Never treat a master of wire version 1 as the leader, because it cannot schedule block copies.
  reported.leads = reported.leads && version >= 2;
  terms_[master] = reported.term;
  leads_until_[master] = reported.leads ? now + timing.member.report : 0;
  if (leader_ && term_ < reported.term) follow(std::nullopt, 0);
  const bool leads = reported.leads && reported.term == std::ranges::max(terms_);
  // Follow the first master that claims to be the leader. Without etcd, all masters make that
  // claim.
  if (leads && !leader_) follow(master, reported.term);
  if (leads && leader_ == master) {
    ReplicationState& state = node_.replication();
    replied_at_ = now;
    instructions_ = std::move(reported.copies);
    under_replicated_blocks_ = instructions_.drain.left;
    blocks_to_repair_ = version >= 6 ? reported.blocks_to_repair : under_replicated_blocks_;
    if (!instructions_.elsewhere.empty() && drain == state.drain().number)
      state.note_moved(scan_.number(), scan_.pick_from_last_batch(instructions_.elsewhere));
    state.note_drain(drain, instructions_.drain);
    if (version < 4) state.end_dry_run(wire::DrainStage::kNoMaster);
    if (instructions_.dry_run.number != 0)
      state.end_dry_run(wire::DrainStage::kDone, instructions_.dry_run);
    if (instructions_.scan == 0) scan_ = {};
  } else {
    unfollow(master);
    if (reported.leads && std::exchange(refused_term_, reported.term + 1) != reported.term + 1) {
      log_("warning", "orders refused",
           {{"master", address.text()},
            {"term", std::to_string(reported.term)},
            {"why",
             leads ? "another master leads too; give all of them --etcd" : "its term is over"}});
    }
    // This master is not the leader, so it may only forward copy requests from clients. Ignore any
    // other copies that it asks for.
    std::erase_if(orders,
                  [](const auto& order) { return order.reason != wire::CopyReason::kRequest; });
    for (wire::Order& order : orders) order.id = 0;
  }
  const bool has_work = !orders.empty() || instructions_.scan != scan_.number();
  pulls_.add(std::move(orders));
  return has_work;
}

// ---- what is reported --------------------------------------------------------------------------

wire::CopyDelta Orders::delta(size_t master, Nanos now) {
  const ReplicationState::Drain drain = node_.replication().drain();
  wire::CopyDelta delta;
  delta.drain = drain.number;
  delta.drains_all = drain.scope == Replicas::Scope::kAll;
  delta.hot_room_bytes = pulls_.hot_room_bytes();
  const std::lock_guard lock(mutex_);
  // Tell the leader which blocks were used, so that it can inform the nodes with other replicas. If
  // there is no leader, tell any master.
  if (node_.blocks().uses.is_on() && leader_.value_or(master) == master) {
    node_.blocks().uses.take(std::min(node_.load(now).eviction_age, instructions_.eviction_age_min),
                             now, &delta);
  }
  if (leader_ != master) return delta;
  delta.dry_run = node_.replication().dry_run().number;
  delta.losses = node_.blocks().change_log.losses();
  delta.hot = node_.replication().take_hot();
  delta.done = pulls_.take_done();
  scan_.add_next_batch(instructions_, now, &delta);
  return delta;
}

void Orders::list_blocks(Nanos now) {
  std::unique_lock lock(mutex_);
  const uint64_t number = instructions_.scan, leader = num_leader_changes_;
  if (number == scan_.number()) return;
  const auto scope =
      instructions_.scans_all ? Replicas::Scope::kAll : node_.replication().drain().scope;
  lock.unlock();
  ReplicaScan scan(number, node_.blocks().replicas.candidates(scope, now), now);
  lock.lock();
  if (leader == num_leader_changes_ && number == instructions_.scan) std::swap(scan_, scan);
  node_.report_rounds().wake();
}

bool Orders::follows(size_t master) const {
  const std::lock_guard lock(mutex_);
  return leader_ == master;
}

bool Orders::follows_other(size_t master) const {
  const std::lock_guard lock(mutex_);
  return leader_.value_or(master) != master;
}

bool Orders::busy(size_t master) const {
  const std::lock_guard lock(mutex_);
  return leader_ == master && instructions_.busy;
}

bool Orders::has_scan_batch_due(size_t master) const {
  const std::lock_guard lock(mutex_);
  return leader_ == master && instructions_.wants_candidates &&
         instructions_.scan == scan_.number();
}

uint64_t Orders::under_replicated_blocks() const {
  const std::lock_guard lock(mutex_);
  return under_replicated_blocks_;
}

uint64_t Orders::blocks_to_repair() const {
  const std::lock_guard lock(mutex_);
  return blocks_to_repair_;
}

uint8_t Orders::num_leaders(Nanos now) const {
  const std::lock_guard lock(mutex_);
  return static_cast<uint8_t>(
      std::ranges::count_if(leads_until_, [now](Nanos until) { return now < until; }));
}

std::pair<wire::DrainProgress, bool> Orders::drain_progress(Nanos now) const {
  wire::DrainProgress progress = node_.replication().drain().progress;
  const std::lock_guard lock(mutex_);
  const Nanos silence = now - replied_at_;
  if (progress.stage == wire::DrainStage::kRunning && silence > timing.copies.drain_silence)
    progress.stage = wire::DrainStage::kNoMaster;
  const bool expects_leader = progress.stage == wire::DrainStage::kNoMaster &&
                              silence < timing.copies.drain_election &&
                              (std::ranges::max(terms_) > 0 || progress.left > 0);
  return {progress, progress.stage == wire::DrainStage::kRunning || expects_leader};
}

}  // namespace kvstore
