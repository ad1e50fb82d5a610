// The SSD as a Tier. It admits blocks, evicts old ones before their room is needed, and
// saves and restores blocks across a restart. disk/ has the regions, the I/O and the journal.
// Threads: any. One of its own evicts, and watches failed disks.
#pragma once

#include <thread>

#include "disk/disks.h"
#include "node/promoter.h"

namespace kvstore {

DiskOptions disk_options(const NodeOptions& options);

class SsdTier final : public Tier {
 public:
  explicit SsdTier(std::unique_ptr<Disks> disks) : disks_(std::move(disks)) {}
  ~SsdTier() override;
  Disks& disks() const { return *disks_; }
  // A start makes the blocks that the disks' journals name known again, in these three steps.
  //   1. begin_restore() gets the lines that belong to no region, and says which journals count.
  //   2. restore() gets their regions, a few at a time, in any order and on any threads.
  //   3. After end_restore(), blocks that were pinned are promoted and pinned once their disk is on.
  std::vector<Disks::Restoring> begin_restore(
      Blocks& blocks, const std::vector<std::optional<JournalTable>>& heads);
  void restore(Blocks& blocks, size_t disk, const RegionLines& lines);
  void end_restore(Blocks& blocks, Promoter& promoter);
  // Writes what is in DRAM, the youngest first, until the deadline, so that a restart finds it.
  // If the pool is kept, only pinned blocks are written.
  // It returns how many pinned blocks are lost, since they were not written.
  uint64_t save(Blocks& blocks, bool pool_is_kept, Nanos deadline);

  void start(TierIndex& index, Callback wake_evictor, Callback room_freed) override;
  bool admits(uint64_t fingerprint, bool reused) override;
  Room reserve(uint64_t length, const Namespace& space, bool caller_waits) override;
  bool commit(TierRef ref, BlockRecord record) override;
  void abort(TierRef ref) override;
  Held holds(TierRef ref, const BlockKey& key, const Namespace& space) const override;
  std::optional<TierBlock> find(TierRef ref, const Namespace* only) const override;
  std::optional<TierBlock> outline(TierRef ref, const Namespace* only) const override;
  RecordUse touch(TierRef ref, Stamp stamp, uint8_t replicas) override;
  void follow(const PlanTerms& terms) override { disks_->follow(terms); }
  void classify(TierRef ref, EvictionClass eviction_class) override;
  void protect(TierRef ref) override;
  void read(std::span<const TierBlock> blocks, const TierReader& reader) override;
  bool evicts(TierRef ref) const override;
  int64_t erase(TierRef ref, bool persisted) override;
  TierStatus status() const override {
    return {disks_->on(), disks_->catch_ups(), disks_->next_victim(), disks_->admits_all(),
            disks_->has_budget()};
  }
  bool behind() const override { return disks_->behind(); }
  uint64_t free_bytes() const override { return disks_->free_bytes(); }
  std::string audit(uint64_t num_indexed) const override { return disks_->audit(num_indexed); }
  TierUsage usage() const override;
  std::vector<uint64_t> ids() const override;
  void begin_run() override;
  void wait_run_durable(Nanos deadline) override;
  std::vector<DiskHistory> histories() const override;
  void remember_membership(uint64_t id) override {
    disks_->note(DiskRuns::kMembershipKey, journal_text(id));
  }
  void persist(const Namespace& space, Change change) override;
  bool wait_durable(Nanos deadline) override { return disks_->wait_journaled(deadline); }
  void hold_back();
  void release() override;
  bool held_back() const override { return start_.load() != Start::kServing; }

 private:
  Regions& disk_of(TierRef ref) const;
  std::optional<TierBlock> block_at(TierRef ref, const Namespace* only, bool with_parts) const;
  void evict(TierIndex& index, const Regions::Leaving& leaving);
  void restore_pins();

  const std::unique_ptr<Disks> disks_;
  JournalTable labels_;        // by digest, from begin_restore() to end_restore()
  std::mutex pins_mutex_;      // It guards the next three.
  std::vector<TierRef> pins_;  // of the last process, which are still to be restored
  Blocks* blocks_ = nullptr;   // until end_restore()
  Promoter* promoter_ = nullptr;
  enum class Start : uint8_t { kHeldBack, kReleased, kServing };
  std::atomic<Start> start_{Start::kServing};
  std::atomic<bool> stopping_{false};
  std::thread thread_;
};

}  // namespace kvstore
