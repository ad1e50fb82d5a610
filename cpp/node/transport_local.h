// LocalTransport implements Transport for a node in the same process, so that put, get and match
// are plain function calls. Each object owns one Session and keeps its Node alive.
// Threads: any.
#pragma once

#include <memory>
#include <span>
#include <string>
#include <vector>

#include "node/node.h"
#include "transfer/gpu_blocks.h"
#include "transfer/group_match.h"

namespace kvstore {

class LocalTransport final : public Transport {
 public:
  // Blocks are checksummed in parts of `part_bytes`; the last part may be shorter.
  LocalTransport(std::shared_ptr<Node> node, const std::string& namespace_digest,
                 uint64_t part_bytes);
  ~LocalTransport() override;
  LocalTransport(const LocalTransport&) = delete;
  LocalTransport& operator=(const LocalTransport&) = delete;

  Node& node() { return *node_; }
  Session& session() { return *session_; }

  const char* name() const override { return "local"; }
  std::string reason() const override { return {}; }
  std::vector<PathReport> paths() override { return {}; }
  bool local() const override { return true; }
  // Returns true if metadata calls never block. On a node with an SSD, they may wait for the disk.
  bool quick() const override { return node_->tier() == nullptr; }
  uint32_t version() override { return session_->space().version.load(); }
  uint64_t pool_bytes() override { return node_->segment().bytes(); }
  uint64_t view_bytes_max() override { return node_->limits().view_bytes_max; }
  Loans& loans() override { return node_->loans(); }
  void use_gpu(const Device& device) override;
  void begin_handovers() override { session_->hands_over.store(true); }
  void evict_by_lru(uint16_t before_wire) override {
    if (wire::kVersionMax < before_wire) session_->by_lru.store(true);
  }
  void set_block_tokens(uint32_t tokens) override { hit_stats_->note_block_tokens(tokens); }
  std::string gpu_path() override { return node_->pin().describe(); }

  PutOutcome put(const PutRequest& request, const Memories& blocks,
                 const CallLimits& limits) override;
  std::shared_ptr<GrantBatch> reserve(const PutRequest& request, const CallLimits& limits) override;
  void reserve_more(GrantBatch& grants, bool chain, const CallLimits& limits) override;
  Status write(GrantBatch& grants, const Memories& blocks, ByteRange range,
               const CallLimits& limits) override;
  // Tries once, without waiting, to reserve the slots that a put still lacks. Returns true if the
  // put needs no more slots.
  bool try_more(GrantBatch& grants, bool chain, bool unwritten);
  PutOutcome commit(GrantBatch& grants, size_t end, Status otherwise) override;
  PutOutcome write_and_commit(GrantBatch& grants, const Memories& blocks,
                              const CallLimits& limits) override {
    return write_then_commit(grants, blocks, limits);
  }
  void end_write(GrantBatch& grants);
  void end_read(LeaseBatch& leases);

  GetOutcome get(KeySpan keys, const Memories& blocks, ByteRange range,
                 const CallLimits& limits) override;
  Matched match(KeySpan keys, size_t skip, uint16_t ranks) override;
  wire::GroupsMatched match_groups(const wire::MatchGroups& question) override;
  std::vector<bool> match_each(KeySpan keys) override { return exists(keys); }
  wire::Explained explain(KeySpan keys, uint16_t ranks) override;
  wire::Watched watch(KeySpan keys) override;
  std::vector<bool> exists(KeySpan keys) override;
  std::shared_ptr<LeaseBatch> lookup(KeySpan keys, size_t skip, bool run) override;
  // Leases the requested blocks. Blocks on the SSD are first loaded into DRAM, and are skipped if
  // they do not arrive by the deadline.
  std::shared_ptr<LeaseBatch> lookup(KeySpan keys, size_t skip, bool run, const CallLimits& limits);
  // Leases the blocks like lookup(), and also marks them as being read. The caller must call
  // end_read(), then release().
  std::shared_ptr<LeaseBatch> lookup_to_read(KeySpan keys, const CallLimits& limits,
                                             const Promoter::OnRead& on_read = {});
  // Returns whether a lookup of these keys would have to wait for the SSD.
  bool any_demoted(KeySpan keys, bool run) const;
  GetOutcome read(LeaseBatch& leases, size_t first, const Memories& blocks, ByteRange range,
                  const CallLimits& limits) override;
  Released release(LeaseBatch& leases) override;
  bool make_view(LeaseBatch& leases) override { return session_->make_view(leases); }
  std::vector<std::span<uint8_t>> view(const LeaseBatch& leases, size_t item) override;
  std::vector<Status> verify(LeaseBatch& leases) override {
    return verify(leases, 0, leases.items.size());
  }
  // Verifies the checksums of the leased blocks with indexes in [first, end).
  std::vector<Status> verify(LeaseBatch& leases, size_t first, size_t end);
  Id ticket(LeaseBatch& leases) override { return session_->ticket(leases); }
  std::shared_ptr<LeaseBatch> redeem(const Id& ticket) override;

  size_t apply(KeyOperation operation, KeySpan keys) override { return apply(operation, keys, 0); }
  // Applies an operation, such as remove or pin, to each key, and returns how many succeeded.
  // `results` and `soft_ttls` receive the outcome for each key (see wire::Applied).
  // `ssd_wait` is the timeout for SSD I/O, or 0 for the default.
  size_t apply(KeyOperation operation, KeySpan keys, Nanos ssd_wait,
               std::vector<uint8_t>* results = nullptr, PinLimit limit = {},
               std::vector<Nanos>* soft_ttls = nullptr);
  size_t pin_for(KeySpan keys, PinLimit limit) override {
    return apply(KeyOperation::kPin, keys, 0, nullptr, limit);
  }
  Removed remove(KeySpan keys) override { return {apply(KeyOperation::kRemove, keys)}; }
  AllNodes* all_nodes() override { return nullptr; }
  size_t replicate(KeySpan, const std::string&, const CallLimits&) override {
    throw_not_a_cluster();
  }
  uint32_t clear(uint32_t to) override;
  // Raises the namespace's upsert counter (values/upsert_counter.h). `to` is the new value, or 0 to
  // add one.
  uint32_t raise_upsert_counter(uint32_t to);
  std::vector<Listed> list() override;
  UsageReport usage() override;
  void add_client_counters(wire::ClientCounters client_counters) override {
    try_add_counters(client_counters);
  }
  // Adds a client's counters to the hit statistics. Returns false if they are malformed.
  bool try_add_counters(const wire::ClientCounters& client_counters);
  wire::HitStatsReply hit_stats() override {
    const HitStats& all = node_->hit_stats();
    return {all.spaces(monotonic_now()), all.curve.read(), all.period(monotonic_now())};
  }
  std::string audit() override { return node_->audit(); }
  bool settle(Nanos deadline) override { return node_->settle(deadline); }
  std::vector<BlockKey> take_evicted() override {
    return node_->blocks().change_log.take_evicted();
  }

  void wake() override { node_->room_freed(); }
  void end() override;

 private:
  // Copies the leased blocks to the caller's memory. If done[i] is set, block i was copied earlier.
  GetOutcome read(LeaseBatch& leases, size_t first, const Memories& blocks, ByteRange range,
                  const CallLimits& limits, const std::vector<bool>& done);
  GetOutcome get_whole(KeySpan keys, const Memories& blocks, ByteRange range,
                       const CallLimits& limits);
  GetOutcome get_step(KeySpan keys, const Memories& blocks, ByteRange range,
                      const CallLimits& limits);
  GpuSlots gpu_slots() { return {node_->segment().data(), node_->pin().bytes(), false, true}; }
  void count_match(KeySpan asked, const Matched& matched);
  Matched leading_run(KeySpan keys, uint16_t ranks);
  bool pin(const BlockKey& key, bool keep, PinLimit limit);
  void wait_journaled(Nanos timeout = 0);

  const std::shared_ptr<Node> node_;
  const std::shared_ptr<Session> session_;
  const std::shared_ptr<HitStats::Space> hit_stats_;
  // Guards changes_ and num_watches_, since a misbehaving client may call watch() concurrently.
  std::mutex watch_mutex_;
  std::shared_ptr<Watches::Changes> changes_;
  uint64_t num_watches_ = 0;
};

}  // namespace kvstore
