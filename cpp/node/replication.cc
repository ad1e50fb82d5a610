#include "node/replication.h"

#include <algorithm>
#include <utility>

namespace kvstore {
namespace {

constexpr uint64_t kPullBytesMax = uint64_t{8} << 20;
// Copies are split into many small transfers, so that client requests never wait long behind one.
constexpr uint64_t kPullsPerSecond = 50;
// The rate limiter saves up at most 20 ms of unused bandwidth for later copies.
constexpr Nanos kRateCredit = 20 * kMillisecond;

}  // namespace

void ReplicationState::join(uint64_t host, uint64_t bytes_per_second) {
  reads_ = std::vector<std::atomic<uint32_t>>(kCounters);
  bytes_per_second_.store(bytes_per_second);
  host_.store(host, std::memory_order_release);
}

// ---- the copy rate -----------------------------------------------------------------------------

uint64_t ReplicationState::pull_bytes() const {
  const uint64_t rate = bytes_per_second_.load();
  return rate == 0 ? kPullBytesMax : std::clamp<uint64_t>(rate / kPullsPerSecond, 1, kPullBytesMax);
}

Nanos ReplicationState::pace(uint64_t bytes, Nanos now) {
  const uint64_t rate = bytes_per_second_.load();
  if (rate == 0) return 0;
  const double seconds = std::min(static_cast<double>(bytes) / static_cast<double>(rate), 3600.0);
  const std::lock_guard lock(mutex_);
  paid_until_ = std::max(paid_until_, now - kRateCredit) + static_cast<Nanos>(seconds * 1e9);
  return std::max<Nanos>(0, paid_until_ - now);
}

std::array<uint64_t, wire::kCopyReasons> ReplicationState::copied_bytes() const {
  std::array<uint64_t, wire::kCopyReasons> bytes{};
  for (size_t i = 0; i < bytes.size(); ++i) bytes[i] = copied_bytes_[i].load();
  return bytes;
}

// ---- hot blocks --------------------------------------------------------------------------------

// Counts a read and returns the new count. Racing threads may lose an increment, which only delays
// the replication of a hot block.
uint32_t ReplicationState::count(uint64_t name) {
  std::atomic<uint32_t>& entry = reads_[name % kCounters];
  const auto tag = static_cast<uint32_t>(name >> 40) << 8;
  const uint32_t before = entry.load(std::memory_order_relaxed);
  const uint32_t reads = (before & ~0xFFU) == tag ? std::min((before & 0xFFU) + 1, 0xFFU) : 1;
  entry.store(tag | reads, std::memory_order_relaxed);
  return reads;
}

void ReplicationState::count_read(const BlockKey& key, uint64_t bytes, uint64_t reader, Nanos now) {
  const auto window = static_cast<uint64_t>(now / timing.copies.hot_window);
  const bool near = count(hash_key(key, reader + window)) == kHotReads;
  const bool busy = count(hash_key(key, window)) == kBusyReads;
  if (!near && !busy) return;
  const std::lock_guard lock(mutex_);
  if (near && hot_.size() < wire::kCandidatesMax) hot_.push_back({key, bytes, reader});
  if (busy && hot_.size() < wire::kCandidatesMax) hot_.push_back({key, bytes, 0});
}

std::vector<wire::HotBlock> ReplicationState::take_hot() {
  const std::lock_guard lock(mutex_);
  return std::exchange(hot_, {});
}

// ---- draining ----------------------------------------------------------------------------------

ReplicationState::Drain ReplicationState::drain() const {
  const std::lock_guard lock(mutex_);
  return drain_;
}

void ReplicationState::begin_drain(Replicas::Scope scope, bool is_final) {
  const std::lock_guard lock(mutex_);
  is_final |= drain_.is_final || scope == Replicas::Scope::kAll;
  drain_ = {++num_drains_,
            std::max(scope, drain_.scope),
            {wire::DrainStage::kRunning},
            is_final,
            drain_.retires};
  moved_ = {};
  draining_.store(true);
}

void ReplicationState::cancel_drain() {
  const std::lock_guard lock(mutex_);
  drain_ = {};
  moved_ = {};
  draining_.store(false);
}

void ReplicationState::note_drain(uint32_t number, const wire::DrainProgress& progress) {
  const std::lock_guard lock(mutex_);
  if (number == 0 || number != drain_.number) return;
  drain_.progress = progress;
  drain_.retires |= drain_.is_final && progress.stage == wire::DrainStage::kDone;
}

void ReplicationState::note_moved(uint64_t scan, std::span<const BlockKey> keys) {
  const std::lock_guard lock(mutex_);
  if (drain_.scope != Replicas::Scope::kAll) return;
  if (std::exchange(moved_in_scan_, scan) != scan) moved_.clear();
  moved_.insert(moved_.end(), keys.begin(), keys.end());
}

std::vector<BlockKey> ReplicationState::take_moved() {
  const std::lock_guard lock(mutex_);
  return std::exchange(moved_, {});
}

ReplicationState::DryRun ReplicationState::dry_run() const {
  const std::lock_guard lock(mutex_);
  return dry_run_;
}

void ReplicationState::begin_dry_run() {
  const std::lock_guard lock(mutex_);
  dry_run_ = {++num_drains_, wire::DrainStage::kRunning};
}

void ReplicationState::end_dry_run(wire::DrainStage stage, const wire::DryRun& result) {
  const std::lock_guard lock(mutex_);
  if (dry_run_.number != 0 && (result.number == 0 || result.number == dry_run_.number))
    dry_run_ = {0, stage, result};
}

}  // namespace kvstore
