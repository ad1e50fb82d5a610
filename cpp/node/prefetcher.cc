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
    lock.unlock();
    try {
      if (!serve_next() && !drop_aborted() && !serve_early())
        std::this_thread::sleep_for(kUnreadPollInterval);
    } catch (const std::bad_alloc&) {
      // Prefetching is optional; the gets will promote these blocks themselves.
      lock.lock();
      while (!waiting_.empty()) pop_waiting();
    }
  }
}

// REQUIRES: mutex_ is held.
void Prefetcher::pop_waiting() {
  num_waiting_keys_ -= waiting_.front().chain.size();
  waiting_.pop_front();
}

bool Prefetcher::serve_next() {
  std::unique_lock lock(mutex_);
  Batch& next = waiting_.front();
  lock.unlock();
  if (monotonic_now() < next.since + kPrefetchTtl) {
    keep_demoted(&next);
    if (!has_room(next.bytes)) return false;
    promote(next, &unread_);
    if (next.bytes > 0) moved_at_ = monotonic_now();
  }
  lock.lock();
  pop_waiting();
  return true;
}

bool Prefetcher::drop_aborted() {
  const Nanos long_ago = monotonic_now() - timing.member.unread_prefetch;
  const auto is_aborted = [&](const Batch& batch) {
    return batch.since <= long_ago && batch.request < newest_read_;
  };
  // While the queue moves, the read of an early request says nothing about the others.
  if (moved_at_ > long_ago) early_.clear();
  for (Batch& batch : early_) {
    if (keep_unread(&batch)) newest_read_ = std::max(newest_read_, batch.request);
  }
  size_t dropped = std::erase_if(unread_, is_aborted);
  const std::lock_guard lock(mutex_);
  for (; !waiting_.empty() && is_aborted(waiting_.front()); ++dropped) pop_waiting();
  return dropped > 0;
}

// The batch stays in the queue, in case its blocks have been evicted again when its turn comes.
bool Prefetcher::serve_early() {
  const Nanos long_ago = monotonic_now() - timing.member.unread_prefetch;
  if (moved_at_ > long_ago || unread_.empty()) return false;
  Batch* chosen = nullptr;  // This becomes the first unserved batch of the newest request with one.
  std::unique_lock lock(mutex_);
  for (auto batch = waiting_.rbegin(); batch != waiting_.rend(); ++batch) {
    if (chosen != nullptr && batch->request != chosen->request) break;
    if (!batch->was_served_early) chosen = &*batch;
  }
  lock.unlock();
  if (chosen == nullptr || chosen->request <= unread_.back().request) return false;
  std::erase_if(early_, [&](const Batch& batch) {
    return batch.keys.empty() || (batch.since <= long_ago && batch.request < chosen->request);
  });
  Batch batch = *chosen;
  keep_demoted(&batch);
  uint64_t bytes = batch.bytes;
  for (const Batch& other : early_) bytes += other.bytes;
  if (bytes > unread_bytes_max_) return false;
  chosen->was_served_early = true;
  promote(std::move(batch), &early_);
  return true;
}

void Prefetcher::promote(Batch batch, Batches* unread) {
  promote_(batch.keys, *batch.space, {monotonic_now() + kPrefetchTimeout, &stopping_});
  touch(std::exchange(batch.chain, {}), *batch.space);
  batch.since = monotonic_now();
  unread->push_back(std::move(batch));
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

// Forgets the blocks that have been read or evicted, and returns whether any has been read.
bool Prefetcher::keep_unread(Batch* batch) const {
  bool is_read = false;
  batch->bytes = 0;
  std::erase_if(batch->keys, [&](const BlockKey& key) {
    const auto [stripe, id] = blocks_.stripes.find(blocks_.stripes.name(key, *batch->space));
    if (id == kNotHere) return true;
    const bool is_unread = stripe->entry(id).has(Entry::kUnread);
    is_read |= !is_unread;
    batch->bytes += is_unread ? stripe->header(id).length : 0;
    return !is_unread;
  });
  return is_read;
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
    bytes -= batch->bytes;
    if (keep_unread(&*batch)) {
      newest_read_ = std::max(newest_read_, batch->request);
      moved_at_ = monotonic_now();
    }
    bytes += batch->bytes;
  }
  return bytes <= unread_bytes_max_;
}

}  // namespace kvstore
