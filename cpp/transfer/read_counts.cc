#include "transfer/read_counts.h"

#include "transfer/transport.h"

namespace kvstore {
namespace {

// Counts a failed read by its cause. A cancelled read is not a failure.
void count_failure(Status status, wire::UnreadBlocks* unread) {
  if (status == Status::kOk || status == Status::kCancelled) return;
  const Unread cause = status == Status::kUnavailable ? Unread::kUnreachable
                       : status == Status::kTimedOut  ? Unread::kTimedOut
                       : status == Status::kMiss      ? Unread::kVanished
                       : status == Status::kCorrupt   ? Unread::kDamaged
                                                      : Unread::kLoadFailed;
  ++(*unread)[static_cast<size_t>(cause)];
}

}  // namespace

ReadCounts::Entry ReadCounts::entry_of(const BlockKey& key) {
  const uint64_t lot = sampling_hash(key);
  std::atomic<uint32_t>& word = awaited_[lot >> (64 - kIndexBits)];
  const uint32_t tag = static_cast<uint32_t>(lot >> (32 - kIndexBits)) & ~kExpectedReadsMax;
  const uint32_t found = word.load(std::memory_order_relaxed);
  return {word, tag, (found & ~kExpectedReadsMax) == tag ? found & kExpectedReadsMax : 0};
}

bool ReadCounts::take(const BlockKey& key) {
  if (!allocated_.load()) return false;
  const Entry entry = entry_of(key);
  if (entry.times > 0) entry.set(entry.times - 1);
  return entry.times > 0;
}

void ReadCounts::matched(Keys keys, size_t hits) {
  if (!allocated_.load()) {
    if (hits == 0) return;
    std::call_once(allocate_once_, [this] {
      awaited_ = std::vector<std::atomic<uint32_t>>(size_t{1} << kIndexBits);
      allocated_.store(true);
    });
  }
  for (const BlockKey& key : keys.first(hits)) {
    const Entry entry = entry_of(key);
    entry.set(std::min(entry.times + 1, kExpectedReadsMax));
  }
  // The remaining keys are misses, so stop expecting the client to read them. Otherwise, one lost
  // block could count both as a miss and as a failed read.
  for (const BlockKey& key : keys.subspan(hits)) {
    if (const Entry entry = entry_of(key); entry.times > 0) entry.set(0);
  }
}

void ReadCounts::looked_up(Keys keys, Statuses statuses, bool chain, bool were_read) {
  if (keys.empty()) return;
  wire::ClientCounters client_counters;
  wire::Looked& looked = client_counters.lookups.emplace_back();
  looked.chain = chain;
  looked.keys.reserve(keys.size());
  std::vector<BlockKey> missed;
  for (size_t i = 0; i < keys.size(); ++i) {
    const bool found = statuses[i] != Status::kMiss && (!chain || missed.empty());
    (found ? looked.keys : missed).push_back(keys[i]);
    if (found) count_failure(statuses[i], &client_counters.unread);
  }
  looked.hits = static_cast<uint32_t>(looked.keys.size());
  looked.keys.insert(looked.keys.end(), missed.begin(), missed.end());
  if (!were_read) matched(looked.keys, looked.hits);
  store_.add_client_counters(std::move(client_counters));
}

void ReadCounts::read(Keys keys, Statuses statuses) {
  if (!allocated_.load()) return;
  wire::UnreadBlocks unread{};
  for (size_t i = 0; i < statuses.size(); ++i) {
    if (take(keys[i])) count_failure(statuses[i], &unread);
  }
  report(unread);
}

std::vector<bool> ReadCounts::leased(Keys keys, const std::vector<bool>& is_leased) {
  std::vector<bool> awaited(is_leased.size());
  uint64_t vanished = 0;
  for (size_t i = 0; i < keys.size(); ++i) {
    if (!take(keys[i])) continue;
    if (i < is_leased.size() && is_leased[i]) {
      awaited[i] = true;
    } else {
      ++vanished;
    }
  }
  add_unread(Unread::kVanished, vanished);
  return awaited;
}

void ReadCounts::read_leased(std::vector<bool>* awaited, size_t first, Statuses statuses) {
  wire::UnreadBlocks unread{};
  for (size_t i = 0; i < statuses.size() && first + i < awaited->size(); ++i) {
    if (statuses[i] == Status::kOk || !(*awaited)[first + i]) continue;
    (*awaited)[first + i] = false;
    count_failure(statuses[i], &unread);
  }
  report(unread);
}

void ReadCounts::add_unread(Unread cause, uint64_t blocks) {
  wire::UnreadBlocks unread{};
  unread[static_cast<size_t>(cause)] = blocks;
  report(unread);
}

void ReadCounts::report(const wire::UnreadBlocks& unread) {
  if (unread != wire::UnreadBlocks{}) store_.add_client_counters({{}, unread});
}

}  // namespace kvstore
