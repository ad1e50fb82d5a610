#include "member/restoration.h"

#include "values/notices.h"
#include "values/timing.h"

namespace kvstore {
namespace {

bool has_restored_blocks(Node& node) {
  bool any = node.warm_restart().pending();
  node.blocks().stripes.for_each(
      [&](const LockedStripe& stripe) { any = any || node.blocks().tier_index.size(stripe) > 0; });
  return any;
}

wire::NamedPuts puts_in(const wire::Missed& missed) {
  wire::NamedPuts named{missed.digest, {}};
  for (size_t i = 0; i < std::min(missed.keys.size(), missed.content_ids.size()); ++i)
    named.puts.push_back({missed.keys[i], missed.content_ids[i]});
  return named;
}

}  // namespace

Restoration::Restoration(Node& node, LogEvent log, Nanos now)
    : node_(node),
      log_(std::move(log)),
      pool_expires_(later(now, node.keeps_pool_for())),
      is_reported_(!has_restored_blocks(node)) {}

bool Restoration::on_missed(std::span<const wire::Missed> missed, Nanos heard_at, Nanos now) {
  if (missed.empty()) return false;
  // Two masters may send the same remove request at once. Hold the lock throughout, so that the
  // second thread waits until the first has applied the request.
  const std::lock_guard lock(mutex_);
  for (const wire::Missed& each : missed) {
    if (!durable_.try_emplace(each.name, false).second) continue;
    const bool before_pins = node_.is_restoring();
    if (before_pins && each.unpins) node_.blocks().replicas.doubts_pins.store(true);
    if (each.has_puts()) {
      on_puts(puts_in(each), heard_at, false);
    } else {
      apply(each, now);
    }
    // If the node is still restoring its old pins, it could bring back a pin that we have just
    // removed. In that case, save the unpin request and repeat it later.
    undurable_.push_back(
        before_pins && each.unpins ? each : wire::Missed{each.name, {}, false, false, {}});
  }
  return true;
}

wire::NamedPuts Restoration::on_puts(const wire::NamedPuts& named, Nanos base, bool is_dated) {
  wire::NamedPuts answers{named.digest, {}};
  const Namespace* const space = node_.blocks().namespaces.find(named.digest);
  if (space == nullptr) return answers;
  const RoomChange change(node_);
  using enum wire::NamedPut::Kind;
  BlockTable& table = node_.blocks().table;
  bool has_dropped = false;
  for (wire::NamedPut put : named.puts) {
    put.at = wire::shifted(put.at, base);
    if (put.kind == kPin) table.take_pin(put, *space);
    if (put.kind == kReplaced) {
      const BlockTable::LateCopy copy = table.drop_late_copy(put, *space);
      has_dropped |= copy == BlockTable::LateCopy::kDropped;
      if (copy == BlockTable::LateCopy::kWasPut)
        answers.puts.push_back({put.key, put.content_id, 0, kStays});
    }
    BlockTable::Replaced replaced = BlockTable::Replaced::kNothing;
    if (put.is_put()) {
      node_.warm_restart().note_put(put, *space);
      replaced = table.drop_older_value(put, *space, is_dated);
    } else if (put.kind == kDated) {
      std::optional<wire::NamedPut> later;
      replaced = table.drop_earlier_copy(put, *space, &later);
      if (later) answers.puts.push_back(*later);
    }
    has_dropped |= replaced != BlockTable::Replaced::kNothing;
    // A node that has been absent may have missed the pin's end.
    if (replaced == BlockTable::Replaced::kKeptValue && is_dated &&
        !node_.blocks().replicas.doubts_pins.load())
      table.named_puts().queue({space, {put.key, put.content_id, put.at, kPin}});
  }
  if (has_dropped) node_.room_freed();
  return answers;
}

void Restoration::apply(const wire::Missed& missed, Nanos now) {
  Blocks& blocks = node_.blocks();
  const bool is_wipe = missed.digest.size() != kKeyBytes;
  if (is_wipe || missed.all || blocks.namespaces.find(missed.digest) == nullptr)
    blocks.table.cancel_copies();
  if (is_wipe) return drop_stale_blocks(missed.digest != wire::Missed::kDisks);
  const Namespace* const space = blocks.namespaces.find(missed.digest);
  if (space == nullptr) return;
  const RoomChange change(node_);
  // Update the clock, so that the removals below are recorded with the current time.
  blocks.clock.next(now);
  for (const BlockKey& key : missed.keys) {
    if (!missed.unpins) node_.warm_restart().note_removal(key, *space);
    missed.unpins ? blocks.table.unkeep(key, *space) : blocks.table.remove(key, *space);
  }
  if (missed.all && missed.unpins) {
    for (const Listed& block : blocks.list(*space)) {
      if (block.kept) blocks.table.unkeep(block.key, *space);
    }
  } else if (missed.all) {
    node_.drop_stale_namespace(*space);
  }
  if (missed.all) {
    log_("warning", missed.unpins ? "pins ended" : "namespace dropped",
         {{"model", label_of(*space).model},
          {"tenant", label_of(*space).tenant},
          {"why", "this node has missed more of its removals than a master keeps"}});
  }
  node_.room_freed();
}

void Restoration::drop_stale_blocks(bool with_memory) {
  const RoomChange change(node_);
  Blocks& blocks = node_.blocks();
  size_t dropped = blocks.tier_index.erase_all();
  if (with_memory) {
    dropped += node_.drop_kept_blocks();
    for (const Namespace* const space : blocks.namespaces.all()) {
      if (space->blocks.load() > 0 || space->ssd_bytes.load() > 0)
        dropped += blocks.table.discard_all(*space);
    }
  }
  node_.room_freed();
  if (dropped == 0) return;
  blocks.change_log.note_loss();
  log_("warning", with_memory ? "node begins empty" : "ssd begins empty",
       {{"blocks", std::to_string(dropped)},
        {"why", "it may have missed removals that no master has kept"}});
}

bool Restoration::on_registered(const wire::Reported& reply, Nanos now) {
  StaleMark& mark = node_.stale_mark();
  if (reply.stale_mark != 0) mark.on_stored(reply.stale_mark);
  if (reply.membership_id == 0) return false;
  mark.is_possible.store(true);
  const std::lock_guard lock(mutex_);
  registered_at_ = now;
  if (std::exchange(membership_id_, reply.membership_id) != reply.membership_id &&
      node_.tier() != nullptr)
    node_.tier()->remember_membership(membership_id_);
  const uint64_t name = mark.name();
  return std::exchange(mark_seen_, name) != name;
}

void Restoration::expect(size_t master) {
  const std::lock_guard lock(mutex_);
  memberships_.try_emplace(master);
}

bool Restoration::on_membership(size_t master, uint64_t id) {
  const std::lock_guard lock(mutex_);
  return std::exchange(memberships_[master], id) != id && !serves_.load();
}

// Returns the time from which the old blocks may be served, or kNever while the masters disagree.
Nanos Restoration::masters_agree_at(Nanos now) {
  if (is_reported_.load()) return now;  // The node has no old blocks.
  const std::lock_guard lock(mutex_);
  if (awaits_masters_until_ == 0) awaits_masters_until_ = now + timing.member.join_again;
  std::set<std::optional<uint64_t>> ids;
  for (const auto& [master, id] : memberships_) ids.insert(id);
  ids.erase(0);
  const bool awaits = ids.erase(std::nullopt) > 0;
  if (ids.size() <= 1) return awaits ? awaits_masters_until_ : now;
  if (!std::exchange(warned_of_masters_, true)) {
    log_("warning", "old blocks wait",
         {{"why", "this node's masters share no state, so one may not know another's removals"},
          {"remedy", "give all masters the same --etcd, or run only one"}});
  }
  return kNever;
}

void Restoration::describe(wire::Join* join, Nanos now) const {
  const std::lock_guard lock(mutex_);
  if (membership_id_ == 0) return;
  for (DiskHistory& disk : join->disks) disk.membership_id = 0;
  // Sending the id means "I was a member before". A master with no record of this node then wipes
  // the node's blocks. After a short disconnection that master may just be lagging, so send the id
  // only after a long one.
  if (now - registered_at_ > timing.master.absence) join->membership_id = membership_id_;
}

uint64_t Restoration::stale_mark() {
  const uint64_t name = node_.stale_mark().name();
  if (name == 0) return 0;
  const std::lock_guard lock(mutex_);
  // The masters will send an order with this id to wipe the node's disks. That order is meant for
  // the next restart, so make the current process ignore it.
  durable_.try_emplace(name, false);
  return name;
}

bool Restoration::on_reply(bool caught_up, const Address& master, Nanos now) {
  if (caught_up)
    return !caught_up_.load() && outdated_disks().empty() && !caught_up_.exchange(true);
  if (caught_up_.load() || !node_.is_restoring()) return false;
  const std::lock_guard lock(mutex_);
  // The node is still waiting to hear which blocks were removed while it was down. A short wait is
  // normal at startup, so delay the first warning.
  if (warned_at_ == 0) warned_at_ = now - timing.member.warn_again + timing.etcd.holds;
  if (now - warned_at_ < timing.member.warn_again) return false;
  warned_at_ = now;
  log_("warning", node_.tier() != nullptr ? "ssd waits" : "kept pool waits",
       {{"master", master.text()},
        {"why", "without etcd it cannot say what was cleared or removed"}});
  return false;
}

Nanos Restoration::advance(Nanos now) {
  const Nanos serves_at = serves_.load() ? now : caught_up_.load() ? masters_agree_at(now) : kNever;
  const bool serves = serves_at <= now;
  serves_.store(serves);
  if (!serves && node_.warm_restart().pending() && now >= pool_expires_) {
    add_notice("warning",
               "no master has said within --keep-pool-s what was cleared or removed, so "
               "the kept pool's " +
                   std::to_string(node_.drop_kept_blocks()) + " blocks are dropped");
    node_.room_freed();
  }
  if (serves) {
    if (node_.tier() != nullptr) node_.tier()->release();
    node_.serve_kept_blocks();
  }
  if (node_.is_restoring()) {
    if (serves) return now + timing.member.report_pause;
    return std::min(serves_at, node_.warm_restart().pending() ? pool_expires_ : kNever);
  }
  if (round_.load() == 0) round_.store(node_.report_rounds().next());

  const bool has_mark = node_.stale_mark().name() != 0;
  const bool mark_ends = has_mark && node_.tier()->wait_durable(now + timing.member.join_again);
  std::unique_lock lock(mutex_);
  if (mark_ends) undurable_.push_back({node_.stale_mark().end(), {}, false, false, {}});
  const std::vector<wire::Missed> applied = undurable_;
  // Replay each unpin request only once, because a later replay could remove a newer pin.
  for (wire::Missed& missed : undurable_) missed.unpins = false;
  lock.unlock();
  const Nanos next = has_mark ? now + timing.member.join_again : kNever;
  if (applied.empty()) return next;
  for (const wire::Missed& missed : applied) {
    if (missed.unpins) apply(missed, now);
  }
  lock.lock();
  // The loss makes the leader scan again, and hand on the pins that have stayed.
  if (std::ranges::none_of(undurable_, &wire::Missed::unpins) &&
      node_.blocks().replicas.doubts_pins.exchange(false))
    node_.blocks().change_log.note_loss();
  lock.unlock();
  if (node_.tier() != nullptr && !node_.tier()->wait_durable(now + kJournalTimeout))
    return now + timing.member.join_again;
  lock.lock();
  for (const wire::Missed& missed : applied) durable_[missed.name] = true;
  undurable_.erase(undurable_.begin(), undurable_.begin() + std::ssize(applied));
  node_.report_rounds().wake();
  return next;
}

void Restoration::on_outdated(std::span<const uint64_t> disks) {
  const std::vector<uint64_t> ids =
      node_.tier() == nullptr ? std::vector<uint64_t>() : node_.tier()->ids();
  const std::lock_guard lock(mutex_);
  outdated_.clear();
  for (size_t i = 0; i < ids.size(); ++i) {
    if (std::ranges::count(disks, ids[i]) > 0) outdated_.push_back(i);
  }
}

std::vector<size_t> Restoration::outdated_disks() const {
  const std::lock_guard lock(mutex_);
  return outdated_;
}

bool Restoration::is_durable(uint64_t missed) const {
  const std::lock_guard lock(mutex_);
  return durable_.at(missed);
}

bool Restoration::is_reported() {
  if (round_.load() != 0 && node_.report_rounds().done(round_.load())) is_reported_.store(true);
  return is_reported_.load();
}

}  // namespace kvstore
