// SsdTier takes the blocks that DRAM evicts and stores them on SSDs, where they survive a restart.
// The disk layout and I/O are in disk/.
// Threads: any. A background thread frees disk space in advance, and monitors failed disks.
#pragma once

#include <thread>

#include "disk/disks.h"
#include "node/promoter.h"
#include "node/warm_restart.h"

namespace kvstore {

DiskOptions disk_options(const NodeOptions& options);

class SsdTier final : public Tier {
 public:
  explicit SsdTier(std::unique_ptr<Disks> disks) : disks_(std::move(disks)) {}
  ~SsdTier() override;
  Disks& disks() const { return *disks_; }
  // Starts rebuilding the list of SSD blocks from the disks' journals, and returns which journals
  // are valid. Call restore() next, and then end_restore().
  std::vector<Disks::Restoring> begin_restore(
      Blocks& blocks, const std::vector<std::optional<JournalTable>>& heads);
  // Restores the blocks listed in one part of a disk's journal. The parts may be restored in any
  // order and on any thread.
  void restore(Blocks& blocks, size_t disk, const RegionLines& lines);
  // Finishes the restore. Blocks that were pinned at shutdown are loaded into DRAM and pinned again
  // once their disk is online. Until then, the pool keeps room for them (pin_room.h).
  void end_restore(Blocks& blocks, Promoter& promoter, const WarmRestart& warm_restart);
  // Call this after dropping a kept pool, whose pins have needed no other room so far.
  // REQUIRES: end_restore() has run.
  void keep_room_for_pins(bool may_repack);
  // Restores those pins now, unless a kept pool is still hidden. The tier's thread does so too. If a
  // shutdown cuts the restore short, the journal keeps the pins for the next process.
  enum class PinRestore : uint8_t { kDone, kAwaitsKeptPool, kCutShort };
  PinRestore restore_pins();
  // Saves blocks from DRAM to the SSD at shutdown, and returns how many pinned blocks will be lost.
  // In a warm restart (`pool_is_kept`), DRAM survives, so only blocks with a persistent pin are
  // saved. Afterwards the tier takes no blocks, and a second call does nothing.
  uint64_t save(Blocks& blocks, bool pool_is_kept, Nanos deadline);
  // Call begin_restore() first.
  Nanos previous_start() const override { return previous_start_; }

  void start(TierIndex& index, Callback wake_evictor, Callback room_freed) override;
  bool admits(uint64_t fingerprint, bool reused) override;
  Room reserve(uint64_t length, const Namespace& space, bool caller_waits) override;
  bool commit(TierRef ref, BlockRecord record) override;
  void abort(TierRef ref) override;
  Held holds(TierRef ref, const BlockKey& key, const Namespace& space) const override;
  std::optional<TierBlock> find(TierRef ref, const Namespace* only) const override;
  RecordUse touch(TierRef ref, Stamp stamp, uint8_t replicas) override;
  void follow(const PlanTerms& terms) override { disks_->follow(terms); }
  void classify(TierRef ref, EvictionClass eviction_class) override;
  void protect(TierRef ref) override;
  void read(std::span<const TierBlock> blocks, const TierReader& reader) override;
  void note_checksum(TierRef ref, bool is_right) override;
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
  void evict(TierIndex& index, const Regions::Leaving& leaving);
  Regions::Know indexer(Blocks& blocks);
  void keep_room_for(std::span<const TierRef> pins, bool may_repack = false);
  void review_room();
  uint64_t load_and_pin(KeySpan keys, const Namespace& space, bool* may_wait);
  bool must_end_restore() const;
  void stop_thread();

  const std::unique_ptr<Disks> disks_;
  // `labels_` holds each namespace's tenant and model name, as read from the journals at startup.
  // end_restore() applies and clears them.
  JournalTable labels_;
  Nanos previous_start_ = 0;
  std::mutex save_mutex_;
  std::mutex pins_mutex_;  // Guards the members from pins_ to warm_restart_.
  // Lists the blocks that were pinned at the last shutdown and still need to be pinned again.
  std::vector<TierRef> pins_;
  bool is_cut_short_ = false;
  Nanos next_review_at_ = 0;
  // These three pointers are null until end_restore() runs.
  Blocks* blocks_ = nullptr;
  Promoter* promoter_ = nullptr;
  const WarmRestart* warm_restart_ = nullptr;
  AwaitedPins awaited_pins_;
  std::atomic<Nanos> save_deadline_{kNever};
  enum class Start : uint8_t { kHeldBack, kReleased, kServing };
  std::atomic<Start> start_{Start::kServing};
  std::atomic<bool> stopping_{false};
  std::thread thread_;
};

}  // namespace kvstore
