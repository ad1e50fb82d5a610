// These messages carry hit statistics and the causes of misses (docs/wire.md, versions 3 to 5).
#pragma once

#include <algorithm>

#include "values/causes.h"
#include "wire/wire_eviction.h"
#include "wire/wire_messages.h"
#include "wire/wire_tenants.h"

namespace kvstore::wire {

inline constexpr uint32_t kHitStatsSpacesMax = 1 << 16;
// The hit statistics of all namespaces that no longer exist are summed under this placeholder id.
inline constexpr const char* kDeletedNamespacesId = "ended";
// A master buffers at most this many samples (keys or lookups) for its hit ratio estimates.
inline constexpr uint32_t kSamplesMax = 1 << 17;
// When recording a trace of lookups, the server buffers at most this many block ids.
inline constexpr uint32_t kTraceBlockIdsMax = 1 << 20;
inline constexpr uint32_t kCountedKeysMax = 2 * kBatchBlocksMax;
// A report of unreachable or failing nodes has at most this many nodes in each list.
inline constexpr uint32_t kComplaintsMax = 4096;

// An `Explain` request asks why a prompt's first missing block is not cached.
struct Explain {
  static constexpr Type kType = Type::kExplain;
  // `keys` holds the prompt's block keys. When asking a master, the client leaves out the cached
  // prefix, so keys[0] is the first missing block.
  std::vector<BlockKey> keys;
  uint16_t ranks = 1;
  // If true, the master said that a node held keys[0], but that node denied having it.
  bool denied = false;
  void fields(auto& c) { c.list(keys)(ranks)(denied); }
};
struct Explained {
  static constexpr Type kType = Type::kExplained;
  // `blocks` is the length of the cached prefix. `on_disk` is how many of its blocks are on SSD.
  uint32_t blocks = 0, on_disk = 0;
  Cause cause = Cause::kNotStored;  // `cause` says why the first missing block is not cached.
  // `departed` estimates how many of the missing blocks were sent to the store earlier. For
  // example, the store may have evicted or refused them.
  uint32_t departed = 0;
  // The event that caused the miss, such as an eviction, happened this many nanoseconds ago. The
  // value is -1 if the time is unknown.
  int64_t ago = -1;
  // `remembers` is how far back the store's history of evictions goes, in nanoseconds.
  int64_t remembers = 0;
  // If true, some node is down or was lost recently, which may explain the miss. This hint is
  // deliberately vague, because a tenant must not learn which blocks a node held.
  bool node_away = false;
  void fields(auto& c) {
    c(blocks)(on_disk)(cause, kNumCauses)(departed)(ago)(remembers)(node_away);
  }
};

// This array counts the cache hits that a client failed to read. It has one entry per cause.
using UnreadBlocks = std::array<uint64_t, kNumUnread>;

// This struct reports one client lookup for the hit statistics.
struct Looked {
  std::vector<BlockKey> keys;
  uint32_t hits = 0;  // `hits` is the number of leading keys that were found.
  // If true, the keys are consecutive blocks of one prompt. If false, the statistics treat each key
  // as a separate lookup.
  bool chain = true;
  // If true, the client could not reach some nodes, and treated their blocks as missing.
  bool cut_off = false;
  void fields(auto& c) { c.list(keys)(hits)(chain)(cut_off); }
};
// PromptTokens counts prompt tokens by the source of their KV: the engine's own cache, the store,
// or computation.
struct PromptTokens {
  uint64_t engine = 0, loaded = 0, computed = 0;
  void fields(auto& c) { c(engine)(loaded)(computed); }
  void add(const PromptTokens& more) {
    engine += more.engine;
    loaded += more.loaded;
    computed += more.computed;
  }
  bool operator==(const PromptTokens&) const = default;
};
// This struct lists the nodes that clients have had trouble with. Each node is identified by its
// epoch, the random id that it picks at startup.
struct Complaints {
  std::vector<uint64_t> unreachable;
  // `blocking` lists the nodes that caused a client's remove or unpin request to fail.
  std::vector<uint64_t> blocking;
  uint64_t failed_removals = 0;
  void fields(auto& c) {
    c.list(unreachable, kComplaintsMax).list(blocking, kComplaintsMax)(failed_removals);
  }
  // A client reaches these nodes, but its puts to them or its loads from them keep failing.
  std::vector<uint64_t> failing_puts{}, failing_loads{};
  void fields6(auto& c) {
    c.list(failing_puts, kComplaintsMax).list(failing_loads, kComplaintsMax);
  }
  void add(const Complaints& more) {
    for (const auto list : {&Complaints::unreachable, &Complaints::blocking,
                            &Complaints::failing_puts, &Complaints::failing_loads}) {
      std::vector<uint64_t>& own = this->*list;
      for (const uint64_t epoch : more.*list) {
        if (own.size() < kComplaintsMax && std::ranges::count(own, epoch) == 0)
          own.push_back(epoch);
      }
    }
    failed_removals += more.failed_removals;
  }
  bool operator==(const Complaints&) const = default;
};
// A client sends ClientCounters to report hits and misses that the server cannot observe. Each
// message covers the time since the previous one.
struct ClientCounters {
  static constexpr Type kType = Type::kClientCounters;
  std::vector<Looked> lookups;
  // `unread` counts the blocks that a lookup found but that the client then failed to read.
  UnreadBlocks unread{};
  uint32_t block_tokens = 0;
  // A client that makes no prefix lookups reports its prompts here, so that the adaptive eviction
  // policy can learn from them.
  std::vector<Prompt> prompts{};
  void fields(auto& c) {
    c.list(lookups, kCountedKeysMax, 10);
    for (uint64_t& count : unread) c(count);
    c(block_tokens).list(prompts, kCountedKeysMax, 5);
    for (Prompt& prompt : prompts) prompt.fields4(c);
  }
  PromptTokens prompt_tokens{};
  Complaints complaints{};
  void fields5(auto& c) { c(prompt_tokens)(complaints); }
  void fields6(auto& c) { complaints.fields6(c); }
  bool empty() const {
    return lookups.empty() && prompts.empty() && unread == UnreadBlocks{} &&
           prompt_tokens == PromptTokens{} && complaints == Complaints{};
  }
  size_t num_keys() const {
    size_t keys = 0;
    for (const Looked& looked : lookups) keys += looked.keys.size();
    for (const Prompt& prompt : prompts) keys += prompt.keys.size();
    return keys;
  }
};
using CountersAdded = Bare<Type::kCountersAdded>;

// RecentHitStats holds one namespace's hit statistics for the last `period` nanoseconds.
struct RecentHitStats {
  int64_t period = 0;
  PromptTokens prompt_tokens;
  // `matched` counts all blocks that were looked up, whether they hit or missed. `found` counts the
  // hits, excluding failed reads.
  uint64_t matched = 0, found = 0;
  void fields(auto& c) { c(period)(prompt_tokens)(matched)(found); }
};

// This struct counts one namespace's cache hits and misses, in blocks.
struct SpaceHitStats {
  std::string digest;
  Label label;
  std::string record;
  // `block_tokens` is the number of tokens per block. It is zero until a client reports it.
  uint32_t block_tokens = 0;
  uint64_t dram_hits = 0, ssd_hits = 0;
  std::array<uint64_t, kNumCauses> missed{};
  void fields(auto& c) {
    c(digest, 32)(label)(record)(block_tokens)(dram_hits)(ssd_hits);
    for (uint64_t& count : missed) c(count);
  }
  UnreadBlocks unread{};  // These blocks counted as hits, but clients failed to read them.
  void fields4(auto& c) {
    for (uint64_t& count : unread) c(count);
  }
  PromptTokens prompt_tokens{};
  RecentHitStats recent{};
  void fields5(auto& c) { c(prompt_tokens)(recent); }
};

// A CurvePoint estimates the hit ratio that the store would have had with a capacity of `bytes`.
struct CurvePoint {
  uint64_t bytes = 0;
  uint32_t hits_ppm = 0;
  // If false, the simulated cache is still warming up, so its hit ratio may rise.
  bool filled = false;
  void fields(auto& c) { c(bytes)(hits_ppm)(filled); }
};
struct LiveCurve {
  uint64_t dram_bytes = 0, ssd_bytes = 0;  // These are the store's current capacities.
  std::string policy;
  // `points` holds the estimated hit ratio at several capacities. It is empty while the cache is
  // still cold.
  std::vector<CurvePoint> points;
  // `held_blocks` estimates how many blocks the store holds when it is full.
  uint64_t held_blocks = 0;
  // `blocks` is the number of blocks that clients looked up during the measurement window.
  uint64_t blocks = 0;
  int64_t window = 0;
  uint8_t shift = 0;  // The cache simulation samples one in 2^shift keys.
  // `real_hits_ppm` is the store's actual hit ratio during the measurement window, in parts per
  // million.
  uint32_t real_hits_ppm = 0;
  void fields(auto& c) {
    c(dram_bytes)(ssd_bytes)(policy, 64).list(points, 64, 13)(held_blocks)(blocks)(window)(shift);
    c(real_hits_ppm);
  }
  // `active_policy` is the eviction policy now in use. The adaptive policy falls back to "lru"
  // whenever it does no better than LRU.
  std::string active_policy{};
  int64_t gain_ppm = 0;  // The gain is the adaptive policy's hit ratio minus LRU's.
  void fields4(auto& c) { c(active_policy, 64)(gain_ppm); }
  // `idle` is the time without any traffic during the measurement window, in nanoseconds.
  int64_t idle = 0;
};
using AskHitStats = Bare<Type::kHitStats>;
struct HitStatsReply {
  static constexpr Type kType = Type::kHitStatsReply;
  std::vector<SpaceHitStats> spaces;
  // `curve` estimates the whole store's hit ratio at other capacities. It is left empty for clients
  // with a tenant token.
  LiveCurve curve;
  void fields(auto& c) { c.list(spaces, kHitStatsSpacesMax, 124)(curve); }
  // `period` is the time that the statistics cover, in nanoseconds. With several masters, it is the
  // longest of their periods.
  int64_t period = 0;
  void fields4(auto& c) {
    c(period);
    curve.fields4(c);
    for (SpaceHitStats& space : spaces) space.fields4(c);
  }
  void fields5(auto& c) {
    for (SpaceHitStats& space : spaces) space.fields5(c);
    c(curve.idle);
  }
};

// SampledMatch holds the sampled keys of one prefix match. Masters exchange these to estimate the
// hit ratio at other capacities.
struct SampledMatch {
  // `time` is in nanoseconds, relative to when this message was sent. It is therefore negative.
  int64_t time = 0;
  uint64_t seed = 0;
  // These fields count how many blocks were requested and missed since the previous sample. They
  // count all blocks, whether sampled or not.
  uint64_t blocks = 0, missed = 0;
  std::vector<BlockKey> keys;
  void fields(auto& c) { c(time)(seed)(blocks)(missed).list(keys); }
};
struct Samples {
  // The sending master proposes to sample one key in 2^shift. All masters adopt the largest
  // proposed shift.
  uint8_t shift = 0;
  std::vector<SampledMatch> matches;
  void fields(auto& c) { c(shift).list(matches, kSamplesMax, 36); }
};

// The first `Record` request of a session starts a trace of prefix lookups. Each later request
// fetches the trace's new entries.
using Record = Bare<Type::kRecord>;
struct RecordedMatch {
  // `time` is in nanoseconds, relative to when this message was sent. It is therefore negative.
  int64_t time = 0;
  std::string digest;
  std::vector<uint64_t> names;
  void fields(auto& c) { c(time)(digest, 32).list(names, kBatchBlocksMax); }
};
struct Recorded {
  static constexpr Type kType = Type::kRecorded;
  std::vector<RecordedMatch> matches;
  // `lost` is the number of lookups missing from the trace because the server's buffer was full.
  uint64_t lost = 0;
  void fields(auto& c) { c.list(matches, kTraceBlockIdsMax, 16)(lost); }
};

}  // namespace kvstore::wire
