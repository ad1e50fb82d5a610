#include "node/node.h"

#include <unistd.h>

#include <algorithm>
#include <random>
#include <utility>

#include "values/fork_aware.h"
#include "values/notices.h"
#include "values/system.h"

namespace kvstore {
namespace {

// An on-demand pool grows whenever fewer than kAheadFrames frames (2 MiB each) are free.
constexpr uint32_t kAheadFrames = 128;
constexpr std::chrono::milliseconds kGrowthPollInterval{20}, kHostMemoryPollInterval{1000};

// Background scrubbing checks at most 16 MiB per second, which costs under 1% of one core.
constexpr std::chrono::milliseconds kScrubPause{250};
[[maybe_unused]] constexpr uint64_t kScrubBytes = uint64_t{4} << 20;
[[maybe_unused]] constexpr uint32_t kScrubBlocks = 1000;

constexpr int kAuditAttempts = 10;
// A put that waits for space polls at this interval, because not every event that frees space sends
// a wakeup.
constexpr Nanos kSpacePollInterval = 10 * kMillisecond;

// Returns a random id, for example for a lease. It uses a per-thread generator, because asking the
// kernel for every id would be too slow.
uint64_t next_random() {
  thread_local std::mt19937_64 generator(random_id().high);
  return generator();
}

}  // namespace

std::shared_ptr<Node> Node::open(const NodeOptions& options, std::string* error,
                                 std::unique_ptr<Tier> tier) {
  Descriptor kept_data;
  std::unique_ptr<Manifest> kept;
  if (options.kept_pool.size() == 2) {
    std::string why;
    kept_data = Descriptor(options.kept_pool[0]);
    kept = WarmRestart::claim(kept_data, Descriptor(options.kept_pool[1]), options, &why);
    if (kept == nullptr) {
      // The previous process's pool is unusable. Free its memory before creating a new pool.
      kept_data.reset();
      add_notice("warning", "the kept pool is not used, and DRAM begins empty: " + why);
    }
  }
  auto segment =
      Segment::create({options.dram_bytes, options.lock_memory, options.grow, options.huge_pages,
                       options.numa, options.host_root, kept_data.fd()},
                      error);
  if (segment == nullptr) return nullptr;
  return {new Node(std::move(segment), std::move(tier), options, std::move(kept)), ForkAware{}};
}

Node::Node(std::unique_ptr<Segment> segment, std::unique_ptr<Tier> tier, const NodeOptions& options,
           std::unique_ptr<Manifest> kept)
    : ssd_wait_(std::max(timing.server.ssd_promote, options.timeout_ns / 4 * 3)),
      dead_disks_(options.dead_disks),
      segment_(std::move(segment)),
      tier_(std::move(tier)),
      pool_(*segment_),
      blocks_(*segment_, pool_, tier_.get(), options, random_id().high, monotonic_now()),
      holdings_(*segment_, pool_, blocks_, options.policy),
      copier_(options.copy_threads),
      dram_bytes_(options.dram_bytes),
      pool_id_(kept != nullptr ? kept->head().pool_id : random_id().low | 1),
      keep_pool_ns_(options.keep_pool_ns),
      grows_(options.grow) {
  limits_.lease = options.lease_ns;
  if (options.grant_ns > 0) limits_.grant = options.grant_ns;
  limits_.view_bytes_max =
      static_cast<uint64_t>(options.view_fraction * static_cast<double>(segment_->bytes()));
  limits_.stuck_bytes_max = segment_->bytes() / 4;
  limits_.random = next_random;
  if (options.in_cluster) limits_.listed_until.store(0);
  limits_.num_needs = &segment_->tail().num_needs;
  if (segment_->has_reserved_pages()) keep_pages_after_death();
  const uint32_t kept_frames =
      kept == nullptr ? 0 : std::min(kept->head().populated_frames, segment_->num_frames());
  pool_.add_frames(0, kept_frames);
  if (kept != nullptr) warm_restart_.take_slots(std::move(kept));
  if (!options.threads) {
    limits_.random = [] { return random_id().high; };
    hit_stats_.curve.stop();
    pool_.add_frames(kept_frames, segment_->num_frames() - kept_frames);
    if (tier_ != nullptr) tier_->start(blocks_.tier_index, [] {}, [] {});
    return;
  }
  blocks_.evictor.set_growing(kept_frames < segment_->num_frames());
  try {
    auto helpers = std::make_unique<Copier>(grows_ ? 1 : segment_->populating_threads());
    populator_ = std::thread(
        [this, kept_frames, helpers = std::move(helpers)] { populate(kept_frames, *helpers); });
    evictor_ = std::thread([this] { evict_in_background(); });
    scrubber_ = std::thread([this] { scrub_in_background(); });
    if (tier_ != nullptr)
      tier_->start(blocks_.tier_index, [this] { wake_evictor(); }, [this] { room_freed(); });
  } catch (...) {
    stop();
    throw;
  }
}

Node::~Node() {
  stop();
  // The SSD tier must be destroyed before the other members, because its thread uses the block
  // index and its pending writes refer to the namespaces.
  tier_.reset();
}

void Node::stop() {
  // Local clients free a crashed node's shared memory. This is a clean shutdown, so tell them to
  // leave the memory alone.
  keep_pages_after_death();
  {
    const std::lock_guard lock(mutex_);
    stopping_ = true;
  }
  prefetcher_.stop();
  hit_stats_.curve.stop();
  evict_.notify_all();
  room_.notify_all();
  scrub_.notify_all();
  grow_.notify_all();
  warm_restart_due_.notify_all();
  for (std::thread* thread : {&populator_, &evictor_, &scrubber_, &warm_restart_thread_}) {
    if (thread->joinable()) thread->join();
  }
}

void Node::prefetch(KeySpan keys, const Namespace& space, const CallLimits& limits) {
  const RoomChange change(*this);
  promoter_.promote(keys, space, false, limits);
  room_freed();
}

void Node::clear_namespace(const std::string& digest, uint32_t version) {
  Namespace* const space = blocks_.namespaces.open(digest);
  // open() fails only for a namespace that this node does not have, so there is nothing to clear.
  if (space == nullptr) return;
  clear(*space, version);
}

size_t Node::drop_stale_namespace(const Namespace& space) {
  const bool has_kept_blocks = warm_restart_.pending();
  warm_restart_.note_removal_of_all(space);
  const size_t dropped = blocks_.table.remove_all(space);
  if (dropped > 0 || has_kept_blocks) blocks_.change_log.note_loss();
  return dropped;
}

uint32_t Node::clear(Namespace& space, uint32_t to) {
  const RoomChange change(*this);
  // A helper namespace uses its version number to count upserts (values/upsert_counter.h). If the
  // count jumps, this node may have missed an upsert, so it drops the objects that could be stale.
  const bool jumps = to > space.version.load() + uint64_t{1};
  if (jumps) blocks_.table.cancel_copies();
  const Namespace* const counted = blocks_.namespaces.find(upsert_counter_of(space.digest));
  if (counted != nullptr && jumps && drop_stale_namespace(*counted) > 0) {
    add_notice("warning",
               "this node has missed upserts, so it has dropped the objects of their namespace");
  }
  const uint32_t version = blocks_.table.clear(space, to);
  room_freed();
  return version;
}

bool Node::make_removals_last(Nanos timeout) {
  // Blocks cannot be removed from a disk that failed at startup. That is safe only if the masters
  // can recognise the disk as stale when it comes back.
  if (tier_ == nullptr) return dead_disks_.empty() || stale_mark_.is_possible.load();
  if (!stale_mark_.is_possible.load())
    return tier_->wait_durable(monotonic_now() + kJournalTimeout);
  const Nanos turn = (timeout > 0 ? std::min(timeout, kJournalTimeout) : kJournalTimeout) / 3;
  for (int i = 0; i < 3 && !stale_mark_.is_stored(); ++i) {
    if (tier_->wait_durable(monotonic_now() + turn)) return true;
    // The removals have not reached the SSD in time, so a restart could bring the blocks back. To
    // prevent that, ask the masters to mark this node's disks as stale (stale_mark.h).
    stale_mark_.want();
  }
  return stale_mark_.is_stored();
}

// Every reply to a put includes these statistics, so they are cached for a millisecond.
NodeLoad Node::load(Nanos now) {
  const std::lock_guard lock(load_mutex_);
  if (now >= load_expires_) {
    load_taken_ = pool_.taken_bytes();
    load_ = blocks_.load(now);
    load_expires_ = now + kMillisecond;
  } else if (load_.free_bytes > 0) {
    // Subtract new allocations from the cached free space, so that clients do not overfill the
    // node.
    const uint64_t taken = std::max(load_taken_, pool_.taken_bytes());
    load_.free_bytes -= std::min(load_.free_bytes, taken - std::exchange(load_taken_, taken));
  }
  load_.draining = replication_.draining();
  load_.spare_bytes = blocks_.spare_bytes(now);
  return load_;
}

void Node::apply(const wire::EvictionPlan& plan, Nanos now) {
  blocks_.hints.apply(plan, now);
  if (!std::ranges::all_of(plan.hints, &wire::EvictionHint::retain)) wake_evictor();
}

std::shared_ptr<Session> Node::open_session(const std::string& namespace_digest,
                                            uint64_t part_bytes) {
  Namespace* const space = blocks_.namespaces.open(namespace_digest);
  const auto part_size = blocks_.namespaces.part_size(part_bytes);
  if (space == nullptr || !part_size) return nullptr;
  auto session = std::make_shared<Session>(blocks_, *space, limits_, part_bytes, *part_size);
  const std::lock_guard lock(mutex_);
  std::erase_if(sessions_, [](const auto& gone) { return gone.expired(); });
  sessions_.push_back(session);
  if (limits_.keeping_pool.load()) kept_sessions_.push_back(session);
  return session;
}

std::vector<std::shared_ptr<Session>> Node::sessions() {
  const std::lock_guard lock(mutex_);
  std::vector<std::shared_ptr<Session>> alive;
  for (const auto& session : sessions_) {
    if (auto held = session.lock()) alive.push_back(std::move(held));
  }
  return alive;
}

std::shared_ptr<LeaseBatch> Node::redeem(const Id& ticket, Session& session) {
  for (const auto& issuer : sessions()) {
    if (&issuer->space() != &session.space()) continue;
    const auto batch = issuer->find_ticket(ticket);
    if (batch != nullptr) return session.adopt(*issuer, *batch, monotonic_now());
  }
  return nullptr;
}

// ---- population --------------------------------------------------------------------------------

// Waits until a growing pool needs more memory. Returns false if the node is stopping.
bool Node::wait_until_growth_needed() {
  const auto needed = [this] {
    return num_sleeping_.load() > 0 || pool_.free_frames() < kAheadFrames ||
           blocks_.evictor.growth_is_wanted();
  };
  std::unique_lock lock(mutex_);
  while (!stopping_ && !needed()) {
    // Wake the threads that wait in settle() for the pool to stop growing.
    if (!std::exchange(growth_paused_, true)) room_.notify_all();
    grow_.wait_for(lock, kGrowthPollInterval);
  }
  growth_paused_ = false;
  return !stopping_;
}

// Returns true once the host has enough free memory to fault in more of the pool. Returns false if
// the node stops first.
bool Node::wait_for_memory(std::string* error) {
  std::string shortage = segment_->shortage();
  if (shortage.empty()) return true;
  // A fixed-size pool fails if host memory is short. Only an on-demand pool waits.
  if (!grows_) {
    *error = "memory has run short since the start: " + shortage;
    return false;
  }
  if (!std::exchange(warned_of_shortage_, true)) {
    add_notice("warning", "the pool stops growing at " + mib_text(pool_.capacity_bytes()) + " of " +
                              mib_text(segment_->bytes()) + " while memory is short: " + shortage);
  }
  stop_growing(std::move(shortage));
  std::unique_lock lock(mutex_);
  do {
    if (grow_.wait_for(lock, kHostMemoryPollInterval, [this] { return stopping_; })) return false;
    lock.unlock();
    shortage = segment_->shortage();
    lock.lock();
  } while (!shortage.empty());
  population_error_.clear();
  blocks_.evictor.set_growing(true);
  return true;
}

void Node::stop_growing(std::string why) {
  {
    const std::lock_guard lock(mutex_);
    population_error_ = std::move(why);
  }
  blocks_.evictor.set_growing(false);
  wake_evictor();
  room_freed();
}

// Faults in the pool's memory, in frames of 2 MiB. After a warm restart, the first `kept_frames`
// frames are already in memory, so they only need to be mapped.
void Node::populate(uint32_t kept_frames, Copier& helpers) {
  constexpr uint32_t kStep = Segment::kFramesPerCheck;
  std::string error;
  for (uint32_t frame = 0, count = 0; frame < segment_->num_frames(); frame += count) {
    const bool is_new = frame >= kept_frames;
    if (is_new && grows_ && !wait_until_growth_needed()) break;
    // Check the host's free memory at regular intervals. The first 2 MiB of the pool need no check,
    // because they are already faulted in.
    if (is_new && frame % kStep == 1 && !wait_for_memory(&error)) break;
    // With several threads, fault in memory in batches. Each batch ends when it is time to check
    // the host's free memory again.
    const uint32_t most = helpers.threads() == 1 ? 1 : kStep - (frame + kStep - 1) % kStep;
    count = std::min(most, (is_new ? segment_->num_frames() : kept_frames) - frame);
    if (!segment_->populate(frame, count, helpers, &error)) break;
    if (is_new) pool_.add_frames(frame, count);
    room_freed();
    const std::lock_guard lock(mutex_);
    if (stopping_) break;
  }
  if (!error.empty()) {
    add_notice(grows_ ? "warning" : "error", "the pool has only " +
                                                 mib_text(pool_.capacity_bytes()) + " of its " +
                                                 mib_text(segment_->bytes()) + ": " + error);
  }
  stop_growing(std::move(error));
}

std::string Node::failure() const {
  const std::lock_guard lock(mutex_);
  return grows_ ? "" : population_error_;
}

// ---- free space ---------------------------------------------------------------------------------

void Node::room_freed() {
  frees_.fetch_add(1);
  // This shortcut cannot lose a wakeup, because RoomWait::sleep() increments num_sleeping_ before
  // it checks frees_.
  if (num_sleeping_.load() == 0) return;
  const std::lock_guard lock(mutex_);
  room_.notify_all();
}

void Node::room_used(uint64_t length) {
  if (blocks_.timed_pins.has_any() && blocks_.timed_pins.end_expired(monotonic_now())) room_freed();
  if (!blocks_.evictor.reserve_full(shape_of(length))) wake_evictor();
}

void Node::wake_evictor() {
  {
    const std::lock_guard lock(mutex_);
    ++refills_wanted_;
  }
  evict_.notify_one();
}

void Node::step() {
  sweep_cleared();
  if (std::exchange(refills_done_, refills_wanted_) != refills_wanted_)
    blocks_.evictor.refill_reserves();
}

void Node::evict_in_background() {
  liveness_.tie_to_this_thread(segment_->tail().liveness);
  std::unique_lock lock(mutex_);
  while (true) {
    evict_.wait(lock, [this] { return stopping_ || refills_wanted_ != refills_done_; });
    if (stopping_) return;
    const uint64_t wanted = refills_wanted_;
    lock.unlock();
    try {
      const RoomChange change(*this);
      blocks_.evictor.refill_reserves();
      room_freed();
    } catch (const std::bad_alloc&) {
      // Wake the puts that wait for space. They will retry the eviction and report any error.
      room_freed();
    }
    lock.lock();
    refills_done_ = wanted;
    room_.notify_all();
  }
}

void Node::sweep_cleared() {
  if (!blocks_.table.needs_sweep()) return;
  try {
    const RoomChange change(*this);
    blocks_.table.sweep_cleared([this] {
      room_freed();
      const std::lock_guard lock(mutex_);
      return stopping_;
    });
  } catch (const std::bad_alloc&) {  // NOLINT(bugprone-empty-catch): the sweep is retried.
  }
  room_freed();
  const std::lock_guard lock(mutex_);
  room_.notify_all();  // Wake the threads that wait in settle() for background work to finish.
}

void Node::end_expired(Nanos now) try {
  if (blocks_.timed_pins.end_expired(now)) room_freed();
  if (shared_copies_.end_expired(now)) room_freed();
  const auto has_blocks = [this](const std::string& digest) {
    const Namespace* const space = blocks_.namespaces.find(digest);
    return space != nullptr && (space->blocks.load() > 0 || space->ssd_bytes.load() > 0);
  };
  hit_stats_.end_idle(has_blocks, timing.master.idle_namespace, now);
  outcomes_.advance(now);
} catch (const std::bad_alloc&) {  // NOLINT(bugprone-empty-catch): the next round tries again.
}

wire::Outcomes Node::total_outcomes() {
  const BlockCounters& blocks = blocks_.table.counters();
  const RoomCounters& room = blocks_.evictor.counters();
  return {blocks.commits.load(), room.refused.load(),     room.dropped.load(),
          room.demoted.load(),   room.not_demoted.load(), blocks.corrupt.load()};
}

wire::NodeHealth Node::health(Nanos now) {
  const int64_t busy_bytes = std::max<int64_t>(0, blocks_.table.busy_bytes());
  const wire::Complaints lasting = complaints_.current(now);
  return {.recent = outcomes_.advance(now),
          .busy_bytes = static_cast<uint64_t>(busy_bytes),
          .puts_failing = !lasting.failing_puts.empty(),
          .loads_failing = !lasting.failing_loads.empty()};
}

// Whichever epochs a client names, its complaint to a node is about that node.
void Node::add_complaints(const wire::Complaints& said, Nanos now) {
  wire::Complaints own;
  if (!said.failing_puts.empty()) own.failing_puts.push_back(0);
  if (!said.failing_loads.empty()) own.failing_loads.push_back(0);
  complaints_.add(own, now);
}

void Node::scrub_in_background() {
  std::unique_lock lock(mutex_);
  while (!scrub_.wait_for(lock, kScrubPause, [this] { return stopping_; })) {
    lock.unlock();
    sweep_cleared();
    end_expired(monotonic_now());
#ifndef __SANITIZE_THREAD__
    // The scrubber reads blocks without a lock, which ThreadSanitizer would report. The race is
    // harmless, because the scrubber ignores blocks that change during the read.
    blocks_.scrubber.scrub(kScrubBytes, kScrubBlocks);
#endif
    lock.lock();
  }
}

// Revokes expired leases. Returns the number of reserved slots and the next lease expiry time.
Node::Outlook Node::look_for_room(Nanos now) {
  Outlook outlook;
  if (shared_copies_.drop_idle()) frees_.fetch_add(1);
  for (const auto& session : sessions()) {
    if (session->revoke_overdue(now) > 0) frees_.fetch_add(1);
    outlook.granted += session->num_granted();
    outlook.lapse = std::min(outlook.lapse, session->first_lapse());
  }
  return outlook;
}

// This function must notice every concurrent put, so it checks the stages of a put in order:
//   1. Reserving slots (num_changes_).
//   2. Writing (`granted`).
//   3. Committing (num_changes_ again).
//   4. Finished (frees()).
bool RoomWait::useless(uint64_t own) {
  const Nanos now = monotonic_now();
  const bool beginning = node_.num_changes_.load() > 0;
  const auto [granted, lapse] = node_.look_for_room(now);
  const bool writing = node_.blocks_.tier_index.behind();
  const bool is_held_back = own == 0 && (pins_lacked_room_ || node_.blocks_.pins_lack_room.load());
  const bool changing =
      beginning || node_.num_changes_.load() > 0 || node_.populating() || writing || is_held_back;
  holds(own);
  const std::lock_guard lock(node_.mutex_);
  if (!changing && lapse == kNever && granted <= node_.granted_to_waiting_ &&
      node_.frees() == frees_) {
    // This put is giving up, so its slots will soon be free. Let the other waiting puts see that
    // now, so that they keep waiting.
    node_.granted_to_waiting_ -= std::exchange(own_, 0);
    return true;
  }
  // Space can become free without a wakeup, so set a timer to check again.
  next_poll_at_ = changing || lapse != kNever ? now + kSpacePollInterval : kNever;
  if (!changing && lapse != kNever) next_poll_at_ = std::max(lapse + 1, next_poll_at_);
  return false;
}

bool RoomWait::overdue(Nanos deadline) const { return demotion_is_overdue(began_, deadline); }

void RoomWait::holds(uint64_t own) {
  const std::lock_guard lock(node_.mutex_);
  node_.granted_to_waiting_ += own - own_;
  own_ = own;
}

void RoomWait::sleep(Nanos deadline) {
  node_.num_sleeping_.fetch_add(1);
  {
    std::unique_lock lock(node_.mutex_);
    node_.room_.wait_until(lock, to_time_point(std::min(deadline, next_poll_at_)),
                           [&] { return node_.frees() != frees_; });
  }
  node_.num_sleeping_.fetch_sub(1);
}

bool Node::settle(Nanos deadline) {
  std::unique_lock lock(mutex_);
  return room_.wait_until(lock, to_time_point(deadline), [this] {
    return (!populating() || growth_paused_) && refills_wanted_ == refills_done_ &&
           !blocks_.table.needs_sweep();
  });
}

std::string Node::describe_shortage(uint64_t length) {
  const PoolUsage usage = pool_.usage();
  std::string text = "pool full: a block needs " + std::to_string(shape_bytes(shape_of(length))) +
                     " bytes, " + mib_text(usage.free_bytes) + " of " +
                     mib_text(usage.capacity_bytes) + " free (longest run " +
                     mib_text(uint64_t{usage.largest_free_run} * kFrameBytes) + "), " +
                     std::to_string(blocks_.quotas.num_pinned()) + " blocks pinned, " +
                     std::to_string(blocks_.table.num_leased()) + " leased, " +
                     mib_text(limits_.view_bytes.load()) + " held by views";
  if (warm_restart_.pending())
    text += "; the blocks preserved across the restart wait for a master";
  const std::lock_guard lock(mutex_);
  if (!population_error_.empty()) text += "; the pool stopped growing: " + population_error_;
  return text;
}

uint64_t Node::num_granted() {
  uint64_t granted = 0;
  for (const auto& session : sessions()) granted += session->num_granted();
  return granted;
}

uint64_t Node::stuck_bytes() {
  uint64_t bytes = 0;
  for (const auto& session : sessions()) bytes += session->stuck_bytes(monotonic_now());
  return bytes;
}

// An audit compares counters that other threads may be changing. That can cause a false mismatch,
// so the audit retries before it reports a problem.
std::string Node::audit() {
  std::string problem;
  for (int look = 0; look < kAuditAttempts; ++look) {
    if (look > 0) std::this_thread::sleep_for(std::chrono::milliseconds(look));
    auto [granted, leased] = warm_restart_.grants_and_leases();
    for (const auto& session : sessions()) leased += session->num_leased();
    granted += num_granted() + late_slots_.count() + shared_copies_.num_slots();
    problem = blocks_.audit(granted, leased);
    if (problem.empty()) return planner_.audit();
  }
  return problem;
}

}  // namespace kvstore
