// What matches ask of a node or a master: their hits by tier and misses by cause, for each
// namespace, and the hits that clients could not read. It passes each match on to the curve of hit
// ratios, and to whoever records a trace.
// Threads: any. It reads no clock: `now` is an argument.
#pragma once

#include "hit_stats/curve.h"
#include "hit_stats/recorder.h"
#include "wire/wire_operators.h"

namespace kvstore {

class HitStats {
 public:
  using Keys = std::span<const BlockKey>;
  // `of_master`: other masters may see a part of the matches.
  HitStats(const Holdings& holdings, EvictionRecords& eviction_records, bool of_master)
      : curve(holdings, eviction_records, of_master),
        holdings_(holdings),
        eviction_records_(eviction_records) {}

  static constexpr uint32_t kBlockTokensMax = 1 << 20;
  struct Space {
    explicit Space(std::string its_digest) : digest(std::move(its_digest)), seed(seed_of(digest)) {}
    void note_block_tokens(
        uint32_t tokens) {  // The first counts, so that sums of tokens only grow.
      uint32_t none = 0;
      if (block_tokens.load(std::memory_order_relaxed) == 0 && tokens <= kBlockTokensMax)
        block_tokens.compare_exchange_strong(none, tokens);
    }
    const std::string digest;
    const uint64_t seed;
    std::atomic<uint32_t> block_tokens{0};
    std::atomic<uint64_t> dram_hits{0}, ssd_hits{0};
    std::array<std::atomic<uint64_t>, kNumCauses> missed{};
    std::atomic<Nanos> next_mark{0};
    // Guarded by Demand's mutex.
    wire::Label label;
    std::string record;  // The first one counts.
    wire::UnreadBlocks unread{};
    wire::PromptTokens prompt_tokens;
    // The counts as they were at some moments of the recent period, oldest first.
    std::vector<std::pair<Nanos, wire::RecentHitStats>> marks;
    Nanos idle_since = kNever;
  };
  std::shared_ptr<Space> open(const std::string& digest, const std::string& record = {});
  // Ends the namespaces that have had no blocks, and no holder of their Space, for that long. Their
  // counts stay in one sum. Threads: one at a time.
  void end_idle(const std::function<bool(const std::string& digest)>& has_blocks, Nanos idle_for,
                Nanos now);

  // The first `hits` of the keys were found, and `on_disk` of these on an SSD.
  void count(Space& space, Keys keys, size_t hits, size_t on_disk, Nanos now);
  // Adds what a client has counted. Returns false, and adds nothing, if the tally is malformed.
  bool add_client_counters(Space& space, const wire::ClientCounters& client_counters, Nanos now);
  Nanos period(Nanos now) const { return now - eviction_records_.start(); }  // of the counts
  // Says why the first key is missing. With `named_only` it uses only what is known to be of this
  // namespace: a master does not know whose blocks a lost node had.
  wire::Explained explain(const Space& space, Keys missing, bool named_only, Nanos now) const;
  // Notes a key that has gone from a cluster, and whose namespace is not known.
  void add_unnamed(const BlockKey& key, Cause cause, Nanos now);
  bool lost_node_lately(Nanos now) const;

  // Returns one tenant's or all, the busiest first, as far as one message has room.
  std::vector<wire::SpaceHitStats> spaces(Nanos now, const std::string& tenant = {}) const;
  // Returns the blocks that were asked for and found, for each namespace that has any.
  std::vector<wire::MatchCount> match_counts() const;
  // Adds what other masters have counted.
  static void merge(std::vector<wire::SpaceHitStats>* sums, std::vector<wire::SpaceHitStats> more);

  Curve curve;
  Recorder recorder;

 private:
  void mark(Space& space, Nanos now);     // It precedes each change of the counts.
  void add_to_ended(const Space& space);  // REQUIRES: mutex_ is held.
  // Returns how many of the missed keys are held, but out of the client's reach.
  size_t count_lookup(Space& space, Keys keys, size_t hits, bool cut_off, Nanos now);
  std::optional<EvictionRecords::Known> find(const Space& space, const BlockKey& key,
                                             bool named_only) const;

  const Holdings& holdings_;
  EvictionRecords& eviction_records_;
  std::atomic<bool> any_unnamed_{false};
  std::atomic<Nanos> lost_node_until_{0};
  mutable std::mutex mutex_;
  std::map<std::string, std::shared_ptr<Space>> spaces_;  // guarded by mutex_
  wire::MatchCount ended_blocks_{wire::kEndedSpaces};     // guarded by mutex_
};

}  // namespace kvstore
