// Recorder supports trace recording. It buffers the prefix matches that a node or master answers,
// until the recording tool fetches them.
// All methods are thread-safe. The class reads no clock: callers pass `now`.
#pragma once

#include <atomic>
#include <memory>
#include <mutex>
#include <span>
#include <utility>

#include "wire/wire_hit_stats.h"

namespace kvstore {

class Recorder {
 public:
  // A Recording runs until its last shared_ptr is dropped. Recorder::mutex_ guards this struct.
  struct Recording {
    wire::Recorded recorded;
    size_t num_names = 0;
  };
  // Starts a recording. Returns null if kRecordingsMax are already running.
  std::shared_ptr<Recording> begin() {
    const std::lock_guard lock(mutex_);
    std::erase_if(recordings_, [](const auto& each) { return each.expired(); });
    if (recordings_.size() == kRecordingsMax) return nullptr;
    auto recording = std::make_shared<Recording>();
    recordings_.push_back(recording);
    any_.store(true);
    return recording;
  }
  void add(std::span<const BlockKey> keys, const std::string& digest, uint64_t seed, Nanos now) {
    if (!any_.load(std::memory_order_relaxed)) return;
    wire::RecordedMatch match{now, digest, std::vector<uint64_t>(keys.size())};
    for (size_t i = 0; i < keys.size(); ++i) match.names[i] = block_fingerprint(keys[i], seed);
    const std::lock_guard lock(mutex_);
    bool any = false;
    for (const auto& each : recordings_) {
      const auto recording = each.lock();
      if (recording == nullptr) continue;
      any = true;
      const size_t names = recording->num_names + keys.size() + kMatchOverheadKeys;
      if (names > wire::kTraceBlockIdsMax) {
        ++recording->recorded.lost;
        continue;
      }
      recording->recorded.matches.push_back(match);
      recording->num_names = names;
    }
    any_.store(any);
  }
  wire::Recorded take(Recording& recording, Nanos now) {
    const std::lock_guard lock(mutex_);
    wire::Recorded recorded = std::exchange(recording, {}).recorded;
    for (wire::RecordedMatch& match : recorded.matches)
      match.time = std::min<Nanos>(0, match.time - now);
    return recorded;
  }

 private:
  static constexpr size_t kRecordingsMax = 4;
  // Each recorded lookup has a fixed memory overhead, which is counted as this many extra keys.
  static constexpr size_t kMatchOverheadKeys = 6;
  std::atomic<bool> any_{false};
  std::mutex mutex_;
  std::vector<std::weak_ptr<Recording>> recordings_;  // mutex_ guards this field.
};

}  // namespace kvstore
