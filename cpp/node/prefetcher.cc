#include "node/prefetcher.h"

#include "values/timing.h"

namespace kvstore {
namespace {

// Unread prefetched blocks may fill 1/4 of the pool, and a single batch 1/16.
constexpr uint64_t kPrefetchedShare = 4, kPrefetchBatchShare = 16;
constexpr uint64_t kPrefetchBatchBytes = uint64_t{64} << 20;
// The timeout is short, because a stuck prefetch delays every get that needs the same blocks.
constexpr Nanos kPrefetchTimeout = 1'000 * kMillisecond;
// New prefetch requests are ignored while the queue holds more than this many keys.
constexpr size_t kPrefetchKeysMax = size_t{1} << 20;
constexpr Nanos kPrefetchTtl = 60'000 * kMillisecond;
constexpr std::chrono::milliseconds kUnreadPollInterval{50};

}  // namespace

Prefetcher::Prefetcher(Blocks& blocks, uint64_t pool_bytes, Promote promote)
    : blocks_(blocks),
      unread_bytes_max_(pool_bytes / kPrefetchedShare),
      batch_bytes_max_(std::min(kPrefetchBatchBytes, pool_bytes / kPrefetchBatchShare)),
      promote_(std::move(promote)) {}

// Queues blocks for prefetching. Also marks them as recently used, so that the SSD does not evict
// them while they wait.
void Prefetcher::add(KeySpan keys, const Namespace& space) {
  if (!blocks_.table.any_demoted(keys, space, false)) return;
  const Nanos now = monotonic_now();
  const uint64_t number = blocks_.clock.next(now);
  std::vector<Batch> batches;
  blocks_.stripes.for_keys(keys, space, [&](size_t i, const BlockName& name) {
    const auto block = blocks_.tier_index.use_demoted(name, make_stamp(number, i));
    if (!block || block->record.length > unread_bytes_max_) return true;
    if (batches.empty() || batches.back().bytes + block->record.length > batch_bytes_max_)
      batches.push_back({.space = &space, .since = now});
    batches.back().keys.push_back(name.key);
    batches.back().bytes += block->record.length;
    return true;
  });
  if (batches.empty()) return;
  batches.back().chain.assign(keys.begin(), keys.end());
  const std::lock_guard lock(mutex_);
  if (stopping_.load() || num_waiting_keys_ > kPrefetchKeysMax) return;
  if (!thread_.joinable()) thread_ = std::thread([this] { run(); });
  ++last_request_;
  for (Batch& batch : batches) {
    batch.request = last_request_;
    num_waiting_keys_ += waiting_.emplace_back(std::move(batch)).chain.size();
  }
  wake_.notify_one();
}

void Prefetcher::stop() {
  std::unique_lock lock(mutex_);
  stopping_.store(true);
  wake_.notify_one();
  std::thread thread = std::move(thread_);
  lock.unlock();
  if (thread.joinable()) thread.join();
}

void Prefetcher::run() {
  while (true) {
    std::unique_lock lock(mutex_);
    wake_.wait(lock, [this] { return stopping_.load() || !waiting_.empty(); });
    if (stopping_.load()) return;
    Batch batch = std::move(waiting_.front());
    waiting_.pop_front();
    num_waiting_keys_ -= batch.chain.size();
    lock.unlock();
    try {
      promote(std::move(batch));
    } catch (const std::bad_alloc&) {
      continue;  // Prefetching is optional; the get will promote these blocks itself.
    }
  }
}

void Prefetcher::promote(Batch batch) {
  const CallLimits limits{batch.since + kPrefetchTtl, &stopping_};
  for (keep_demoted(&batch); !has_room(batch.bytes); keep_demoted(&batch)) {
    if (early_end(limits) != Status::kOk || give_way() >= batch.request) return;
    std::this_thread::sleep_for(kUnreadPollInterval);
  }
  if (limits.passed()) return;
  promote_(batch.keys, *batch.space, {monotonic_now() + kPrefetchTimeout, &stopping_});
  touch(std::exchange(batch.chain, {}), *batch.space);
  keep_unread(&batch);
  batch.since = monotonic_now();
  unread_.push_back(std::move(batch));
}

// Marks the whole prompt as recently used. A prefetch may load only the end of a prompt, and LRU
// must not evict the start before the end.
void Prefetcher::touch(KeySpan chain, const Namespace& space) {
  const uint64_t number = blocks_.clock.next(monotonic_now());
  blocks_.stripes.for_keys(chain, space, [&](size_t i, const BlockName& name) {
    blocks_.table.touch(name, make_stamp(number, i), false);
    return true;
  });
}

void Prefetcher::keep_demoted(Batch* batch) const {
  batch->bytes = 0;
  std::erase_if(batch->keys, [&](const BlockKey& key) {
    const auto block = blocks_.tier_index.find_demoted(blocks_.stripes.name(key, *batch->space));
    if (!block) return true;
    batch->bytes += block->record.length;
    return false;
  });
}

void Prefetcher::keep_unread(Batch* batch) const {
  batch->bytes = 0;
  std::erase_if(batch->keys, [&](const BlockKey& key) {
    const auto [stripe, id] = blocks_.stripes.find(blocks_.stripes.name(key, *batch->space));
    if (id == kNotHere || !stripe->entry(id).has(Entry::kUnread)) return true;
    batch->bytes += stripe->header(id).length;
    return false;
  });
}

// Returns whether another `bytes` can be prefetched without exceeding the limit on unread data.
bool Prefetcher::has_room(uint64_t bytes) {
  std::erase_if(unread_, [now = monotonic_now()](const Batch& batch) {
    return batch.keys.empty() || batch.since + kPrefetchTtl < now;
  });
  for (const Batch& batch : unread_) bytes += batch.bytes;
  // A prefetched block stops counting toward the limit once a client has read it. Look for such
  // blocks, starting with the oldest batch.
  for (auto batch = unread_.begin(); bytes > unread_bytes_max_ && batch != unread_.end(); ++batch) {
    const uint64_t before = batch->bytes;
    keep_unread(&*batch);
    if (batch->bytes < before) last_read_ = monotonic_now();
    bytes = bytes - before + batch->bytes;
  }
  return bytes <= unread_bytes_max_;
}

// Gives up the requests whose blocks have long been unread, except the newest request. Returns the
// number of the last one that it has given up, or 0.
uint64_t Prefetcher::give_way() {
  const Nanos long_ago = monotonic_now() - timing.member.unread_prefetch;
  const std::lock_guard lock(mutex_);
  uint64_t given_up = 0;
  for (const Batch& batch : unread_) {
    if (batch.since <= long_ago && batch.request < last_request_) given_up = batch.request;
  }
  if (given_up == 0) return 0;
  // If nothing at all is being read, the waiting requests have probably been aborted too. Only the
  // newest of them stay, as many as fit, so that these need not wait for all the others.
  uint64_t bytes = 0;
  for (auto batch = waiting_.rbegin(); last_read_ <= long_ago && batch != waiting_.rend();
       ++batch) {
    bytes += batch->bytes;
    if (bytes + batch_bytes_max_ > unread_bytes_max_) {
      given_up = std::max(given_up, std::min(batch->request, last_request_ - 1));
      break;
    }
  }
  std::erase_if(unread_, [&](const Batch& batch) { return batch.request <= given_up; });
  for (; !waiting_.empty() && waiting_.front().request <= given_up; waiting_.pop_front())
    num_waiting_keys_ -= waiting_.front().chain.size();
  return given_up;
}

}  // namespace kvstore
