#include "transfer/get_in_steps.h"

#include <numeric>

namespace kvstore {
namespace {

constexpr uint64_t kSsdStepBytes = uint64_t{8} << 20;
constexpr size_t kStepsAtOnce = 4;
// One SSD read request may fill about 1/8 of the node's DRAM. A get runs four requests at once, so
// it uses at most about half.
constexpr uint64_t kStepLimitDivisor = 2 * kStepsAtOnce;
// The size of an SSD read request grows with the node's DRAM (1/4096 of it, up to 64 MiB). A larger
// host probably has more disks and GPUs to keep busy.
constexpr uint64_t kSsdStepBytesMax = uint64_t{64} << 20, kStepGrowthDivisor = 4096;
// A get from SSD gives up after this long without receiving a block. Waiting longer rarely helps,
// because the node's DRAM is probably full of blocks that cannot be evicted.
constexpr Nanos kStalledAfter = 5'000 * kMillisecond;
constexpr Nanos kLastTouchTimeout = 500 * kMillisecond;
constexpr std::chrono::milliseconds kStepRetryPause{2};

GetOutcome get_sliced(const SteppedNode& node, KeySpan keys, const Memories& blocks,
                      const CallLimits& limits) {
  const Slicing slicing = node.slices(blocks, limits);
  GetOutcome outcome =
      get_in_slices(node.window, slicing, blocks, limits, [&](size_t first, auto& some, auto& own) {
        return node.get_slice(keys.subspan(first, some.size()), some, own);
      });
  // A node that has failed would only delay the get's end.
  if (slicing.next && limits.whole_get != nullptr &&
      std::ranges::max(outcome.statuses) < Status::kUnavailable)
    limits.whole_get->touch_at_end(node.endpoint, node.make_touch());
  return outcome;
}

class Steps {
 public:
  Steps(const SteppedNode& node, KeySpan keys, const Memories& blocks, const CallLimits& limits,
        Nanos timeout, GetOutcome* outcome)
      : node_(node),
        keys_(keys),
        blocks_(blocks),
        limits_(limits),
        time_for_copies_(timeout / 4),
        outcome_(*outcome) {
    limits_.ssd_bytes_max = UINT64_MAX;
    for (size_t i = 0; i < keys.size(); ++i) {
      if (outcome->statuses[i] == kDeferred) left_.insert(left_.end(), i);
    }
  }

  void run() {
    uint64_t bytes = 0;
    for (const size_t item : left_) bytes += blocks_[item].bytes();
    node_.window.run({kStepsAtOnce, bytes}, [this](size_t) { return step(); });
    outcome_.left_on_ssd = unread_status_ == Status::kMiss && !outcome_.too_small &&
                           std::ranges::count(outcome_.statuses, kDeferred) > 0;
    std::ranges::replace(outcome_.statuses, kDeferred, unread_status_);
  }

 private:
  uint64_t step() {
    const std::vector<size_t> items = next_items();
    if (items.empty()) return 0;
    const GetOutcome got =
        get_sliced(node_, pick(keys_, items), pick(std::span(blocks_), items), limits_);
    if (!take(items, got)) std::this_thread::sleep_for(kStepRetryPause);
    return std::max<uint64_t>(1, std::reduce(got.bytes.begin(), got.bytes.end()));
  }

  Nanos time_left() const { return limits_.for_chunk().deadline - monotonic_now(); }

  std::vector<size_t> next_items() {
    const bool stopped = limits_.stopped();
    const std::lock_guard lock(mutex_);
    if (stopped) unread_status_ = Status::kCancelled;
    std::vector<size_t> items;
    if (unread_status_ != Status::kMiss || outcome_.too_small || time_left() <= time_for_copies_)
      return items;
    const uint64_t pool_bytes = node_.endpoint.pool_bytes();
    const uint64_t bytes_max =
        std::min(pool_bytes / kStepLimitDivisor,
                 std::clamp(pool_bytes / kStepGrowthDivisor, kSsdStepBytes, kSsdStepBytesMax));
    for (uint64_t bytes = 0; !left_.empty() && (items.empty() || bytes < bytes_max);
         left_.erase(left_.begin()))
      bytes += blocks_[items.emplace_back(*left_.begin())].bytes();
    return items;
  }

  // Adds one reply to the result of the get. Returns false if the node answered "ask again later"
  // for every block.
  bool take(std::span<const size_t> items, const GetOutcome& got) {
    const std::lock_guard lock(mutex_);
    const bool has_block = std::ranges::count(got.statuses, Status::kOk) > 0;
    if (has_block) limits_.note_progress();
    stall_deadline_ =
        has_block ? kNever : std::min(stall_deadline_, monotonic_now() + kStalledAfter);
    const bool stalled = monotonic_now() > stall_deadline_;
    for (size_t i = 0; i < items.size(); ++i) {
      outcome_.merge(items[i], got, i);
      const Status status = got.statuses[i];
      if (status == kDeferred && !stalled) left_.insert(items[i]);
      if (status == Status::kTimedOut || (status == Status::kUnavailable && !got.revoked))
        unread_status_ = status;
    }
    return std::ranges::count(got.statuses, kDeferred) < std::ssize(items);
  }

  const SteppedNode& node_;
  const KeySpan keys_;
  const Memories& blocks_;
  CallLimits limits_;
  // The last quarter of a get's timeout is reserved for finishing its copies. No new request starts
  // during that time.
  const Nanos time_for_copies_;
  std::mutex mutex_;  // This mutex guards the members below.
  GetOutcome& outcome_;
  std::set<size_t> left_;
  // unread_status_ is the status for any blocks that are still on SSD when the get ends.
  Status unread_status_ = Status::kMiss;
  Nanos stall_deadline_ = kNever;
};

}  // namespace

void WholeGet::touch_at_end(const Endpoint& node, const Touch& touch) {
  const std::lock_guard lock(mutex_);
  nodes_.try_emplace(&node, touch);
}

void WholeGet::begin_steps(const Endpoint& node, const Touch& touch, size_t num_asked,
                           const CallLimits& limits) {
  touch_at_end(node, touch);
  std::unique_lock lock(mutex_);
  const bool is_new = stepping_.insert(&node).second;
  lock.unlock();
  if (is_new && num_asked < keys_.size()) touch(keys_, limits, true);
}

// After a get, LRU would evict the prompt's first blocks first, although they are the most useful.
// This function tells the nodes to evict the prompt from its end instead.
void WholeGet::end(const CallLimits& limits) {
  for (const auto& [node, touch] : nodes_) {
    // Use a short timeout, because this call only updates the eviction order.
    CallLimits brief = limits.for_chunk();
    brief.deadline = std::min(brief.deadline, monotonic_now() + kLastTouchTimeout);
    if (early_end(brief) == Status::kOk) touch(keys_, brief, false);
  }
}

GetOutcome get_in_steps(const SteppedNode& node, KeySpan keys, const Memories& blocks,
                        const CallLimits& limits) {
  const Nanos timeout = limits.for_chunk().deadline - monotonic_now();
  CallLimits first = limits;
  first.ssd_bytes_max = kSsdStepBytes;
  GetOutcome outcome = get_sliced(node, keys, blocks, first);
  if (std::ranges::count(outcome.statuses, kDeferred) == 0) return outcome;
  if (limits.whole_get != nullptr)
    limits.whole_get->begin_steps(node.endpoint, node.make_touch(), keys.size(), limits);
  Steps(node, keys, blocks, limits, timeout, &outcome).run();
  return outcome;
}

}  // namespace kvstore
