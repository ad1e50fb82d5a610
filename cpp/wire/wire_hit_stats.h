// Wires 3 to 5: what matches ask for, and why they miss (docs/wire.md).
#pragma once

#include <algorithm>

#include "values/causes.h"
#include "wire/wire_eviction.h"
#include "wire/wire_messages.h"
#include "wire/wire_tenants.h"

namespace kvstore::wire {

inline constexpr uint32_t kHitStatsSpacesMax = 1 << 16;
// The counts of all namespaces that have ended have this in place of a digest.
inline constexpr const char* kEndedSpaces = "ended";
inline constexpr uint32_t kSamplesMax = 1 << 17;        // keys or matches that wait at one master
inline constexpr uint32_t kRecordedNamesMax = 1 << 20;  // between two polls
inline constexpr uint32_t kCountedKeysMax = 2 * kBatchBlocksMax;
inline constexpr uint32_t kComplaintsMax = 4096;  // nodes in one list

// A master is sent only the keys from the first missing one on.
struct Explain {
  static constexpr Type kType = Type::kExplain;
  std::vector<BlockKey> keys;
  uint16_t ranks = 1;
  bool denied = false;  // The node that the master names for the first key does not have it.
  void fields(auto& c) { c.list(keys)(ranks)(denied); }
};
struct Explained {
  static constexpr Type kType = Type::kExplained;
  uint32_t blocks = 0, on_disk = 0;  // that are held
  Cause cause = Cause::kNotStored;   // of the next one
  uint32_t departed = 0;             // how many of the missing blocks the store has known
  int64_t ago = -1;                  // of the cause, unless that is not known
  int64_t remembers = 0;             // how far back it would have known a cause
  bool node_away = false;            // Only a tenant's token gets this in place of kNodeAway.
  void fields(auto& c) {
    c(blocks)(on_disk)(cause, kNumCauses)(departed)(ago)(remembers)(node_away);
  }
};

using UnreadBlocks = std::array<uint64_t, kNumUnread>;  // by their cause

// A lookup that stands for a match. Unless it is a `chain`, each key is a match of its own.
struct Looked {
  std::vector<BlockKey> keys;
  uint32_t hits = 0;  // the leading keys, which were found
  bool chain = true;
  bool cut_off = false;  // The client cannot reach some nodes, and took their blocks for missing.
  void fields(auto& c) { c.list(keys)(hits)(chain)(cut_off); }
};
// Where engines have got the KV of their prompts' tokens.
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
// What clients have against nodes, which are named by their epochs.
struct Complaints {
  std::vector<uint64_t> unreachable;
  std::vector<uint64_t> blocking;  // Removals have failed at these.
  uint64_t failed_removals = 0;
  void fields(auto& c) {
    c.list(unreachable, kComplaintsMax).list(blocking, kComplaintsMax)(failed_removals);
  }
  void add(const Complaints& more) {
    for (const auto list : {&Complaints::unreachable, &Complaints::blocking}) {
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
// What only a client knows of its hits and misses, since its last Tally.
struct ClientCounters {
  static constexpr Type kType = Type::kClientCounters;
  std::vector<Looked> lookups;
  UnreadBlocks unread{};  // of the hits of these lookups, and of earlier matches
  uint32_t block_tokens = 0;
  std::vector<Prompt> prompts{};  // for the adaptive policy, of a client that makes no matches
  void fields(auto& c) {
    c.list(lookups, kCountedKeysMax, 10);
    for (uint64_t& count : unread) c(count);
    c(block_tokens).list(prompts, kCountedKeysMax, 5);
    for (Prompt& prompt : prompts) prompt.fields4(c);
  }
  PromptTokens prompt_tokens{};
  Complaints complaints{};
  void fields5(auto& c) { c(prompt_tokens)(complaints); }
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

// One namespace's counts during the last `period`.
struct RecentHitStats {
  int64_t period = 0;
  PromptTokens prompt_tokens;
  uint64_t matched = 0, found = 0;  // These are blocks. An unread one does not count as found.
  void fields(auto& c) { c(period)(prompt_tokens)(matched)(found); }
};

// The blocks that one namespace's matches have found and missed.
struct SpaceHitStats {
  std::string digest;
  Label label;
  std::string record;
  uint32_t block_tokens = 0;  // of a matched key; zero if no client has told
  uint64_t dram_hits = 0, ssd_hits = 0;
  std::array<uint64_t, kNumCauses> missed{};
  void fields(auto& c) {
    c(digest, 32)(label)(record)(block_tokens)(dram_hits)(ssd_hits);
    for (uint64_t& count : missed) c(count);
  }
  UnreadBlocks unread{};  // of the hits
  void fields4(auto& c) {
    for (uint64_t& count : unread) c(count);
  }
  PromptTokens prompt_tokens{};
  RecentHitStats recent{};
  void fields5(auto& c) { c(prompt_tokens)(recent); }
};

// The hit ratio that a store of another size would have had.
struct CurvePoint {
  uint64_t bytes = 0;
  uint32_t hits_ppm = 0;
  bool filled = false;  // Otherwise the ratio may still rise.
  void fields(auto& c) { c(bytes)(hits_ppm)(filled); }
};
struct LiveCurve {
  uint64_t dram_bytes = 0, ssd_bytes = 0;  // today's size
  std::string policy;
  std::vector<CurvePoint> points;  // There are none until matched blocks were stored.
  uint64_t held_blocks = 0;        // how many matched blocks today's size holds
  uint64_t blocks = 0;             // that were asked for during `window`
  int64_t window = 0;
  uint8_t shift = 0;           // The sample has one in 2^shift keys.
  uint32_t real_hits_ppm = 0;  // during `window`
  void fields(auto& c) {
    c(dram_bytes)(ssd_bytes)(policy, 64).list(points, 64, 13)(held_blocks)(blocks)(window)(shift);
    c(real_hits_ppm);
  }
  std::string active_policy{};  // `policy`, or "lru" while the adaptive one gains nothing
  int64_t gain_ppm = 0;         // of the adaptive policy over LRU
  void fields4(auto& c) { c(active_policy, 64)(gain_ppm); }
  int64_t idle = 0;  // So much of `window` has passed in pauses of the traffic.
};
using AskHitStats = Bare<Type::kHitStats>;
struct HitStatsReply {
  static constexpr Type kType = Type::kHitStatsReply;
  std::vector<SpaceHitStats> spaces;
  LiveCurve curve;  // It is empty for a tenant's token.
  void fields(auto& c) { c.list(spaces, kHitStatsSpacesMax, 124)(curve); }
  int64_t period = 0;  // since the oldest of the counts began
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

// The sampled keys of one match, as masters pass them to each other.
struct SampledMatch {
  int64_t time = 0;  // It is relative to the sending, and so not positive.
  uint64_t seed = 0;
  uint64_t blocks = 0, missed = 0;  // of all matches since the sampled one before
  std::vector<BlockKey> keys;
  void fields(auto& c) { c(time)(seed)(blocks)(missed).list(keys); }
};
struct Samples {
  uint8_t shift = 0;  // the least that the sender wants
  std::vector<SampledMatch> matches;
  void fields(auto& c) { c(shift).list(matches, kSamplesMax, 36); }
};

// The first of a session begins a recording, and each returns the matches since the last.
using Record = Bare<Type::kRecord>;
struct RecordedMatch {
  int64_t time = 0;  // It is relative to the sending, and so not positive.
  std::string digest;
  std::vector<uint64_t> names;
  void fields(auto& c) { c(time)(digest, 32).list(names, kBatchBlocksMax); }
};
struct Recorded {
  static constexpr Type kType = Type::kRecorded;
  std::vector<RecordedMatch> matches;
  uint64_t lost = 0;  // matches that found the buffer full
  void fields(auto& c) { c.list(matches, kRecordedNamesMax, 16)(lost); }
};

}  // namespace kvstore::wire
