#include "master/copy_scheduler.h"

#include <algorithm>
#include <unordered_set>
#include <utility>

#include "values/timing.h"

namespace kvstore {
namespace {

using wire::CopyReason;

// These limits cap the keys and bytes that are being copied from one node at a time.
constexpr uint64_t kWindowKeys = 16384, kWindowBytes = uint64_t{64} << 20;
// kQueuedKeysMax limits the number of blocks that wait to be copied from one node. The limit is
// soft: a repair or a drain may queue more.
constexpr uint64_t kQueuedKeysMax = 2 * kBatchBlocksMax;
// After each tick(), at most kRecheckKeys under-replicated blocks are rechecked. Reports and lookups
// wait for the members' lock, so one hold of it covers only kRecheckStepKeys of them.
constexpr size_t kRecheckKeys = 16384, kRecheckStepKeys = 256;
constexpr int kUsualReplicasMax = 3;
// A drain fails after this many failed copies of the same block. Up to two copies of a pinned block
// that fail at each node are not counted.
constexpr uint8_t kDrainFailuresMax = 6;
// A pinned block whose copy has failed this often avoids the nodes that have failed to take a pin.
// One failure is no reason to give up the best node, which may be the only one on another host.
constexpr uint8_t kFailuresBeforeDetour = 2;
// A repair resumes when a node's free space has grown by 1/64 of its pool.
constexpr uint64_t kNewRoomDivisor = 64;

Nanos next_backoff(Nanos backoff) {
  return std::clamp(2 * backoff, timing.master.rescan_min, timing.master.rescan_max);
}

// Returns whether the backoff has elapsed, and if so starts a longer one.
bool pass_backoff(MemberCopies::Backoff& backoff, Nanos now) {
  if (now < backoff.next_at) return false;
  backoff.delay = next_backoff(backoff.delay);
  backoff.next_at = now + backoff.delay;
  return true;
}

void scan_soon(Member& member, bool repairs) {
  member.copies.scan_due = 0;
  member.copies.repair_due |= repairs;
}

// Restarts a node's drain from the beginning, so that blocks already handled are checked again.
void drain_again(Member& member) {
  MemberCopies& copies = member.copies;
  copies.scan.began = copies.drain.covered_until = MemberCopies::Drain().covered_until;
  copies.drain.rounds = 0;
  copies.scan_due = 0;
}

bool can_pull_from(const Member& source, const Member& destination) {
  return source.state.route != wire::Route::kOwnHost || destination.host == source.host;
}

// Returns whether the node has no scan or copy running, queued or about to be tried again.
bool has_finished_copying(const Member& member) {
  return !member.has_copy_work(0) && member.copies.queue.failed.empty();
}

// The count of a node's under-replicated blocks is too low while a scan is due or running.
bool may_have_short_blocks(const Member& member) {
  const MemberCopies& copies = member.copies;
  return copies.num_under_replicated > 0 || copies.scan_due != kNever ||
         copies.scan.pass != MemberCopies::Pass::kNone;
}

bool is_drain_running(const Member* member) {
  return member->is_source() && member->copies.drain.progress.stage == wire::DrainStage::kRunning;
}

}  // namespace

std::vector<CopyScheduler::Replicas> CopyScheduler::locate(std::span<const BlockKey> keys) const {
  std::vector<Replicas> all;
  all.reserve(keys.size());
  for (const Holders& found : index_.locate_with_hidden(keys)) {
    Replicas& replicas = all.emplace_back();
    for (const NodeNumber number : found.nodes) {
      if (std::ranges::count(away_, number, &Away::number) > 0) {
        ++replicas.count;
      } else if (Member* const member = members_.find(number)) {
        replicas.holders.push_back(member);
        replicas.count += member->counts_as_replica() ? 1 : 0;
      }
    }
  }
  return all;
}

// ---- membership --------------------------------------------------------------------------------

void CopyScheduler::on_event(Member& member, Members::Event event) {
  using enum Members::Event;
  MemberCopies& copies = member.copies;
  if (event == kSuspect || event == kRejoined || event == kGone) orders_.fail_all_to(member);
  if (event == kRejoined && std::exchange(copies.scan, {}).pass != Pass::kNone)
    // The node reconnected in the middle of a scan of its blocks, so start the scan again.
    scan_soon(member, true);
  if (event == kBack) on_destination(member);
  if (!copies.restarts && (event == kLost || (event == kGone && !member.lost)))
    on_loss(!copies.drain.is_whole || copies.drain.progress.stage != wire::DrainStage::kDone);
}

// When a node leaves, fails or loses many blocks at once, this function schedules a scan for
// under-replicated blocks. The scan repairs them if `repairs` is true, and otherwise only counts
// them. Counting is enough after a complete drain, which has already made the copies.
void CopyScheduler::on_loss(bool repairs, bool restarts_drains) {
  for (Away& away : away_) away.needs_repair |= repairs;
  for (const auto& [number, member] : members_.table()) {
    if (member->drains() && repairs && restarts_drains) drain_again(*member);
    if (!member->drains()) scan_soon(*member, repairs);
  }
}

// Starts a repair if a node has reported a new loss. A dying disk can fail and return every second,
// so these repairs back off. At the longest backoff they leave drains alone, so that those can end.
void CopyScheduler::note_losses(MemberCopies::Losses& losses, uint64_t reported, Nanos now) {
  // A long time without a loss resets the backoff, but never during a drain.
  const auto drains = [](const auto& row) { return is_drain_running(row.second.get()); };
  if (losses.backoff.delay > 0 && now - losses.backoff.next_at > 10 * timing.master.rescan_max &&
      std::ranges::none_of(members_.table(), drains))
    losses.backoff = {};
  losses.reported = std::max(losses.reported, reported);
  if (losses.repaired == losses.reported || !pass_backoff(losses.backoff, now)) return;
  losses.repaired = losses.reported;
  on_loss(true, losses.backoff.delay < timing.master.rescan_max);
}

// A repair leaves a block short if no node has room for it. This function resumes such repairs when
// room appears, for example after a clear.
void CopyScheduler::note_room(Member& member, Nanos now) {
  const uint64_t free_bytes = member.state.load.free_bytes;
  uint64_t& least = member.copies.least_free_bytes;
  least = std::min(least, free_bytes);
  if (free_bytes - least <= member.node.capacity_bytes / kNewRoomDivisor)
    member.copies.without_new_room_at = now;
  if (now - member.copies.without_new_room_at < timing.master.new_room) return;
  least = free_bytes;
  for (const auto& [number, other] : members_.table())
    other->copies.needs_rescan |= other.get() != &member && other->copies.num_under_replicated > 0;
}

// This runs when a node becomes able to receive copies, for example after it joins. It schedules
// scans for under-replicated blocks, which the node may have room for.
void CopyScheduler::on_destination(Member& member) {
  for (Away& away : away_) away.needs_repair = true;
  for (const auto& [number, other] : members_.table()) {
    if (other->drains()) {
      if (other->copies.drain.progress.stage != wire::DrainStage::kRunning) drain_again(*other);
    } else if (other.get() == &member || may_have_short_blocks(*other) || other->node.version < 4) {
      // Nodes older than wire version 4 are always scanned, because the master has no other way to
      // find their under-replicated blocks.
      scan_soon(*other, true);
    }
  }
}

// A node keeps its blocks across a warm restart, so the master normally starts no repair. A
// needless repair would recreate replicas that were evicted on purpose.
void CopyScheduler::note_restart(Member& member, const wire::Restart& restart, uint64_t id,
                                 Nanos now) {
  MemberCopies& copies = member.copies;
  if (restart.away_for > 0) {
    if (std::exchange(copies.restarts, true)) return;
    // In a small cluster, blocks that are stored during this restart may get too few replicas. They
    // must be repaired when the node returns.
    const auto takes = [](const auto& row) { return row.second->is_destination(); };
    const bool few = std::ranges::count_if(members_.table(), takes) < kUsualReplicasMax;
    const bool repairs =
        copies.repair_due || copies.needs_rescan || copies.scan.pass == Pass::kRepair ||
        copies.losses.repaired < copies.losses.reported ||
        copies.queue.blocks.size() + copies.queue.failed.size() + member.orders.keys_out > 0;
    away_.push_back({member.node.number, member.node.address, id, member.record.storage,
                     later(now, std::min(restart.away_for, timing.master.restart_max)),
                     few || repairs});
    return orders_.fail_all_to(member);
  }
  const auto precedes = [&](const Away& away) {
    return away.number != member.node.number &&
           (away.address == member.node.address || away.id == id);
  };
  copies.resumes = std::ranges::any_of(away_, precedes);
  const bool has_restored =
      std::exchange(copies.restoring, restart.restoring) && !restart.restoring;
  if (has_restored && !copies.resumes) on_destination(member);
  if (restart.restoring || !copies.resumes) return;
  // A disk that has died or been removed during the restart has taken its blocks with it.
  const auto is_missing = [&](uint64_t disk) {
    return std::ranges::count(member.record.storage, disk) == 0;
  };
  const auto needs_repair = [&](const Away& away) {
    return precedes(away) && (away.needs_repair || std::ranges::any_of(away.storage, is_missing));
  };
  end_restarts(precedes, !restart.has_kept || std::ranges::any_of(away_, needs_repair));
}

void CopyScheduler::give_up_restart(const Member& member) {
  end_restarts([&](const Away& away) { return away.number == member.node.number; }, true);
}

void CopyScheduler::end_restarts(const std::function<bool(const Away&)>& ends, bool repairs) {
  for (const Away& away : away_) {
    if (ends(away)) index_.expire_node(away.number);
  }
  if (std::erase_if(away_, ends) > 0 && repairs) on_loss(true);
}

void CopyScheduler::tick(Nanos now) {
  end_restarts([&](const Away& away) { return away.until <= now; }, true);
  eviction_age_min_ = kNever;
  for (const auto& [number, member] : members_.table()) {
    if (member->is_destination() && member->state.load.free_bytes == 0)
      eviction_age_min_ = std::min(eviction_age_min_, member->state.load.eviction_age);
  }
  rechecks_due_ = std::min(kRecheckKeys, under_replicated_.size());
}

bool CopyScheduler::recheck_some() {
  std::vector<BlockKey> keys(std::min({kRecheckStepKeys, rechecks_due_, under_replicated_.size()}));
  rechecks_due_ -= keys.size();
  auto next = under_replicated_.upper_bound(last_rechecked_key_.bytes);
  for (BlockKey& key : keys) {
    if (next == under_replicated_.end()) next = under_replicated_.begin();
    last_rechecked_key_ = key = {next++->first};
  }
  recheck(keys);
  return !keys.empty() && rechecks_due_ > 0;
}

void CopyScheduler::begin_term() {
  for (const auto& [number, member] : members_.table()) orders_.fail_all_to(*member);
  under_replicated_.clear();
  refusals_.clear();
  for (const auto& [number, member] : members_.table()) {
    MemberCopies& copies = member->copies;
    copies.scan = {};
    copies.queue = {};
    copies.num_under_replicated = copies.num_skipped = 0;
    if (member->drains()) copies.drain.progress.stage = wire::DrainStage::kRunning;
  }
  on_loss(true);
}

// ---- reports -----------------------------------------------------------------------------------

wire::CopyInstructions CopyScheduler::exchange(Member& member, const wire::CopyDelta& delta,
                                               bool settled, Nanos now) {
  if (!member.state.load.known) return {};
  MemberCopies& copies = member.copies;
  note_progress(member, delta, now);
  wire::CopyInstructions instructions = take_instructions(member);
  if (copies.scan.pass != Pass::kNone && delta.scan == copies.scan.number) {
    take_candidates(member, delta, now, &instructions);
    if (delta.scan_ends) end_scan(member, now);
  }
  if (settled && member.is_source()) take_hot(member, delta.hot);
  const bool may_order = member.is_source() && (settled || member.drains());
  if (may_order) order_queued(member, now);
  if (member.is_source()) begin_scan(member, delta.dry_run, settled, now);
  add_next_work(member, may_order, &instructions);
  if (copies.dry_run.number == delta.dry_run) instructions.dry_run = copies.dry_run;
  return instructions;
}

// Reads a node's drain state, copy results, losses and block accesses from its report.
void CopyScheduler::note_progress(Member& member, const wire::CopyDelta& delta, Nanos now) {
  MemberCopies& copies = member.copies;
  const bool was_destination = member.is_destination();
  note_drain(member, delta);
  if (member.is_destination() && !was_destination && !copies.resumes) on_destination(member);
  copies.hot_room_bytes = delta.hot_room_bytes;
  for (const wire::OrderDone& done : delta.done) orders_.on_done(member, done);
  note_losses(copies.losses, delta.losses, now);
  note_room(member, now);
  if (copies.needs_rescan && !member.drains() && pass_backoff(copies.rescan_backoff, now)) {
    copies.needs_rescan = false;
    scan_soon(member, true);
  }
  take_accesses(member, delta, now);
  if (delta.uses_lost && !member.drains()) {
    copies.scan_due = std::min(copies.scan_due, now + timing.master.rescan_max);
    copies.repair_due = true;
  }
}

// Tells the node what to do next: whether to list its blocks for the master, and which blocks to
// fetch from other nodes.
void CopyScheduler::add_next_work(Member& member, bool may_order,
                                  wire::CopyInstructions* instructions) {
  const MemberCopies& copies = member.copies;
  const Pass pass = copies.scan.pass;
  instructions->scan = pass == Pass::kNone ? 0 : copies.scan.number;
  instructions->counts = true;
  instructions->scans_all = pass == Pass::kDryRun;
  instructions->wants_candidates =
      pass != Pass::kNone && may_order &&
      (pass != Pass::kDrainCopy || copies.queue.blocks.size() < kWindowKeys);
  instructions->busy = !orders_.empty() || pass != Pass::kNone ||
                       (may_order && !copies.queue.blocks.empty()) || is_drain_running(&member);
  instructions->orders = std::exchange(member.orders.unsent, {});
  instructions->drain = member.drains() ? copies.drain.progress
                                        : wire::DrainProgress{.left = copies.num_under_replicated};
}

wire::CopyInstructions CopyScheduler::observe(Member& member, const wire::CopyDelta& delta) {
  if (!member.state.load.known) return {};
  note_drain(member, delta);
  take_accesses(member, delta, std::nullopt);
  wire::CopyInstructions instructions = take_instructions(member);
  instructions.orders = member.orders.unsent;
  std::erase_if(instructions.orders,
                [](const auto& order) { return order.reason != CopyReason::kRequest; });
  // This master is a standby, and nodes report finished copies only to the leader. No result will
  // ever arrive here, so stop tracking these copies now.
  if (member.orders.keys_in > 0) orders_.fail_all_to(member);
  member.copies.queue = {};
  return instructions;
}

wire::CopyInstructions CopyScheduler::take_instructions(Member& member) const {
  wire::CopyInstructions instructions;
  instructions.used = std::exchange(member.copies.used_elsewhere, {});
  instructions.eviction_age_min = eviction_age_min_;
  return instructions;
}

// Records that a node has started or stopped draining.
void CopyScheduler::note_drain(Member& member, const wire::CopyDelta& delta) {
  MemberCopies& copies = member.copies;
  const bool is_first = !std::exchange(copies.known, true);
  if (copies.drain.number == delta.drain) return;
  const MemberCopies::Drain before = std::exchange(copies.drain, {});
  copies.scan = {};
  copies.queue = {};
  copies.scan_due = 0;
  if (delta.drain == 0) return;
  copies.drain.number = delta.drain;
  copies.drain.is_whole = delta.drains_all || member.state.disk_capacity_bytes == 0;
  copies.drain.since_join = is_first;
  copies.drain.progress.stage = wire::DrainStage::kRunning;
  // A node may be drained twice: first by an operator, and then at shutdown. Keep the first drain's
  // progress, so that no block is copied twice.
  if (before.is_whole) copies.drain.covered_until = before.covered_until;
  orders_.fail_all_to(member);
}

// Forwards each block access to the other nodes that hold the block, so that all replicas count as
// recently used. If the block has too few replicas, the leader also queues a copy.
void CopyScheduler::take_accesses(Member& member, const wire::CopyDelta& delta,
                                  std::optional<Nanos> repairs_at) {
  if (delta.used.empty()) return;
  MemberCopies& copies = member.copies;
  const auto all = replicas_of(delta.used, [](const auto& used) { return used.block.key; });
  std::vector<UnderReplicatedBlock> wanted;
  for (size_t i = 0; i < all.size(); ++i) {
    const wire::ReplicaCandidate& block = delta.used[i].block;
    for (Member* const other : all[i].holders) {
      std::vector<wire::UsedBlock>& unsent = other->copies.used_elsewhere;
      // Do not tell the other replicas about a put, because they received it from the client. They
      // would mistake our message for a second use of the block.
      if (other != &member && !delta.used[i].was_put && unsent.size() < wire::kAccessedBlocksMax)
        unsent.push_back(delta.used[i]);
    }
    if (!repairs_at || all[i].count >= block.replicas) continue;
    const bool was_lost = copies.repair_due || copies.scan.pass == Pass::kRepair ||
                          under_replicated_.contains(block.key.bytes);
    wanted.push_back({block.key, block.bytes, *repairs_at - block.age, block.replicas,
                      was_lost ? CopyReason::kRepair : CopyReason::kRequest});
    wanted.back().was_used = true;
  }
  std::deque<UnderReplicatedBlock>& queue = copies.queue.blocks;
  // A large repair must not crowd recently used blocks out of the queue. The queue's limit
  // therefore grows with the number of blocks to repair.
  if (queue.size() < kQueuedKeysMax + copies.num_under_replicated) {
    queue.insert(queue.begin(), wanted.begin(), wanted.end());
  } else if (!member.drains()) {
    scan_soon(member, true);
  }
}

// ---- under-replicated blocks --------------------------------------------------------------------

// Counts the block if it is under-replicated. Returns true if `member` should copy the block to
// another node.
bool CopyScheduler::count_under_replicated(Member& member, const UnderReplicatedBlock& block,
                                           const Replicas& replicas) {
  if (replicas.count >= block.replicas || !replicas.has(member)) return false;
  if (block.reason == CopyReason::kDrain) return true;
  // If a draining node holds this block, let that node make the copy.
  if (std::ranges::any_of(replicas.holders, is_drain_running)) return false;
  if (under_replicated_.try_emplace(block.key.bytes, member.node.number, block.replicas).second)
    ++member.copies.num_under_replicated;
  return true;
}

void CopyScheduler::set_skipped(const BlockKey& key, bool is_skipped) {
  const auto at = under_replicated_.find(key.bytes);
  if (at == under_replicated_.end() ||
      std::exchange(at->second.is_skipped, is_skipped) == is_skipped)
    return;
  if (Member* const owner = members_.find(at->second.owner))
    is_skipped ? ++owner->copies.num_skipped : --owner->copies.num_skipped;
}

// Returns whether some node without the block could get it from `source`, if it were new enough.
bool CopyScheduler::has_destination(const Member& source, const Nodes& holders) const {
  return std::ranges::any_of(members_.table(), [&](const auto& row) {
    const Member& other = *row.second;
    return other.is_destination() && other.state.route != wire::Route::kOwnHost &&
           can_pull_from(source, other) && std::ranges::count(holders, &other) == 0;
  });
}

void CopyScheduler::recheck(std::span<const BlockKey> keys) {
  const std::vector<Replicas> all = locate(keys);
  for (size_t i = 0; i < keys.size(); ++i) {
    const auto at = under_replicated_.find(keys[i].bytes);
    if (at == under_replicated_.end()) continue;
    Counted& counted = at->second;
    Member* const owner = members_.find(counted.owner);
    if (owner != nullptr) --owner->copies.num_under_replicated;
    if (owner != nullptr && counted.is_skipped) --owner->copies.num_skipped;
    const auto next = std::ranges::max_element(all[i].holders, {}, [&](const Member* holder) {
      return std::tuple(holder->is_source(), !holder->drains(), holder == owner);
    });
    if (all[i].count >= counted.replicas || next == all[i].holders.end() || !(*next)->is_source()) {
      under_replicated_.erase(at);
      refusals_.erase(keys[i]);
      continue;
    }
    counted.owner = (*next)->node.number;
    ++(*next)->copies.num_under_replicated;
    // A block that is still short when its owner has nothing left to do will not be copied. Its
    // destination may have passed over it, or evicted the new replica at once.
    if (*next == owner && has_finished_copying(*owner))
      counted.is_skipped = has_destination(*owner, all[i].holders);
    if (counted.is_skipped) ++(*next)->copies.num_skipped;
    if (*next != owner && !(*next)->drains())
      // Another node is now responsible for copying this block. Schedule a scan of that node, which
      // will find the block and queue it.
      scan_soon(**next, true);
  }
}

void CopyScheduler::order_queued(Member& source, Nanos now) {
  MemberCopies::Queue& queue = source.copies.queue;
  if (!queue.failed.empty() && queue.retry_at == kNever) {
    queue.backoff = next_backoff(queue.backoff);
    queue.retry_at = source.drains() ? now : now + queue.backoff;
  }
  if (queue.retry_at <= now) {
    queue.blocks.insert(queue.blocks.begin(), queue.failed.begin(), queue.failed.end());
    queue.failed.clear();
    queue.retry_at = kNever;
  }
  const auto has_room = [&] {
    return source.orders.keys_out < kWindowKeys && source.orders.bytes_out < kWindowBytes;
  };
  if (queue.blocks.empty() || !has_room()) return;
  // A copy can fail because two nodes cannot reach each other. Use the number of failures as the
  // random seed, so that a retry picks a different destination.
  DestinationChooser chooser(members_.table(), queue.num_failures);
  const std::vector<UnderReplicatedBlock> some(
      queue.blocks.begin(),
      queue.blocks.begin() + std::min<ptrdiff_t>(wire::kCandidatesMax, std::ssize(queue.blocks)));
  std::vector<Replicas> all = replicas_of(some, &UnderReplicatedBlock::key);
  for (size_t i = 0; i < some.size() && has_room(); ++i, queue.blocks.pop_front()) {
    const UnderReplicatedBlock& block = some[i];
    Replicas& replicas = all[i];
    if (!replicas.has(source)) continue;
    if (block.kept && block.reason == CopyReason::kDrain && !replicas.can_take_pin())
      replicas.count = std::min(replicas.count, size_t{block.replicas} - 1);
    const bool is_short = count_under_replicated(source, block, replicas);
    // A copy that is on its way may still fail. A drain hears of that only if it has ordered the
    // copy itself, so it must wait for the result of any other.
    if (is_short && block.reason == CopyReason::kDrain &&
        orders_.is_coming_outside_drain(block.key, source))
      return;
    for (Member* const coming : orders_.destinations_of(block.key)) {
      if (replicas.has(*coming)) continue;
      ++replicas.count;
      replicas.holders.push_back(coming);
    }
    if (block.kept) order_pins(source, block, replicas.holders);
    for (; is_short && replicas.count < block.replicas; ++replicas.count) {
      Member* const to = choose_destination(source, block, replicas.holders, chooser, now);
      set_skipped(block.key, to == nullptr && has_destination(source, replicas.holders));
      if (to == nullptr) break;
      orders_.add(source, *to, block);
      replicas.holders.push_back(to);
      if (block.passed_over_by[0] != 0) break;  // This entry makes up for only one copy.
    }
  }
}

// A node can look like the best one and yet not take the block, for example if it is full of pins.
// Such a node is chosen only if no other fits.
Member* CopyScheduler::choose_destination(Member& source, const UnderReplicatedBlock& block,
                                          const Nodes& holders, DestinationChooser& chooser,
                                          Nanos now) {
  const auto best_without = [&](const std::set<NodeNumber>& avoided) {
    const auto fits = [&](const Member& other) {
      return can_pull_from(source, other) && !avoided.contains(other.node.number) &&
             (!block.needs_free_space || other.state.load.free_bytes > 0) &&
             std::ranges::count(block.passed_over_by, other.node.number) == 0;
    };
    return chooser.choose(block.key, block.bytes, now - block.used_at, holders, fits);
  };
  // A block that has only one try left gives it to the best node.
  if (block.kept && block.failures >= kFailuresBeforeDetour && block.passed_over_by.back() == 0) {
    MemberCopies::Drain& drain = source.copies.drain;
    if (Member* const to = best_without(drain.failed_at)) return to;
    // A failure may have passed, so each node gets a second turn.
    if (!std::exchange(drain.has_started_over, true)) drain.failed_at.clear();
  } else if (const auto at = refusals_.find(block.key); block.was_used && at != refusals_.end()) {
    if (Member* const to = best_without(at->second.nodes)) return to;
    at->second.nodes.clear();
  }
  return best_without({});
}

// A replica may lack the persistent pin, for example after its node has crashed. Its node therefore
// gets an order for a copy, which carries the pin. A node whose replica is pinned skips the order.
void CopyScheduler::order_pins(Member& source, const UnderReplicatedBlock& block,
                               const Nodes& holders) {
  int left = block.replicas - (source.counts_as_replica() ? 1 : 0);
  for (Member* const holder : holders) {
    if (holder == &source || !holder->is_destination() || holder->node.version < 6 ||
        !can_pull_from(source, *holder))
      continue;
    if (left-- <= 0) return;
    // Each failed order queues its block again, so a second order would double the queue each time.
    if (!orders_.is_pin_coming(block.key, *holder)) orders_.add(source, *holder, block);
  }
}

// A repair skips a block that is on its way from another node. If `source` has not delivered such a
// block, for example because its disk has failed, the repair must look at the block again.
void CopyScheduler::rescan_other_holders(std::span<const BlockKey> keys, NodeNumber source) {
  for (const BlockKey& key : keys) {
    const auto at = under_replicated_.find(key.bytes);
    if (at == under_replicated_.end() || at->second.owner == source) continue;
    Member* const owner = members_.find(at->second.owner);
    if (owner != nullptr && !owner->drains()) owner->copies.needs_rescan = true;
  }
}

void CopyScheduler::on_order_end(const CopyOrders::Flight& flight, const wire::OrderDone& done) {
  std::vector<BlockKey> keys;
  for (const UnderReplicatedBlock& block : flight.blocks) {
    if (under_replicated_.contains(block.key.bytes)) keys.push_back(block.key);
  }
  // Failed blocks must be queued again first, or recheck() would count them as skipped.
  note_at_source(flight, done);
  recheck(keys);
  if (done.copied < flight.blocks.size()) rescan_other_holders(keys, flight.source);
}

void CopyScheduler::note_at_source(const CopyOrders::Flight& flight, const wire::OrderDone& done) {
  Member* const source = members_.find(flight.source);
  if (source == nullptr) return;
  MemberCopies::Queue& queue = source->copies.queue;
  MemberCopies::Drain& drain = source->copies.drain;
  const bool of_drain = flight.blocks.front().reason == CopyReason::kDrain;
  const bool is_current = of_drain == source->drains();
  const uint64_t moved =
      is_current && !done.failed ? requeue_passed_over(flight, done.copied, *source) : done.copied;
  if (of_drain) {
    drain.copied |= done.copied > 0;
    drain.progress.moved += moved;
    drain.progress.left -= std::min(drain.progress.left, moved);
  }
  if (!done.failed && queue.failed.empty()) queue.backoff = 0;
  if (!done.failed || !is_current) return;
  ++queue.num_failures;
  // Any number of nodes may lack the room for a pin, so a node's first refusal is not counted.
  const bool is_first_refusal =
      of_drain && flight.blocks.front().kept && drain.failed_at.insert(flight.destination).second;
  const std::unordered_set<BlockKey, HashKey> arrived(done.arrived.begin(), done.arrived.end());
  for (UnderReplicatedBlock block : flight.blocks) {
    if (arrived.contains(block.key)) continue;
    if (of_drain && !is_first_refusal && ++block.failures == kDrainFailuresMax) {
      drain.failed = true;
      drain.pin_failed |= block.kept;
    } else if (block.replicas > 0) {
      queue.failed.push_back(block);
    }
  }
}

// A destination may have less room than it had reported, for example because its disk has failed.
// It then passes over a block, or evicts it at once. This function queues such blocks for other
// nodes, and returns how many of the `copied` blocks the destination still holds.
uint64_t CopyScheduler::requeue_passed_over(const CopyOrders::Flight& flight, uint64_t copied,
                                            Member& source) {
  const Member& destination = *members_.find(flight.destination);
  const std::vector<Replicas> all = replicas_of(flight.blocks, &UnderReplicatedBlock::key);
  const auto held = static_cast<uint64_t>(
      std::ranges::count_if(all, [&](const Replicas& each) { return each.has(destination); }));
  // Full nodes evict at about the same age, so what one sound node has evicted, the next would too.
  const bool is_too_old = held < copied && destination.state.disks_off == 0;
  for (size_t i = all.size(); i-- > 0;) {
    UnderReplicatedBlock block = flight.blocks[i];
    auto* const unused = std::ranges::find(block.passed_over_by, NodeNumber{0});
    if (all[i].has(destination) || all[i].count >= block.replicas) continue;
    const bool may_retry =
        unused != block.passed_over_by.end() && !(is_too_old && block.needs_free_space);
    if (block.was_used) {
      if (!under_replicated_.contains(block.key.bytes)) continue;
      Refusals& refusals = refusals_[block.key];
      refusals.nodes.insert(flight.destination);
      // Each use starts with a try of its own, so all uses of a block share the further tries.
      if (refusals.retries == block.passed_over_by.size()) continue;
      if (may_retry) ++refusals.retries;
    }
    if (!may_retry) continue;
    *unused = flight.destination;
    block.needs_free_space |= is_too_old;
    source.copies.queue.blocks.push_front(block);
  }
  return std::min(held, copied);
}

// ---- hot blocks, and requests ------------------------------------------------------------------

void CopyScheduler::take_hot(Member& member, const std::vector<wire::HotBlock>& hot) {
  if (hot.empty()) return;
  const std::vector<Replicas> all = replicas_of(hot, &wire::HotBlock::key);
  // On each host, pick the node that has the most room for hot blocks.
  std::unordered_map<uint64_t, Member*> by_host;
  for (const auto& [number, other] : members_.table()) {
    if (!other->is_destination()) continue;
    Member*& best = by_host[other->host];
    if (best == nullptr || other->copies.hot_room_bytes > best->copies.hot_room_bytes)
      best = other.get();
  }
  DestinationChooser chooser(members_.table(), 0, true);
  for (size_t i = 0; i < hot.size(); ++i) {
    const wire::HotBlock& block = hot[i];
    const Nodes& holders = all[i].holders;
    const auto fits = [&](const Member& other) {
      return other.copies.hot_room_bytes >= block.bytes && other.orders.keys_in < kWindowKeys;
    };
    const auto at_reader = [&](const Member* holder) {
      return holder->host == block.reader && holder->is_destination();
    };
    Member* to = nullptr;
    if (block.reader == 0 && holders.size() < kSpreadReplicasMax) {
      to = chooser.choose(block.key, block.bytes, 0, holders, fits);
    } else if (by_host.contains(block.reader) && std::ranges::none_of(holders, at_reader)) {
      to = by_host[block.reader];
    }
    if (to == nullptr || !fits(*to) || !all[i].has(member)) continue;
    to->copies.hot_room_bytes -= block.bytes;
    orders_.add(member, *to, {block.key, block.bytes, 0, 0, CopyReason::kHot});
  }
}

void CopyScheduler::replicate(std::span<const BlockKey> keys, const std::string& node,
                              uint8_t replicas, Nanos now, wire::Replicating* answer) {
  Member* named = nullptr;
  for (const auto& [number, member] : members_.table()) {
    if (member->node.address == node) named = member.get();
  }
  if (!node.empty() && (named == nullptr || !named->is_destination())) {
    answer->refusal = named == nullptr ? "is no node of this cluster"
                                       : "takes no copies: it is silent, drains, or speaks wire 1";
    return;
  }
  std::vector<Replicas> all = locate(keys);
  DestinationChooser chooser(members_.table(), 0);
  const auto has_time = [&](const Member& member) {
    const bool is_full = member.orders.keys_in >= kQueuedKeysMax;
    answer->is_busy |= is_full;
    return !is_full;
  };
  for (size_t i = 0; i < keys.size(); ++i) {
    Nodes& holders = all[i].holders;
    const auto first = std::ranges::find_if(holders, &Member::is_source);
    if (first == holders.end() || std::ranges::count(holders, named) > 0) continue;
    Member& source = **first;
    for (Member* const coming : named != nullptr ? Nodes() : orders_.destinations_of(keys[i])) {
      all[i].count += all[i].has(*coming) ? 0 : 1;
      holders.push_back(coming);
      answer->is_busy = true;
    }
    for (auto more = named != nullptr ? 1 : replicas - static_cast<int>(all[i].count); more > 0;
         --more) {
      Member* const to =
          named != nullptr ? named : chooser.choose(keys[i], 0, 0, holders, has_time);
      if (to == nullptr || !has_time(*to)) break;
      orders_.add(
          source, *to,
          {keys[i], 0, now, named != nullptr ? uint8_t{0} : replicas, CopyReason::kRequest});
      holders.push_back(to);
      ++answer->ordered;
    }
  }
}

}  // namespace kvstore
