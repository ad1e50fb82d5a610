// This file implements CopyScheduler's replica scans. In a scan, a node lists its blocks and the
// master checks their replica counts. A node runs one scan at a time.
#include "master/copy_scheduler.h"
#include "values/timing.h"

namespace kvstore {
namespace {

constexpr unsigned kDrainRoundsMax = 6;

}  // namespace

// Starts scanning the node for blocks with too few replicas, if a scan is due.
void CopyScheduler::begin_scan(Member& member, uint32_t dry_run, bool settled, Nanos now) {
  MemberCopies& copies = member.copies;
  // A dry run of a drain takes priority over other scans, because an operator is waiting for it.
  if (dry_run != 0 && dry_run != copies.dry_run.number && dry_run != copies.scan.count.number) {
    if (!settled) return;
    if (copies.scan.pass != Pass::kNone) copies.scan_due = 0;
    if (copies.scan.pass == Pass::kDrainCopy) copies.drain.rounds = 0;
    copies.repair_due |= copies.scan.pass == Pass::kRepair;
    copies.scan = {Pass::kDryRun, next_scan_++, now, {dry_run}};
  }
  // Let a running scan finish. If every membership change restarted it, the scan might never end.
  if (copies.scan.pass != Pass::kNone || now < copies.scan_due) return;
  Pass pass = copies.repair_due ? Pass::kRepair : Pass::kRecount;
  if (member.drains()) {
    // The node is draining. Let its pending copies finish, and then count the blocks that remain.
    if (!copies.queue.blocks.empty() || !copies.queue.failed.empty() || member.orders.keys_out > 0)
      return;
    const bool any = std::ranges::any_of(
        members_.table(), [](const auto& row) { return row.second->is_destination(); });
    // A drain fails if no other node can take the blocks. But a master that has just started may
    // not know all nodes yet, so give them time to join.
    if (!any && copies.drain.since_join && !settled) return;
    copies.drain.progress.stage =
        any ? wire::DrainStage::kRunning : wire::DrainStage::kNoDestination;
    pass = any ? Pass::kDrainCount : Pass::kNone;
  } else if (!settled) {
    return;
  }
  // It is safe to clear the queue, because the new scan will find the same blocks again.
  if (pass == Pass::kRepair) copies.queue.blocks.clear();
  copies.scan = {pass, next_scan_++, now};
  copies.scan_due = kNever;
  copies.repair_due = false;
}

// Returns the age of the oldest block that another node would keep, or kNever if there is no limit.
// Older blocks are not worth copying. `without` is the node that would send the blocks.
Nanos CopyScheduler::oldest_age_kept(const Member& without) const {
  Nanos oldest = -1;
  for (const auto& [number, member] : members_.table()) {
    const NodeLoad& load = member->state.load;
    if (member.get() != &without && member->is_destination())
      oldest = std::max({oldest, load.free_bytes > 0 ? kNever : load.eviction_age, load.ssd_age});
  }
  return oldest < 0 ? kNever : oldest;
}

void CopyScheduler::take_candidates(Member& member, const wire::CopyDelta& delta, Nanos now,
                                    wire::CopyInstructions* instructions) {
  MemberCopies& copies = member.copies;
  const Pass pass = copies.scan.pass;
  wire::DryRun& count = copies.scan.count;
  const Nanos oldest = pass == Pass::kDryRun ? oldest_age_kept(member) : kNever;
  const std::vector<Replicas> all = replicas_of(delta.candidates, &wire::ReplicaCandidate::key);
  for (size_t i = 0; i < all.size(); ++i) {
    const wire::ReplicaCandidate& candidate = delta.candidates[i];
    const UnderReplicatedBlock block{
        candidate.key,
        candidate.bytes,
        now - candidate.age,
        candidate.replicas,
        member.drains() ? wire::CopyReason::kDrain : wire::CopyReason::kRepair,
        0,
        candidate.kept};
    const bool is_new = block.used_at >= copies.drain.covered_until;
    if (pass != Pass::kDrainCount && pass != Pass::kDryRun) {
      // The master does not know which replicas are pinned, so it queues every kept block.
      const bool is_short = count_under_replicated(member, block, all[i]);
      if (is_short && pass == Pass::kRecount)
        set_skipped(block.key, has_destination(member, all[i].holders));
      if (((is_short && is_new) || block.kept) && pass != Pass::kRecount)
        copies.queue.blocks.push_back(block);
      continue;
    }
    // Count the block's replicas on other nodes. Leave out unresponsive and draining nodes, because
    // their replicas may soon be gone.
    const auto elsewhere = std::ranges::count_if(all[i].holders, [&](const Member* holder) {
      return holder != &member && !holder->node.suspect && !holder->drains();
    });
    if (pass == Pass::kDrainCount) instructions->elsewhere.push_back(elsewhere > 0 ? 1 : 0);
    // Skip a block that the node has dropped since the scan began.
    if (!all[i].has(member)) continue;
    const size_t lasting = candidate.kept && !all[i].can_take_pin() ? 0 : all[i].count;
    const size_t others = pass == Pass::kDryRun ? static_cast<size_t>(elsewhere) : lasting;
    ++count.blocks;
    if (others >= candidate.replicas) {
      count.young +=
          candidate.kept && pass == Pass::kDrainCount ? 1 : 0;  // Its pin must move, too.
      continue;
    }
    ++(others == 0 ? count.only_here : count.under_replicated_blocks);
    count.only_here_bytes += others == 0 ? candidate.bytes : 0;
    // A drain may give up old blocks, but never the last replica of a pinned one.
    const bool must_move = candidate.kept && others == 0;
    const bool is_young =
        is_new && candidate.age < oldest && (others == 0 || pass == Pass::kDrainCount);
    copies.scan.has_pin_only_here |= must_move;
    count.young += must_move || is_young ? 1 : 0;
  }
}

void CopyScheduler::end_scan(Member& member, Nanos now) {
  MemberCopies& copies = member.copies;
  const Pass pass = std::exchange(copies.scan.pass, Pass::kNone);
  if (pass == Pass::kDryRun) copies.dry_run = copies.scan.count;
  if (pass == Pass::kDrainCount) end_drain_count(member, now);
  if (pass != Pass::kDrainCopy) return;
  copies.drain.covered_until = copies.scan.began;
  copies.scan_due = 0;
}

void CopyScheduler::end_drain_count(Member& member, Nanos now) {
  MemberCopies& copies = member.copies;
  MemberCopies::Drain& drain = copies.drain;
  const wire::DryRun count = copies.scan.count;
  drain.progress.left = count.only_here + count.under_replicated_blocks;
  drain.progress.only_here = count.only_here;
  if (count.young > 0 && (drain.rounds == 0 || (drain.copied && drain.rounds < kDrainRoundsMax))) {
    ++drain.rounds;
    drain.copied = drain.pin_failed = false;
    copies.scan = {Pass::kDrainCopy, next_scan_++, now};
    return;
  }
  // Do not finish the drain while another scan is due. A node may have failed during this scan,
  // which would make the replica counts wrong.
  if (copies.scan_due <= now) return;
  const bool failed = (std::exchange(drain.failed, false) && drain.progress.left > 0) ||
                      copies.scan.has_pin_only_here || drain.pin_failed;
  drain.progress.stage = failed ? wire::DrainStage::kFailed : wire::DrainStage::kDone;
  drain.rounds = 0;
  drain.pin_failed = false;
  if (!failed) return;
  drain.covered_until = MemberCopies::Drain().covered_until;
  copies.scan_due = now + std::max(copies.queue.backoff, timing.master.rescan_min);
}

}  // namespace kvstore
