// OtherMasters holds what the cluster's other masters have seen: their hit statistics, and the
// nodes that their clients had trouble with. Masters do not connect to each other, so the nodes
// relay this data (member/match_relay.h).
//
// All methods are thread-safe. The class reads no clock: callers pass `now`.
#pragma once

#include <algorithm>
#include <atomic>
#include <cstdint>
#include <map>
#include <mutex>
#include <numeric>
#include <string>
#include <vector>

#include "values/timing.h"
#include "values/types.h"
#include "wire/wire_operators.h"

namespace kvstore {

class OtherMasters {
 public:
  struct Counts {
    uint64_t requested = 0, hits = 0;
  };

  // Returns true when this master is due to share its statistics with the other masters. Only one
  // caller per interval gets true.
  bool is_time_to_send(Nanos now) {
    Nanos due = send_at_.load();
    return now >= due && send_at_.compare_exchange_strong(due, now + timing.master.share_counts);
  }

  // Stores another master's statistics, which a node has relayed. `version` is that node's wire
  // version.
  void add(const wire::MasterMatches& matches, uint16_t version, Nanos now) {
    const std::lock_guard lock(mutex_);
    std::erase_if(masters_, [&](const auto& each) {
      return now - each.second.heard > timing.master.shared_counts_ttl;
    });
    Master& master = masters_[matches.master];
    master.heard = now;
    master.slow = matches.slow;
    master.period = matches.period;
    // Several nodes may forward the same statistics. Prefer nodes of wire version 5 or later,
    // because older nodes leave out some fields.
    if (version >= 5) master.ignore_old_relays_until = now + timing.master.shared_counts_ttl;
    if (version >= 5 || now >= master.ignore_old_relays_until) {
      master.complaints = matches.complaints;
      if (total(matches.hit_stats) >= total(master.hit_stats)) master.hit_stats = matches.hit_stats;
    }
    uint64_t requested = 0;
    for (const wire::MatchCount& count : matches.counts) requested += count.requested;
    // Updates can arrive out of order. A lower total means an older update, so ignore it.
    if (requested < master.requested) return;
    master.requested = requested;
    master.by_namespace.clear();
    for (const wire::MatchCount& count : matches.counts)
      master.by_namespace[count.digest] = {count.requested, count.hits};
  }

  // Returns the match counts summed over the other masters, keyed by namespace digest.
  std::map<std::string, Counts> sums(Nanos now) const {
    std::map<std::string, Counts> all;
    const std::lock_guard lock(mutex_);
    for (const auto& [name, master] : masters_) {
      if (now - master.heard > timing.master.shared_counts_ttl) continue;
      for (const auto& [digest, counts] : master.by_namespace) {
        all[digest].requested += counts.requested;
        all[digest].hits += counts.hits;
      }
    }
    return all;
  }

  // Returns when each other master's statistics last arrived, by the master's name.
  std::map<uint64_t, Nanos> heard_at() const {
    std::map<uint64_t, Nanos> all;
    const std::lock_guard lock(mutex_);
    for (const auto& [name, master] : masters_) all[name] = master.heard;
    return all;
  }

  bool any(Nanos now) const {
    const std::lock_guard lock(mutex_);
    return std::ranges::any_of(masters_, [&](const auto& each) {
      return now - each.second.heard <= timing.master.shared_counts_ttl;
    });
  }
  // Returns the other masters' hit statistics, one entry per master. Hit-ratio curves are omitted.
  std::vector<wire::HitStatsReply> hit_stats(Nanos now) const {
    std::vector<wire::HitStatsReply> all;
    const std::lock_guard lock(mutex_);
    for (const auto& [name, master] : masters_) {
      if (now - master.heard <= timing.master.shared_counts_ttl)
        all.push_back({master.hit_stats, {}, master.period});
    }
    return all;
  }

  bool considers_slow(uint64_t epoch, Nanos now) const {
    const std::lock_guard lock(mutex_);
    return std::ranges::any_of(masters_, [&](const auto& each) {
      return now - each.second.heard <= timing.master.shared_counts_ttl &&
             std::ranges::count(each.second.slow, epoch) > 0;
    });
  }

  void add_complaints(wire::Complaints* sum, Nanos now) const {
    const std::lock_guard lock(mutex_);
    for (const auto& [name, master] : masters_) {
      if (now - master.heard <= timing.master.shared_counts_ttl) sum->add(master.complaints);
    }
  }

 private:
  struct Master {
    Nanos heard = 0, period = 0, ignore_old_relays_until = 0;
    wire::Complaints complaints;
    // `requested` is the total number of blocks that the master's clients have looked up.
    uint64_t requested = 0;
    std::map<std::string, Counts> by_namespace;
    // The master's clients consider these nodes slow. Each entry is a node's id (epoch).
    std::vector<uint64_t> slow;
    std::vector<wire::SpaceHitStats> hit_stats;
  };
  static uint64_t total(const std::vector<wire::SpaceHitStats>& spaces) {
    uint64_t blocks = 0;
    for (const wire::SpaceHitStats& space : spaces)
      blocks +=
          std::reduce(space.missed.begin(), space.missed.end(), space.dram_hits + space.ssd_hits);
    return blocks;
  }
  std::atomic<Nanos> send_at_{0};
  mutable std::mutex mutex_;
  std::map<uint64_t, Master> masters_;  // mutex_ guards this field.
};

}  // namespace kvstore
