#include "member/pulls.h"

#include <algorithm>

#include "values/timing.h"

namespace kvstore {

// Queues block copies. Urgent copies go first: those of hot blocks, and those that a client asked
// for. Copies for re-replication and drains can wait.
void Pulls::add(std::vector<wire::Order> orders) {
  const auto can_wait = [](const Pull& pull) {
    return pull.order.reason <= wire::CopyReason::kDrain;
  };
  const std::lock_guard lock(mutex_);
  for (wire::Order& order : orders) {
    const uint64_t id = order.id;
    Pull pull{std::move(order), {id}};
    const auto at = can_wait(pull) ? queue_.end() : std::ranges::find_if(queue_, can_wait);
    queue_.insert(at, std::move(pull));
  }
}

void Pulls::forget() {
  const std::lock_guard lock(mutex_);
  queue_.clear();
  done_.clear();
  ++generation_;
}

std::vector<wire::OrderDone> Pulls::take_done() {
  const std::lock_guard lock(mutex_);
  return std::exchange(done_, {});
}

uint64_t Pulls::hot_room_bytes() const {
  const auto share =
      static_cast<uint64_t>(hot_fraction_ * static_cast<double>(node_.segment().bytes()));
  return share - std::min(share, node_.blocks().table.hot_bytes());
}

void Pulls::finish(const Pull& pull) {
  node_.report_rounds().wake();
  // An id of 0 means that a standby master requested the copy. Only the leader expects a result.
  if (pull.order.id == 0) return;
  if (!done_.emplace_back(pull.done).failed) done_.back().arrived.clear();
}

Nanos Pulls::due() const {
  const std::lock_guard lock(mutex_);
  return queue_.empty() ? kNever : paused_until_;
}

std::optional<Pulls::Pull> Pulls::next(Nanos now) {
  const Replicas& replicas = node_.blocks().replicas;
  const std::lock_guard lock(mutex_);
  while (!queue_.empty() && now >= paused_until_) {
    Pull pull = std::move(queue_.front());
    queue_.pop_front();
    std::vector<BlockKey>& keys = pull.order.keys;
    // The node remembers removed keys, so that a copy cannot bring them back. If that list
    // overflows, the node refuses copies for a while. Report a failure, so that the master retries
    // later.
    if (std::erase_if(keys, [&](const BlockKey& key) { return replicas.refuses(key, now); }) > 0)
      pull.done.failed = true;
    std::erase_if(
        keys, [&](const BlockKey& key) { return replicas.holds_in_memory(key, pull.order.pins); });
    if (keys.empty() || node_.replication().draining()) {
      finish(pull);
      continue;
    }
    const std::vector<std::string>& paths = pull.order.paths;
    pull.address = pull.has_other_paths() ? paths[path_turn_ % paths.size()] : pull.order.source;
    pull.bytes_max = std::min(node_.replication().pull_bytes(), node_.segment().bytes() / 16);
    pull.room_bytes = pull.order.reason == wire::CopyReason::kHot ? hot_room_bytes() : UINT64_MAX;
    pull.asked_at = pull.answered_at = now;
    pull.copy_epoch = node_.blocks().table.copy_epoch();
    pull.generation = generation_;
    pull.needs_retry = false;
    return pull;
  }
  return std::nullopt;
}

bool Pulls::is_valid_reply(const Pull& pull, const wire::Pulled& pulled, uint64_t payload_bytes) {
  if (pulled.keys == 0 || pulled.keys > pull.order.keys.size()) return false;
  auto next = pull.order.keys.begin();
  const auto end = next + pulled.keys;
  uint64_t bytes = 0;
  for (const wire::CopiedBlock& block : pulled.blocks) {
    next = std::find(next, end, block.key);
    if (next == end || block.length == 0 || block.length > kBlockBytesMax ||
        block.part_bytes == 0 || block.parts.size() != (block.length - 1) / block.part_bytes + 1 ||
        block.digest.size() != kKeyBytes || block.replicas == 0)
      return false;
    bytes += block.length;
  }
  for (const Extent& extent : pulled.extents) payload_bytes += extent.bytes;
  return bytes == payload_bytes;
}

// Reserves space for an incoming block. The block is silently skipped if the node would have to
// drop newer blocks to make room.
Pulls::Slot Pulls::take_slot(Pull& pull, const wire::CopiedBlock& block, Nanos now) {
  if (block.length > pull.room_bytes ||
      shape_bytes(shape_of(block.length)) > node_.segment().bytes())
    return {};
  // More space will be available soon if the pool is still faulting in its pages, or if blocks are
  // waiting to be written to SSD.
  const auto room_comes = [&] { return node_.populating() || node_.blocks().tier_index.behind(); };
  const bool later = room_comes();
  if (auto taken = node_.blocks().replicas.reserve(block, pull.asked_at)) {
    pull.room_bytes -= block.length;
    return {std::move(taken)};
  }
  // Skip the block if no space is expected soon. Check this a second time, because reserve() may
  // have just started moving blocks to SSD.
  if (!later && !room_comes()) {
    // The master counts this node's unpinned replica, so a drain must hear that the pin is missing.
    if (block.kept && pull.order.reason == wire::CopyReason::kDrain) {
      const Namespace* const space = node_.blocks().namespaces.find(block.digest);
      pull.needs_retry |= space != nullptr && node_.blocks().table.holds(block.key, *space);
    }
    return {};
  }
  if (now <= pull.asked_at + timing.copies.pull_room) return {std::nullopt, true};
  pull.needs_retry = true;
  return {};
}

void Pulls::commit(Pull& pull, const wire::CopiedBlock& block, SlotId slot, bool intact,
                   Nanos now) {
  Replicas& replicas = node_.blocks().replicas;
  if (!intact || now - pull.asked_at > timing.copies.copy_ttl) {
    replicas.abort(slot);
    pull.needs_retry = true;
    return;
  }
  const bool of_drain = pull.order.reason == wire::CopyReason::kDrain;
  // A node that was frozen reads an answer late, but the answer has come before the timeout.
  const Nanos answered_at = std::min(pull.answered_at, pull.asked_at + timing.copies.pull);
  const Status status =
      replicas.commit(block, slot, pull.order.reason, pull.asked_at, answered_at, pull.copy_epoch);
  // kMiss means that the copy was refused because of a recent remove request. Ask the master to
  // retry later. A drain cannot wait for a tombstone to expire, so it retries only the copies that
  // cancel_copies() has refused.
  const bool cancelled = pull.copy_epoch != node_.blocks().table.copy_epoch();
  pull.needs_retry |= status == Status::kMiss && (cancelled || !of_drain);
  // The request's own delay makes a put look older, perhaps older than the removal before it.
  pull.asks_again |= status == Status::kMiss && block.put_again > 0;
  // A drain must find another node for a pin that has no room here, or fail.
  pull.needs_retry |= status == Status::kOutOfSpace && of_drain && block.kept;
  if (status != Status::kOk) return;
  ++pull.done.copied;
  pull.done.arrived.push_back(block.key);
  node_.replication().count_copied(pull.order.reason, block.length);
}

void Pulls::end(Pull pull, End end, const wire::Pulled& pulled, Nanos now) {
  uint64_t bytes = 0, last_length = 0;
  for (const auto& block :
       std::span(pulled.blocks).first(end == End::kWhole ? pulled.blocks.size() : 0)) {
    bytes += block.length;
    if (std::exchange(last_length, block.length) != block.length) node_.room_used(block.length);
  }
  node_.room_freed();
  const std::lock_guard lock(mutex_);
  if (pull.generation != generation_) return;
  if (end == End::kWhole) {
    pull.failovers = 0;
    pull.done.failed = pull.done.failed || pull.needs_retry;
    constexpr unsigned kRepeatsMax = 3;
    if (!std::exchange(pull.asks_again, false) || ++pull.repeats > kRepeatsMax) {
      pull.repeats = 0;
      pull.order.keys.erase(pull.order.keys.begin(), pull.order.keys.begin() + pulled.keys);
    }
    const Nanos of_source = std::clamp<Nanos>(pulled.pause, 0, timing.copies.pull_pause_max);
    paused_until_ = std::max(now + node_.replication().pace(bytes, now), pull.asked_at + of_source);
    if (pull.order.keys.empty()) return finish(pull);
  }
  // Each address of the source node is tried twice: first through the local NIC chosen for that
  // address, and then through whichever NIC the kernel picks.
  const bool fails_over = end == End::kPathFailed && pull.has_other_paths() &&
                          ++pull.failovers < 2 * pull.order.paths.size();
  if (fails_over) ++path_turn_;
  const uint64_t source = pull.order.epoch;
  queue_.push_front(std::move(pull));
  // Leave the rest of this copy in the queue. If RDMA failed, the next try uses another NIC or TCP.
  if (end == End::kWhole || end == End::kRdmaFailed || fails_over) return;
  // The source node has failed. Fail all queued copies from that node now, or each one would wait
  // for its own timeout.
  const auto failed = std::ranges::stable_partition(
      queue_, [&](const Pull& other) { return other.order.epoch != source; });
  for (Pull& other : failed) {
    other.done.failed = true;
    finish(other);
  }
  queue_.erase(failed.begin(), failed.end());
}

}  // namespace kvstore
