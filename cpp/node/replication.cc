#include "node/replication.h"

#include <algorithm>
#include <unordered_set>
#include <utility>

namespace kvstore {
namespace {

constexpr uint64_t kPullBytesMax = uint64_t{8} << 20;
constexpr uint64_t kPullsPerSecond = 50;          // Short pulls keep clients' waits short.
constexpr Nanos kRateCredit = 20 * kMillisecond;  // A copy's own time counts towards its pause.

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

// Two threads may lose a count between them, which only delays a copy.
uint32_t ReplicationState::count(uint64_t name) {
  std::atomic<uint32_t>& entry = reads_[name % kCounters];
  const auto tag = static_cast<uint32_t>(name >> 40) << 8;
  const uint32_t before = entry.load(std::memory_order_relaxed);
  const uint32_t reads = (before & ~0xFFU) == tag ? std::min((before & 0xFFU) + 1, 0xFFU) : 1;
  entry.store(tag | reads, std::memory_order_relaxed);
  return reads;
}

void ReplicationState::count_read(const BlockKey& key, uint64_t bytes, uint64_t reader, Nanos now) {
  const auto window = static_cast<uint64_t>(now / timing.hot_window);
  const bool near = count(hash_key(key, reader + window)) == kHotReads;
  const bool busy = count(hash_key(key, window)) == kBusyReads;
  if (!near && !busy) return;
  const std::lock_guard lock(mutex_);
  if (near && hot_.size() < wire::kOffersMax) hot_.push_back({key, bytes, reader});
  if (busy && hot_.size() < wire::kOffersMax) hot_.push_back({key, bytes, 0});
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

void ReplicationState::begin_drain(Replicas::Scope scope) {
  const std::lock_guard lock(mutex_);
  drain_ = {++num_drains_, scope, {wire::DrainStage::kRunning}};
  if (scope == Replicas::Scope::kAll) outcome_ = Outcome::kOpen;
  draining_.store(true);
}

void ReplicationState::cancel_drain() {
  const std::lock_guard lock(mutex_);
  drain_ = {};
  sent_ = {};
  round_begin_ = 0;
  draining_.store(false);
}

// Each round orders again what has not arrived, so the last round names such blocks. But it orders
// nothing for a destination without room, and so only as many of the youngest count as were copied.
static void keep_arrived(std::vector<ReplicationState::Moved>& sent, size_t last_round,
                         uint64_t copied) {
  std::unordered_set<uint64_t> left;
  for (const auto& block : std::span(sent).subspan(last_round)) left.insert(hash_key(block.key, 0));
  std::erase_if(sent, [&](const auto& block) { return left.contains(hash_key(block.key, 0)); });
  if (sent.size() > copied) sent.erase(sent.begin() + static_cast<ptrdiff_t>(copied), sent.end());
}

void ReplicationState::note_drain(uint32_t number, const wire::DrainProgress& progress) {
  const std::lock_guard lock(mutex_);
  if (number == 0 || number != drain_.number) return;
  drain_.progress = progress;
  using enum wire::DrainStage;
  // The drain of a stop covers only DRAM. It can show that the copies are gone, and no more.
  const bool whole = drain_.scope == Replicas::Scope::kAll;
  if (whole && progress.stage == kDone) {
    if (progress.left > 0 && outcome_ == Outcome::kOpen)
      keep_arrived(sent_, std::exchange(round_begin_, 0), progress.moved);
    outcome_ = progress.left == 0 ? Outcome::kAllMoved : Outcome::kSomeLeft;
  } else if (whole || progress.stage == kNoDestination || progress.stage == kFailed) {
    outcome_ = Outcome::kOpen;
  }
}

void ReplicationState::note_copy_round() {
  const std::lock_guard lock(mutex_);
  if (drain_.scope == Replicas::Scope::kAll) round_begin_ = sent_.size();
}

// A pinned block is left out, since the destination may have refused it.
void ReplicationState::note_sent(std::span<const LentBlock> blocks) {
  if (!draining()) return;
  const std::lock_guard lock(mutex_);
  if (drain_.scope != Replicas::Scope::kAll || drain_.progress.stage != wire::DrainStage::kRunning)
    return;
  for (const LentBlock& block : blocks) {
    if (!block.about.kept) sent_.push_back({block.about.key, block.space});
  }
}

std::vector<ReplicationState::Moved> ReplicationState::take_moved() {
  const std::lock_guard lock(mutex_);
  std::vector<Moved> moved = std::exchange(sent_, {});
  round_begin_ = 0;
  if (outcome_ == Outcome::kOpen) return {};
  return moved;
}

}  // namespace kvstore
