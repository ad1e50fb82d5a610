// This class counts each namespace's cache hits, misses and failed reads at a node or master. It
// passes every prefix lookup on to Curve and Recorder.
//
// Methods are thread-safe unless noted. The class reads no clock: callers pass `now`.
#pragma once

#include "hit_stats/curve.h"
#include "hit_stats/recorder.h"
#include "wire/wire_operators.h"

namespace kvstore {

class HitStats {
 public:
  using Keys = std::span<const BlockKey>;
  // Pass true for `of_master` in a master process. Masters exchange samples of their lookups, so
  // that each can estimate the whole cluster's hit ratio.
  HitStats(const Holdings& holdings, EvictionRecords& eviction_records, bool of_master)
      : curve(holdings, eviction_records, of_master),
        holdings_(holdings),
        eviction_records_(eviction_records) {}

  static constexpr uint32_t kBlockTokensMax = 1 << 20;
  struct Space {
    explicit Space(std::string its_digest) : digest(std::move(its_digest)), seed(seed_of(digest)) {}
    // Sets the number of tokens per block. Only the first value is kept, because a change could
    // make the token counters go backwards.
    void note_block_tokens(uint32_t tokens) {
      uint32_t none = 0;
      if (block_tokens.load(std::memory_order_relaxed) == 0 && tokens <= kBlockTokensMax)
        block_tokens.compare_exchange_strong(none, tokens);
    }
    const std::string digest;
    const uint64_t seed;
    std::atomic<uint32_t> block_tokens{0};
    std::atomic<uint64_t> dram_hits{0}, ssd_hits{0};
    std::array<std::atomic<uint64_t>, kNumCauses> missed{};
    // These counters record how many blocks were requested and found in prefix lookups. They
    // exclude the lookups that engine adapters count themselves and report later.
    std::atomic<uint64_t> match_requested{0}, match_hits{0};
    std::atomic<Nanos> next_mark{0};
    // HitStats::mutex_ guards the fields below.
    wire::Label label;
    // `record` is the namespace's description, from the first client that sent one.
    std::string record;
    wire::UnreadBlocks unread{};
    wire::PromptTokens prompt_tokens;
    // `marks` holds past snapshots of the counters, oldest first, for computing recent statistics.
    std::vector<std::pair<Nanos, wire::RecentHitStats>> marks;
    Nanos idle_since = kNever;
  };
  std::shared_ptr<Space> open(const std::string& digest, const std::string& record = {});
  // Forgets each namespace that has been empty and unused for `idle_for`. Its hits and misses are
  // added to a single total for all forgotten namespaces. Only one thread may call this at a time.
  void end_idle(const std::function<bool(const std::string& digest)>& has_blocks, Nanos idle_for,
                Nanos now);

  // Counts one prefix lookup. `hits` is the number of blocks found, and `on_disk` is how many of
  // those were on SSD.
  void count(Space& space, Keys keys, size_t hits, size_t on_disk, Nanos now);
  // Adds a client's counters. Returns false, and adds nothing, if the message is malformed.
  bool add_client_counters(Space& space, const wire::ClientCounters& client_counters, Nanos now);
  // Returns the length of time that the statistics cover.
  Nanos period(Nanos now) const { return now - eviction_records_.start(); }
  // Explains why the first key in `missing` is not in the store.
  //
  // Set `named_only` to ignore the eviction records whose namespace is unknown. The blocks of lost
  // nodes are then ignored too, because the master does not know their namespace.
  wire::Explained explain(const Space& space, Keys missing, bool named_only, Nanos now) const;
  // Records why a block left the store. Use this method if the block's namespace is unknown.
  void add_unnamed(const BlockKey& key, Cause cause, Nanos now);
  bool lost_node_lately(Nanos now) const;

  // Returns the statistics of a tenant's namespaces, busiest first. An empty `tenant` selects all
  // tenants. The list is truncated to fit one message.
  std::vector<wire::SpaceHitStats> spaces(Nanos now, const std::string& tenant = {}) const;
  // Returns, for each namespace, how many blocks its prefix lookups requested and found. Namespaces
  // without lookups are left out.
  std::vector<wire::MatchCount> match_counts() const;
  // Adds another master's statistics to `sums`, namespace by namespace.
  static void merge(std::vector<wire::SpaceHitStats>* sums, std::vector<wire::SpaceHitStats> more);

  Curve curve;
  Recorder recorder;

 private:
  void count_blocks(Space& space, Keys keys, size_t hits, size_t on_disk, Nanos now);
  // Takes a snapshot of the counters if one is due. Call this before updating the counters.
  void mark(Space& space, Nanos now);
  // REQUIRES: mutex_ is held for the next two methods.
  bool describes_live_space(const Space& space) const;
  void add_to_ended(const Space& space, Nanos now);
  // Counts a lookup that a client has reported. Returns the number of blocks that the client missed
  // only because it could not reach their node.
  size_t count_lookup(Space& space, Keys keys, size_t hits, bool cut_off, Nanos now);
  std::optional<EvictionRecords::Known> find(const Space& space, const BlockKey& key,
                                             bool named_only) const;

  const Holdings& holdings_;
  EvictionRecords& eviction_records_;
  std::atomic<bool> any_unnamed_{false};
  std::atomic<Nanos> lost_node_until_{0};
  mutable std::mutex mutex_;
  std::map<std::string, std::shared_ptr<Space>> spaces_;       // mutex_ guards this field.
  wire::MatchCount ended_blocks_{wire::kDeletedNamespacesId};  // mutex_ guards this field.
};

}  // namespace kvstore
