// Implements a minimal example of a Tier, which stores blocks on the heap and evicts the oldest.
#pragma once

#include <condition_variable>
#include <map>
#include <thread>

#include "node/tier_index.h"

namespace kvstore {

class MemoryTier final : public Tier {
 public:
  explicit MemoryTier(uint64_t capacity_bytes) : capacity_bytes_(capacity_bytes) {}
  ~MemoryTier() override {
    {
      const std::lock_guard lock(mutex_);
      stopping_ = true;
    }
    changed_.notify_all();
    if (thread_.joinable()) thread_.join();
  }

  void start(TierIndex& index, Callback wake_evictor, Callback room_freed) override {
    thread_ = std::thread([=, this, &index] {
      while (const auto victim = wait_for_victim()) {
        index.lose(*victim, true);
        wake_evictor();
        room_freed();
      }
    });
  }

  bool admits(uint64_t, bool) override { return true; }
  Room reserve(uint64_t length, const Namespace&, bool) override {
    const auto bytes = std::make_shared<std::vector<uint8_t>>(length);
    const std::lock_guard lock(mutex_);
    if (is_full()) return {{}, {}, nullptr, true};
    reserved_[++generation_] = bytes;
    return {{generation_}, *bytes, bytes};
  }
  bool commit(TierRef ref, BlockRecord record) override {
    const std::lock_guard lock(mutex_);
    bytes_ += record.length;
    blocks_[ref.generation] = {std::move(record), reserved_.extract(ref.generation).mapped()};
    changed_.notify_all();
    return true;
  }
  void abort(TierRef ref) override {
    const std::lock_guard lock(mutex_);
    reserved_.erase(ref.generation);
  }

  Held holds(TierRef ref, const BlockKey& key, const Namespace& space) const override {
    const auto block = find(ref, &space);
    const bool same = block && block->record.key == key && block->record.version == space.version;
    return same ? Held::kReadable : Held::kNo;
  }
  std::optional<TierBlock> find(TierRef ref, const Namespace* only) const override {
    const std::lock_guard lock(mutex_);
    const auto at = blocks_.find(ref.generation);
    if (at == blocks_.end() || (only != nullptr && at->second.record.space != &only->digest))
      return std::nullopt;
    return TierBlock{ref, 0, at->second.record};
  }
  RecordUse touch(TierRef ref, Stamp stamp, uint8_t replicas) override {
    const std::lock_guard lock(mutex_);
    const auto at = blocks_.find(ref.generation);
    if (at == blocks_.end()) return {};
    BlockRecord& record = at->second.record;
    const RecordUse before{record.used, record.length, record.replicas};
    record.used = std::max(record.used, stamp);
    record.replicas = std::max(record.replicas, replicas);
    return before;
  }
  void read(std::span<const TierBlock> blocks, const TierReader& reader) override {
    for (size_t i = 0; i < blocks.size() && reader.prepare(i); ++i) {
      std::unique_lock lock(mutex_);
      const auto at = blocks_.find(blocks[i].ref.generation);
      const Bytes bytes = at == blocks_.end() ? nullptr : at->second.bytes;
      lock.unlock();
      bytes == nullptr ? reader.take(i, TierReader::Result::kMissed, {})
                       : reader.take(i, TierReader::Result::kBuffered, *bytes);
    }
  }
  int64_t erase(TierRef ref, bool) override {
    const std::lock_guard lock(mutex_);
    const auto gone = blocks_.extract(ref.generation);
    if (gone.empty()) return 0;
    bytes_ -= gone.mapped().record.length;
    ++num_erased_;
    return static_cast<int64_t>(gone.mapped().record.length);
  }

  TierStatus status() const override { return {true, num_erased_}; }
  bool behind() const override {
    const std::lock_guard lock(mutex_);
    return is_full();
  }
  uint64_t free_bytes() const override {
    const std::lock_guard lock(mutex_);
    return capacity_bytes_ - std::min(capacity_bytes_, bytes_);
  }
  std::string audit(uint64_t num_indexed) const override {
    const std::lock_guard lock(mutex_);
    return blocks_.size() == num_indexed ? "" : "the tier and its index differ in number";
  }

 private:
  using Bytes = std::shared_ptr<std::vector<uint8_t>>;
  struct Block {
    BlockRecord record;
    Bytes bytes;
  };
  bool is_full() const { return bytes_ > capacity_bytes_; }
  std::optional<TierBlock> wait_for_victim() {
    std::unique_lock lock(mutex_);
    changed_.wait(lock, [this] { return stopping_ || is_full(); });
    if (stopping_) return std::nullopt;
    return TierBlock{{blocks_.begin()->first}, 0, blocks_.begin()->second.record};
  }

  const uint64_t capacity_bytes_;
  mutable std::mutex mutex_;  // The mutex guards the members below.
  std::map<uint64_t, Bytes> reserved_;
  std::map<uint64_t, Block> blocks_;  // Blocks are keyed by generation, so the oldest is first.
  uint64_t generation_ = 0, bytes_ = 0;
  std::atomic<uint64_t> num_erased_{0};
  bool stopping_ = false;
  std::condition_variable changed_;
  std::thread thread_;
};

}  // namespace kvstore
