#include "node/transport_local.h"

#include <algorithm>
#include <stdexcept>

#include "gpu/gpu_call.h"
#include "transfer/copy_blocks.h"
#include "transfer/get_in_steps.h"
#include "transfer/written_prefix.h"
#include "values/chain.h"

namespace kvstore {
namespace {

constexpr Nanos kCopyTimeDivisor = 4;
// A waiting put checks for Ctrl-C at this interval, because a signal does not wake it.
constexpr Nanos kInterruptPoll = 100 * kMillisecond;

// Returns whether a get may tell its caller to retry later, when some blocks have not been loaded
// from the SSD yet.
bool may_defer(Node& node, const CallLimits& limits) {
  if (limits.ssd_bytes_max != UINT64_MAX) return limits.defers();
  // If DRAM is full of pinned blocks, nothing can be loaded from the SSD, so a retry is pointless.
  const uint64_t pinned = node.blocks().quotas.num_pinned();
  const bool only_pins = pinned > 0 && pinned >= node.blocks().order.num_blocks() &&
                         pinned >= node.pool().usage().slots;
  return limits.defers() && !only_pins;
}

}  // namespace

LocalTransport::LocalTransport(std::shared_ptr<Node> node, const std::string& namespace_digest,
                               uint64_t part_bytes)
    : node_(std::move(node)),
      session_(node_->open_session(namespace_digest, part_bytes)),
      hit_stats_(node_->hit_stats().open(namespace_digest)) {
  if (session_ == nullptr)
    throw std::length_error("this node has reached its limit of namespaces or part sizes");
}

LocalTransport::~LocalTransport() { end(); }

void LocalTransport::end() {
  const RoomChange change(*node_);
  session_->end();
  node_->room_freed();
}

void LocalTransport::use_gpu(const Device& device) {
  const Segment& segment = node_->segment();
  node_->pin().start(device, {segment.data(), segment.bytes()},
                     [&pool = node_->pool()] { return pool.capacity_bytes(); });
}

// ---- put: reserve → write → commit | abort -----------------------------------------------------

PutOutcome LocalTransport::put(const PutRequest& request, const Memories& blocks,
                               const CallLimits& limits) {
  if (gpu_of(blocks) == nullptr) return put_in_steps(request, blocks, limits);
  return put_from_gpu(*this, request, blocks, limits);
}

std::shared_ptr<GrantBatch> LocalTransport::reserve(const PutRequest& request, const CallLimits&) {
  const RoomChange change(*node_);
  const Nanos now = monotonic_now();
  node_->planner().before_put(now);
  return session_->reserve(request, now);
}

void LocalTransport::reserve_more(GrantBatch& grants, bool chain, const CallLimits& limits) {
  if (!grants.lacks_room()) return;
  if (!limits.waits) {
    try_more(grants, chain, true);
    return;
  }
  Interrupt::block([&] {
    RoomWait room(*node_);
    while (true) {
      // Subscribe to wakeups with attempt() before checking for cancellation. In the opposite
      // order, this thread could sleep through a cancellation.
      room.attempt();
      if (limits.stopped() || try_more(grants, chain, room.overdue(limits.deadline)) ||
          room.useless(grants.num_granted()) || limits.passed())
        return;
      room.sleep(std::min(limits.deadline, monotonic_now() + kInterruptPoll));
    }
  });
}

bool LocalTransport::try_more(GrantBatch& grants, bool chain, bool unwritten) {
  const RoomChange change(*node_);
  session_->reserve_more(grants, chain, monotonic_now(), unwritten);
  return !grants.lacks_room();
}

Status LocalTransport::write(GrantBatch& grants, const Memories& blocks, ByteRange range,
                             const CallLimits& limits) {
  if (gpu_of(blocks) != nullptr) {
    return write_from_gpu(gpu_slots(), node_->copier(), session_->part_bytes(), grants, blocks,
                          range, limits);
  }
  return write_blocks(node_->segment().data(), node_->copier(), session_->part_bytes(), grants,
                      blocks, range, limits);
}

PutOutcome LocalTransport::commit(GrantBatch& grants, size_t end, Status otherwise) {
  const RoomChange change(*node_);
  // The adaptive policy protects new blocks from eviction for a few seconds. Update the node's
  // cached time, so that the protection starts now and not when the write began.
  if (node_->policy() == PolicyKind::kAdaptive) node_->blocks().clock.next(monotonic_now());
  PutOutcome outcome;
  // A kept pool that is still hidden may hold an older value of a name. That value must not return,
  // even if the new one is evicted first.
  const bool is_pending = node_->warm_restart().pending();
  std::vector<wire::NamedPut> named;
  if (is_pending) named.reserve(grants.items.size());
  if (auto results = session_->commit(grants.id, end, otherwise, is_pending ? &named : nullptr)) {
    outcome.statuses = std::move(*results);
    for (const wire::NamedPut& put : named) node_->warm_restart().note_put(put, session_->space());
  } else {
    // The commit was refused, because the put has already ended or is still writing its data.
    outcome.statuses = grants.statuses;
    std::ranges::replace(outcome.statuses, Status::kOk, Status::kCancelled);
  }
  outcome.parent_held = grants.parent_held;
  uint64_t last_length = 0;
  for (size_t i = 0; i < grants.items.size(); ++i) {
    const uint64_t length = grants.items[i].length;
    if (outcome.statuses[i] == Status::kStale) outcome.stale = true;
    if (outcome.statuses[i] == Status::kOutOfSpace && outcome.message.empty()) {
      outcome.message = node_->describe_shortage(length);
      if (const Tenant* const tenant = session_->space().tenant.load();
          tenant != nullptr && tenant->dram.has_quota())
        outcome.message +=
            "; at its DRAM quota, this tenant may evict only its own idle blocks on this node";
    }
    if (length != last_length) node_->room_used(length);
    last_length = length;
  }
  node_->room_freed();  // Aborted slots are now free, and committed blocks are now evictable.
  return outcome;
}

void LocalTransport::end_write(GrantBatch& grants) {
  const RoomChange change(*node_);
  if (session_->end_write(grants)) node_->room_freed();
}

// ---- get: lookup → read → release --------------------------------------------------------------

GetOutcome LocalTransport::get(KeySpan keys, const Memories& blocks, ByteRange range,
                               const CallLimits& limits) {
  if (gpu_of(blocks) == nullptr) return get_whole(keys, blocks, range, limits);
  return get_to_gpu(keys, blocks, limits, [&](auto asked, auto& some, auto& own) {
    return get_whole(asked, some, range, own);
  });
}

GetOutcome LocalTransport::get_whole(KeySpan keys, const Memories& blocks, ByteRange range,
                                     const CallLimits& limits) {
  const auto slices = [](const Memories& into, const CallLimits& own) {
    return even_slices(lengths_of(into), 1, slice_bytes_max(into, own));
  };
  const auto get = [&](KeySpan asked, const Memories& into, const CallLimits& own) {
    return get_step(asked, into, range, own);
  };
  const auto make_touch = [this] {
    return [this](KeySpan all, const CallLimits&, bool) { apply(KeyOperation::kTouch, all); };
  };
  return get_in_steps({slices, get, make_touch, node_->copier().window(), *this}, keys, blocks,
                      limits);
}

GetOutcome LocalTransport::get_step(KeySpan keys, const Memories& blocks, ByteRange range,
                                    const CallLimits& limits) {
  // Stop reading from the SSD before the call's deadline, to leave time for copying the blocks to
  // the caller.
  CallLimits for_disk = limits.for_chunk();
  if (limits.deadline != kNever)
    for_disk.deadline -= (for_disk.deadline - monotonic_now()) / kCopyTimeDivisor;
  // To save time, blocks are copied to the caller as soon as they arrive from the SSD. `copied`
  // lists those blocks.
  std::vector<std::pair<size_t, EntryRef>> copied;
  const auto on_read = [&](size_t item, const Found& block) {
    if (range.stride != 0 || block.length > blocks[item].bytes() || gpu_of(blocks) != nullptr)
      return;  // Leave strided reads, oversized blocks and GPU buffers to read().
    MemoryCursor target(blocks[item], 0);
    for (const auto piece : block.pieces(node_->segment().data()))
      target.scatter(piece.data(), piece.size());
    copied.emplace_back(item, block.entry);
  };
  const auto leases = lookup_to_read(keys, for_disk, on_read);
  std::vector<bool> done(keys.size());
  // Some blocks were copied to the caller early, during the SSD read. If such a block has since
  // been removed or replaced, zero the caller's copy.
  for (const auto& [item, entry] : copied) {
    const std::optional<Found>& found = leases->items[item];
    done[item] = found && found->entry == entry;
    if (!done[item]) zero(blocks[item]);
  }
  const auto read_some = [&](size_t first, const Memories& into, ByteRange some) {
    return read(*leases, first, into, some, limits, done);
  };
  GetOutcome outcome = read_range(*leases, blocks, range, true, read_some);
  for (const uint32_t item : leases->deferred) outcome.fail(item, kDeferred);
  end_read(*leases);
  release(*leases);
  return outcome;
}

Matched LocalTransport::leading_run(KeySpan keys, uint16_t ranks) {
  const Blocks& blocks = node_->blocks();
  const Namespace& space = session_->space();
  // Returns the slowest tier among the block's shards, or kNone if any rank's shard is missing.
  const auto lowest = [&](const BlockKey& key) {
    TierKind lowest_yet = TierKind::kMemory;
    for (uint16_t rank = 0; rank < ranks && lowest_yet != TierKind::kNone; ++rank) {
      const TierKind tier = blocks.table.tier_of(blocks.stripes.name(with_rank(key, rank), space));
      if (tier != TierKind::kMemory) lowest_yet = tier;
    }
    return lowest_yet;
  };
  size_t matched = 0;
  size_t on_disk = 0;
  blocks.stripes.for_keys(keys, space, [&](size_t, const BlockName& name) {
    const TierKind tier = ranks == 1 ? blocks.table.tier_of(name) : lowest(name.key);
    if (tier == TierKind::kNone) return false;
    ++matched;
    on_disk += tier == TierKind::kDisk ? 1 : 0;
    return true;
  });
  return {matched, on_disk, {}};
}

Matched LocalTransport::match(KeySpan keys, size_t skip, uint16_t ranks) {
  Matched matched = leading_run(keys.subspan(skip), ranks);
  count_match(keys.subspan(skip), matched);
  if (node_->planner().on())
    node_->planner().add({{keys.begin(), keys.end()}, false, static_cast<uint32_t>(skip)},
                         monotonic_now());
  return matched;
}

wire::GroupsMatched LocalTransport::match_groups(const wire::MatchGroups& question) {
  std::vector<BlockKey> own_keys;
  Matched leading{};
  wire::GroupsMatched matched = match_groups_by_keys(*this, question, [&](KeySpan keys) {
    own_keys.assign(keys.begin(), keys.end());
    return leading = leading_run(keys, question.groups.front().sizes.front());
  });
  if (!question.counted || question.groups.empty()) return matched;
  const WrittenPrefix prefix = written_prefix(std::move(own_keys), matched.writers.front(),
                                              question.groups.front().sizes.front());
  const KeySpan of_other_sizes = KeySpan(prefix.keys).first(prefix.blocks).subspan(leading.blocks);
  leading.on_disk += leading_run(of_other_sizes, 1).on_disk;
  leading.blocks = prefix.blocks;
  count_match(prefix.keys, leading);
  if (node_->planner().on() && fits_message(question.keys, question.groups))
    node_->planner().add(prompt_of_groups(question.keys, question.groups, 0), monotonic_now());
  return matched;
}

void LocalTransport::count_match(KeySpan asked, const Matched& matched) {
  Blocks& blocks = node_->blocks();
  blocks.table.counters().requested.fetch_add(asked.size(), std::memory_order_relaxed);
  blocks.table.counters().hits.fetch_add(matched.blocks, std::memory_order_relaxed);
  node_->hit_stats().count(*hit_stats_, asked, matched.blocks, matched.on_disk, monotonic_now());
}

bool LocalTransport::try_add_counters(const wire::ClientCounters& client_counters) {
  const Nanos now = monotonic_now();
  if (!node_->hit_stats().add_client_counters(*hit_stats_, client_counters, now)) return false;
  for (const wire::Prompt& prompt : client_counters.prompts) node_->planner().add(prompt, now);
  node_->add_complaints(client_counters.complaints, now);
  return true;
}

wire::Explained LocalTransport::explain(KeySpan keys, uint16_t ranks) {
  const Matched matched = leading_run(keys, ranks);
  wire::Explained why =
      node_->hit_stats().explain(*hit_stats_, keys.subspan(matched.blocks), true, monotonic_now());
  why.blocks = static_cast<uint32_t>(matched.blocks);
  why.on_disk = static_cast<uint32_t>(matched.on_disk);
  return why;
}

// Returns the keys that changed since the last call. Also returns the current tier of each key in
// `keys`.
wire::Watched LocalTransport::watch(KeySpan keys) {
  Blocks& blocks = node_->blocks();
  const std::lock_guard lock(watch_mutex_);
  if (changes_ == nullptr) changes_ = blocks.change_log.watches().begin(session_->space());
  // Take the list of changed keys first. If a block changes during the lookups below, the next
  // watch() call then reports it.
  auto [resync, changed] = blocks.change_log.watches().take(changes_.get());
  wire::Watched watched{std::vector<uint8_t>(keys.size()), std::move(changed), resync,
                        ++num_watches_};
  for (size_t i = 0; i < keys.size(); ++i) {
    const BlockName name = blocks.stripes.name(keys[i], session_->space());
    // Look up the block under its lock, so that we cannot miss a change that is in progress.
    const auto [stripe, id] = blocks.stripes.find(name);
    const bool demoted = id == kNotHere && blocks.tier_index.find(stripe, name);
    const TierKind tier = id != kNotHere ? TierKind::kMemory : TierKind::kNone;
    watched.tiers[i] = static_cast<uint8_t>(demoted ? TierKind::kDisk : tier);
  }
  return watched;
}

std::vector<bool> LocalTransport::exists(KeySpan keys) {
  std::vector<bool> held(keys.size());
  const Blocks& blocks = node_->blocks();
  blocks.stripes.for_keys(keys, session_->space(), [&](size_t i, const BlockName& name) {
    held[i] = blocks.table.tier_of(name) != TierKind::kNone;
    return true;
  });
  return held;
}

std::shared_ptr<LeaseBatch> LocalTransport::lookup_to_read(KeySpan keys, const CallLimits& limits,
                                                           const Promoter::OnRead& on_read) {
  const RoomChange change(*node_);
  const auto promoted = node_->promoter().promote(keys, session_->space(), false, limits, on_read);
  return session_->lookup(keys, 0, false, monotonic_now(), true, may_defer(*node_, limits));
}

std::shared_ptr<LeaseBatch> LocalTransport::lookup(KeySpan keys, size_t skip, bool run) {
  return lookup(keys, skip, run, {later(monotonic_now(), node_->ssd_wait())});
}

std::shared_ptr<LeaseBatch> LocalTransport::lookup(KeySpan keys, size_t skip, bool run,
                                                   const CallLimits& limits) {
  const RoomChange change(*node_);
  const auto promoted =
      node_->promoter().promote(keys.subspan(skip), session_->space(), run, limits);
  return session_->lookup(keys, skip, run, monotonic_now(), false, may_defer(*node_, limits));
}

bool LocalTransport::any_demoted(KeySpan keys, bool run) const {
  return node_->blocks().table.any_demoted(keys, session_->space(), run);
}

GetOutcome LocalTransport::read(LeaseBatch& leases, size_t first, const Memories& blocks,
                                ByteRange range, const CallLimits& limits) {
  return read(leases, first, blocks, range, limits, {});
}

GetOutcome LocalTransport::read(LeaseBatch& leases, size_t first, const Memories& blocks,
                                ByteRange range, const CallLimits& limits,
                                const std::vector<bool>& done) {
  if (!session_->begin_read(leases))
    return GetOutcome::all(blocks.size(), Status::kUnavailable, true);
  GetOutcome outcome =
      gpu_of(blocks) != nullptr
          ? read_to_gpu(gpu_slots(), node_->copier(), leases, first, blocks, range, limits)
          : read_blocks(node_->segment().data(), node_->copier(), leases, first, blocks, range,
                        limits, 0, done);
  for (size_t i = 0; i < blocks.size(); ++i) {
    // A reader's checksum error is only a suspicion. The node rechecks the block before dropping
    // it.
    if (outcome.statuses[i] == Status::kCorrupt)
      node_->blocks().scrubber.check(*leases.items[first + i]);
  }
  end_read(leases);
  return outcome;
}

void LocalTransport::end_read(LeaseBatch& leases) {
  const RoomChange change(*node_);
  if (session_->end_read(leases)) node_->room_freed();
}

std::vector<std::span<uint8_t>> LocalTransport::view(const LeaseBatch& leases, size_t item) {
  if (!leases.items[item]) return {};
  return leases.items[item]->pieces(node_->segment().data());
}

std::shared_ptr<LeaseBatch> LocalTransport::redeem(const Id& ticket) {
  const RoomChange change(*node_);
  return node_->redeem(ticket, *session_);
}

Released LocalTransport::release(LeaseBatch& leases) {
  const RoomChange change(*node_);
  const Released released = session_->release(leases);
  node_->room_freed();
  return released;
}

std::vector<Status> LocalTransport::verify(LeaseBatch& leases, size_t first, size_t end) {
  std::vector<Status> statuses(leases.items.size(), Status::kMiss);
  if (!session_->begin_read(leases))
    return std::vector<Status>(leases.items.size(), Status::kUnavailable);
  for (size_t i = first; i < std::min(end, leases.items.size()); ++i) {
    if (!leases.items[i]) continue;
    statuses[i] = node_->blocks().scrubber.check(*leases.items[i]) ? Status::kOk : Status::kCorrupt;
  }
  end_read(leases);
  return statuses;
}

// ---- other operations ---------------------------------------------------------------------------

size_t LocalTransport::apply(KeyOperation operation, KeySpan keys, Nanos ssd_wait,
                             std::vector<uint8_t>* results, PinLimit limit,
                             std::vector<Nanos>* soft_ttls) {
  const RoomChange change(*node_);
  Blocks& blocks = node_->blocks();
  const Namespace& space = session_->space();
  // kTouch, kRemove and kUnkeep record when they happened, so they need the current time.
  const bool dated = operation <= KeyOperation::kTouch || operation == KeyOperation::kUnkeep;
  const uint64_t batch = dated ? blocks.clock.next(monotonic_now()) : 0;
  const bool promotes = operation == KeyOperation::kPin || operation == KeyOperation::kKeep ||
                        operation == KeyOperation::kPrefetch;
  // When loading blocks from the SSD, use `ssd_wait` or the node's default timeout, whichever is
  // longer.
  const CallLimits limits{later(monotonic_now(), std::max(ssd_wait, node_->ssd_wait()))};
  const auto promoted =
      node_->promoter().promote(promotes ? keys : keys.first(0), space, false, limits);
  if (operation == KeyOperation::kPrefetchLater) node_->prefetcher().add(keys, space);
  size_t held = 0;
  for (size_t depth = 0; depth < keys.size(); ++depth) {
    bool done = false, was_kept = false;
    switch (operation) {
      case KeyOperation::kRemove: {
        const bool comes_pinned = node_->warm_restart().note_removal(keys[depth], space);
        BlockTable::RemovedPins pins;
        done = blocks.table.remove(keys[depth], space, &pins);
        was_kept = pins.was_kept || comes_pinned;
        if (soft_ttls != nullptr && pins.soft_deadline != 0) {
          soft_ttls->resize(keys.size());
          (*soft_ttls)[depth] = std::max<Nanos>(0, pins.soft_deadline - monotonic_now());
        }
        session_->forget_pins(keys[depth]);
        break;
      }
      case KeyOperation::kTouch:
        done = blocks.table.touch(blocks.stripes.name(keys[depth], space), make_stamp(batch, depth),
                                  true);
        break;
      case KeyOperation::kPin:
      case KeyOperation::kKeep:
        done = pin(keys[depth], operation == KeyOperation::kKeep, limit);
        break;
      case KeyOperation::kUnpin:
      case KeyOperation::kUnpinOwn:
        done = session_->unpin(keys[depth], operation == KeyOperation::kUnpin, &was_kept);
        break;
      case KeyOperation::kUnkeep:
        done = was_kept = blocks.table.unkeep(keys[depth], space);
        break;
      case KeyOperation::kPrefetch:
      case KeyOperation::kPrefetchLater:
        done = blocks.table.holds(keys[depth], space);
        break;
    }
    held += done ? 1 : 0;
    if (results != nullptr)
      results->push_back((done ? wire::Applied::kDone : 0) |
                         (was_kept ? wire::Applied::kWasKept : 0));
  }
  if (operation == KeyOperation::kTouch) blocks.chains.note_touches(space, held);
  if (operation == KeyOperation::kTouch && session_->hands_over.load())
    blocks.planned.hand_over(keys, space);
  if (held > 0) node_->room_freed();
  if (operation == KeyOperation::kRemove) wait_journaled(ssd_wait);
  return held;
}

// Pins a block. If the pin quota is full, the tenant's soft pins give way to any other kind of pin.
bool LocalTransport::pin(const BlockKey& key, bool keep, PinLimit limit) {
  Blocks& blocks = node_->blocks();
  const Namespace& space = session_->space();
  const Nanos deadline = limit.ttl > 0 ? later(monotonic_now(), limit.ttl) : 0;
  if (limit.ttl > 0 && limit.soft) return blocks.table.pin_softly(key, space, deadline);
  blocks.table.free_pin_quota(key, space);
  return limit.ttl > 0 ? session_->pin_until(key, deadline) : session_->pin(key, keep);
}

uint32_t LocalTransport::clear(uint32_t to) {
  const uint32_t version = node_->clear(session_->space(), to);
  wait_journaled();
  return version;
}

// Waits until a restart cannot bring removed blocks back. Throws NotJournaled on timeout.
void LocalTransport::wait_journaled(Nanos timeout) {
  if (!node_->make_removals_last(timeout)) throw NotJournaled();
}

uint32_t LocalTransport::raise_upsert_counter(uint32_t to) {
  Namespace* const counter =
      node_->blocks().namespaces.open(upsert_counter_of(session_->space().digest));
  if (counter == nullptr) throw NotJournaled();  // The node has reached its namespace limit.
  const uint32_t version = node_->clear(*counter, to);
  wait_journaled();
  return version;
}

std::vector<Listed> LocalTransport::list() { return node_->blocks().list(session_->space()); }

namespace {

void add_ssd(const DiskUsage& disk, UsageReport* report) {
  const std::pair<const char*, uint64_t> counts[] = {
      {"ssd_capacity_bytes", disk.capacity_bytes},
      {"ssd_bytes", disk.bytes},
      {"ssd_blocks", disk.blocks},
      {"ssd_admitted_bytes", disk.admitted_bytes},
      {"ssd_written_bytes", disk.written_bytes},
      {"ssd_read_bytes", disk.read_bytes},
      {"ssd_passed_over", disk.passed_over},
      {"ssd_refused", disk.refused},
      {"ssd_daily_bytes", static_cast<uint64_t>(static_cast<double>(disk.written_bytes) * 86'400 /
                                                static_cast<double>(disk.open_s + 1))},
      {"ssd_errors", disk.errors},
      {"ssd_disks", disk.disks},
      {"ssd_disks_off", disk.disks_off},
      {"ssd_on", disk.on ? 1 : 0},
  };
  report->counts.insert(report->counts.end(), std::begin(counts), std::end(counts));
}

}  // namespace

UsageReport LocalTransport::usage() {
  const Namespace& space = session_->space();
  const PoolUsage pool = node_->pool().usage();
  const BlockCounters& counters = node_->blocks().table.counters();
  UsageReport report;
  report.counts = {
      {"blocks", static_cast<uint64_t>(space.blocks.load())},
      {"bytes", static_cast<uint64_t>(space.bytes.load())},
      {"version", space.version.load()},
      {"capacity_bytes", pool.capacity_bytes},
      {"pool_bytes", node_->segment().bytes()},
      {"free_bytes", pool.free_bytes},
      {"taken_bytes", pool.taken_bytes},
      {"largest_free_bytes", uint64_t{pool.largest_free_run} * kFrameBytes},
      {"slots", pool.slots},
      {"granted_blocks", node_->num_granted()},
      {"stuck_bytes", node_->stuck_bytes()},
      {"leased_blocks", node_->blocks().table.num_leased()},
      {"pinned_blocks", node_->blocks().quotas.num_pinned()},
      {"pins_refused", counters.pins_refused.load()},
      {"view_bytes", node_->limits().view_bytes.load()},
      {"view_bytes_max", node_->limits().view_bytes_max},
      {"requested", counters.requested.load()},
      {"hits", counters.hits.load()},
      {"commits", counters.commits.load()},
      {"evictions", counters.evictions.load()},
      {"compacted_bytes", counters.moved_bytes.load()},
      {"kept_blocks", counters.restored_from_pool.load()},
      {"kept_pool_waits", node_->warm_restart().pending() ? 1 : 0},
      {"held_bytes", node_->warm_restart().held_bytes()},
      {"removals", counters.removals.load()},
      {"corrupt", counters.corrupt.load()},
      {"scrubbed", counters.scrubbed.load()},
      {"populating", node_->populating() ? 1 : 0},
  };
  const DiskUsage dead{.disks = node_->dead_disks().size(),
                       .disks_off = node_->dead_disks().size()};
  add_ssd(node_->ssd() == nullptr ? dead : node_->ssd()->usage(), &report);
  report.pages = node_->segment().pages();
  return report;
}

}  // namespace kvstore
