#include "member/orders.h"

#include <algorithm>
#include <system_error>
#include <thread>

#include "client/route.h"
#include "values/timing.h"

namespace kvstore {
namespace {

constexpr std::chrono::milliseconds kDrainPoll{10};

}  // namespace

Orders::Orders(std::shared_ptr<Node> node, Puller::Options options, LogEvent log)
    : node_(std::move(node)),
      log_(std::move(log)),
      puller_(node_, std::move(options), [this](const std::string& source, const std::string& why) {
        if (warned_at_ != 0 && monotonic_now() - warned_at_ < timing.warn_again) return;
        warned_at_ = monotonic_now();
        log_("warning", "copy failed", {{"source", source}, {"why", why}});
      }) {}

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
  unfollow(master);
}

void Orders::on_wire1_reply(size_t master) {
  const std::lock_guard lock(mutex_);
  unfollow(master);
}

void Orders::unfollow(size_t master) {
  if (leader_ == master) follow(std::nullopt, 0);
  if (leader_) return;
  ReplicationState::Drain drain = node_->replication().drain();
  drain.progress.stage = wire::DrainStage::kNoMaster;
  node_->replication().note_drain(drain.number, drain.progress);
}

// Each leader numbers its orders and surveys from the start.
void Orders::follow(std::optional<size_t> leader, uint64_t term) {
  leader_ = leader;
  term_ = term;
  puller_.forget();
  plan_ = {};
  survey_ = {};
  next_survey_stale_ = true;  // Destroying the future would block.
}

void Orders::on_reply(size_t master, const Address& address, wire::Reported reported,
                      uint32_t drain) {
  std::vector<wire::Order> orders = std::exchange(reported.copies.orders, {});
  for (wire::Order& order : orders) {
    if (const auto source = dial_address(order.source, order.route, address))
      order.source = source->text();
  }
  const std::lock_guard lock(mutex_);
  terms_[master] = reported.term;
  if (leader_ && term_ < reported.term) follow(std::nullopt, 0);
  const bool leads = reported.leads && reported.term == std::ranges::max(terms_);
  // Masters without etcd all lead in term 0; the first of them stays.
  if (leads && !leader_) follow(master, reported.term);
  if (leads && leader_ == master) {
    answered_.store(monotonic_now());
    node_->replication().note_drain(drain, reported.copies.drain);
    const bool another = reported.copies.survey != 0 && reported.copies.survey != plan_.survey;
    if (another && !reported.copies.counts) node_->replication().note_copy_round();
    plan_ = std::move(reported.copies);
    short_blocks_ = plan_.drain.left;
  } else {
    unfollow(master);
    if (reported.leads && std::exchange(refused_term_, reported.term + 1) != reported.term + 1) {
      log_("warning", "orders refused",
           {{"master", address.text()},
            {"term", std::to_string(reported.term)},
            {"why",
             leads ? "another master leads too; give all of them --etcd" : "its term is over"}});
    }
    // What a client has asked for is no master's decision, so any master passes it on.
    std::erase_if(orders,
                  [](const auto& order) { return order.reason != wire::CopyReason::kRequest; });
    for (wire::Order& order : orders) order.id = 0;
  }
  puller_.add(std::move(orders));
}

// ---- what is reported to the leader ------------------------------------------------------------

// Listing a million blocks takes too long for a reporter's thread, which puts are waiting for.
wire::CopyNews Orders::delta(size_t master) {
  const ReplicationState::Drain drain = node_->replication().drain();
  wire::CopyNews delta;
  delta.drain = drain.number;
  delta.hot_room_bytes = puller_.hot_room_bytes();
  const std::lock_guard lock(mutex_);
  if (leader_ != master) return delta;
  if (next_survey_.valid() &&
      next_survey_.wait_for(std::chrono::seconds(0)) == std::future_status::ready) {
    survey_ = next_survey_.get();
    if (next_survey_stale_) survey_ = {};
  }
  if (plan_.survey == 0) survey_ = {};
  if (plan_.survey != survey_.number() && !next_survey_.valid()) {
    next_survey_stale_ = false;
    try {
      next_survey_ = std::async(std::launch::async, [node = node_, number = plan_.survey, drain] {
        const Nanos now = monotonic_now();
        return Survey(number, node->blocks().replicas.offers(drain.scope, now), now);
      });
    } catch (const std::system_error&) {
      plan_.wants_offers = false;  // The system has no thread left; the next round tries again.
    }
  }
  delta.hot = node_->replication().take_hot();
  delta.done = puller_.take_done();
  survey_.offer(plan_, monotonic_now(), &delta);
  return delta;
}

bool Orders::follows(size_t master) const {
  const std::lock_guard lock(mutex_);
  return leader_ == master;
}

bool Orders::busy(size_t master) const {
  const std::lock_guard lock(mutex_);
  return leader_ == master && plan_.busy;
}

bool Orders::offering(size_t master) const {
  const std::lock_guard lock(mutex_);
  return leader_ == master && plan_.wants_offers && plan_.survey == survey_.number();
}

uint64_t Orders::short_blocks() const {
  const std::lock_guard lock(mutex_);
  return short_blocks_;
}

wire::DrainProgress Orders::drain(Nanos deadline) {
  node_->replication().begin_drain(Replicas::Scope::kMemory);
  node_->report_rounds().wake();
  while (true) {
    wire::DrainProgress progress = node_->replication().drain().progress;
    const Nanos now = monotonic_now();
    const Nanos silence = now - answered_.load();
    if (progress.stage == wire::DrainStage::kRunning && silence > timing.drain_silence)
      progress.stage = wire::DrainStage::kNoMaster;
    std::unique_lock lock(mutex_);
    const bool electing = progress.stage == wire::DrainStage::kNoMaster &&
                          silence < timing.drain_election && std::ranges::max(terms_) > 0;
    lock.unlock();
    if ((progress.stage != wire::DrainStage::kRunning && !electing) || now >= deadline)
      return progress;
    std::this_thread::sleep_for(kDrainPoll);
  }
}

}  // namespace kvstore
