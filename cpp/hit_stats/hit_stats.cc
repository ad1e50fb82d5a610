#include "hit_stats/hit_stats.h"

#include <algorithm>
#include <numeric>

#include "values/timing.h"

namespace kvstore {
namespace {

constexpr size_t kRecordBytesMax = 4096;
constexpr size_t kListBytesMax = size_t{4} << 20;
constexpr Nanos kMarksInPeriod = 10;
constexpr Nanos kLately = 600'000 * kMillisecond;

bool is_remembered_long(const BlockKey& key) {
  return is_sampled(sampling_hash(key), kLongHistoryShift);
}

wire::RecentHitStats counts_of(const HitStats::Space& space) {
  const uint64_t hits = space.dram_hits.load() + space.ssd_hits.load();
  wire::RecentHitStats counts{0, space.prompt_tokens, hits, hits};
  for (const std::atomic<uint64_t>& missed : space.missed) counts.matched += missed.load();
  for (const uint64_t unread : space.unread) counts.found -= unread;
  return counts;
}

wire::MatchCount blocks_of(const HitStats::Space& space) {
  // Writers increment match_requested before match_hits. Reading in the opposite order ensures that
  // the result never has more hits than requests.
  const uint64_t hits = space.match_hits.load();
  return {space.digest, space.match_requested.load(), hits};
}

wire::RecentHitStats recent_of(const HitStats::Space& space, Nanos now) {
  for (const auto& [time, then] : space.marks) {
    if (now - time > timing.master.recent_period) continue;
    const wire::RecentHitStats all = counts_of(space);
    return {
        std::max<Nanos>(0, now - time),
        {all.prompt_tokens.engine - then.prompt_tokens.engine,
         all.prompt_tokens.loaded - then.prompt_tokens.loaded,
         all.prompt_tokens.computed - then.prompt_tokens.computed},
        all.matched - then.matched,
        // Clamp the difference at zero. The hit count can fall, because a hit is taken back when
        // the client fails to read the block.
        all.found - std::min(all.found, then.found)};
  }
  return {};
}

// Returns the namespace's counts at `time`, as closely as its marks tell.
wire::RecentHitStats counts_at(const HitStats::Space& space, Nanos time) {
  const auto at =
      std::ranges::find_if(space.marks, [&](const auto& one) { return one.first >= time; });
  return at == space.marks.end() ? counts_of(space) : at->second;
}

// Adds the marks of `space` to those of `sum`, so that its recent traffic stays recent there.
// REQUIRES: the counts of `space`, whose blocks have this many tokens, are not yet in `sum`.
void merge_marks(HitStats::Space& sum, const HitStats::Space& space, uint64_t tokens, Nanos now) {
  std::vector<Nanos> times;
  times.reserve(sum.marks.size() + space.marks.size());
  for (const auto& [time, then] : sum.marks) times.push_back(time);
  for (const auto& [time, then] : space.marks) times.push_back(time);
  std::ranges::sort(times);
  decltype(sum.marks) marks;
  for (const Nanos time : times) {
    if (now - time > timing.master.recent_period ||
        (!marks.empty() &&
         time - marks.back().first < timing.master.recent_period / kMarksInPeriod))
      continue;
    wire::RecentHitStats& both = marks.emplace_back(time, counts_at(sum, time)).second;
    const wire::RecentHitStats own = counts_at(space, time);
    both.prompt_tokens.add(own.prompt_tokens);
    both.matched += own.matched * tokens;
    both.found += own.found * tokens;
  }
  sum.marks = std::move(marks);
}

}  // namespace

std::shared_ptr<HitStats::Space> HitStats::open(const std::string& digest,
                                                const std::string& record) {
  const std::lock_guard lock(mutex_);
  if (spaces_.size() >= wire::kHitStatsSpacesMax && !spaces_.contains(digest))
    // The table of namespaces is full, so return counters that will not appear in the statistics.
    return std::make_shared<Space>(digest);
  auto at = spaces_.find(digest);
  if (at == spaces_.end()) at = spaces_.emplace(digest, std::make_shared<Space>(digest)).first;
  Space& space = *at->second;
  space.idle_since = kNever;
  if (space.record.empty() && record.size() <= kRecordBytesMax) space.record = record;
  if (space.label == wire::Label{}) space.label = wire::label_in(record);
  return at->second;
}

void HitStats::end_idle(const std::function<bool(const std::string&)>& has_blocks, Nanos idle_for,
                        Nanos now) {
  const std::lock_guard lock(mutex_);
  std::erase_if(spaces_, [&](const auto& row) {
    Space& space = *row.second;
    const bool is_alive = row.second.use_count() > 1 ||
                          space.digest == wire::kDeletedNamespacesId || has_blocks(space.digest) ||
                          describes_live_space(space);
    space.idle_since = is_alive ? kNever : std::min(space.idle_since, now);
    if (is_alive || now - space.idle_since < idle_for) return false;
    add_to_ended(space, now);
    return true;
  });
}

// Returns true if `space` holds the engine settings of a namespace that still exists. A salted
// namespace that a tenant's token has opened is listed under another id than its engine knows.
bool HitStats::describes_live_space(const Space& space) const {
  wire::Hello described;
  described.digest = wire::described_namespace_id(space.record);
  described.tenant = space.label.tenant;
  return !described.digest.empty() &&
         (spaces_.contains(described.digest) || spaces_.contains(wire::digest_of(described)));
}

// Adds an expired namespace's hits and misses to the total for all expired namespaces.
void HitStats::add_to_ended(const Space& space, Nanos now) {
  if (counts_of(space).matched == 0 && space.prompt_tokens == wire::PromptTokens{}) return;
  const wire::MatchCount blocks = blocks_of(space);
  ended_blocks_.requested += blocks.requested;
  ended_blocks_.hits += blocks.hits;
  std::shared_ptr<Space>& sum = spaces_[wire::kDeletedNamespacesId];
  if (sum == nullptr) sum = std::make_shared<Space>(wire::kDeletedNamespacesId);
  // Namespaces have different block sizes, so convert the counts to tokens before adding them up.
  const uint64_t tokens = std::max(1U, space.block_tokens.load());
  merge_marks(*sum, space, tokens, now);
  sum->dram_hits += space.dram_hits * tokens;
  sum->ssd_hits += space.ssd_hits * tokens;
  for (size_t i = 0; i < kNumCauses; ++i) sum->missed[i] += space.missed[i] * tokens;
  for (size_t i = 0; i < kNumUnread; ++i) sum->unread[i] += space.unread[i] * tokens;
  sum->prompt_tokens.add(space.prompt_tokens);
}

void HitStats::mark(Space& space, Nanos now) {
  if (now < space.next_mark.load(std::memory_order_relaxed)) return;
  const std::lock_guard lock(mutex_);
  if (now < space.next_mark.load()) return;
  std::erase_if(space.marks,
                [&](const auto& old) { return now - old.first > timing.master.recent_period; });
  space.marks.emplace_back(now, counts_of(space));
  space.next_mark.store(now + timing.master.recent_period / kMarksInPeriod);
}

void HitStats::count(Space& space, Keys keys, size_t hits, size_t on_disk, Nanos now) {
  space.match_requested += keys.size();
  space.match_hits += hits;
  count_blocks(space, keys, hits, on_disk, now);
}

void HitStats::count_blocks(Space& space, Keys keys, size_t hits, size_t on_disk, Nanos now) {
  if (keys.empty()) return;
  mark(space, now);
  const auto add = [](std::atomic<uint64_t>& sum, uint64_t blocks) {
    if (blocks > 0) sum.fetch_add(blocks, std::memory_order_relaxed);
  };
  add(space.dram_hits, hits - on_disk);
  add(space.ssd_hits, on_disk);
  if (hits < keys.size()) {
    const wire::Explained why = explain(space, keys.subspan(hits), false, now);
    add(space.missed[static_cast<size_t>(why.cause)], why.departed);
    add(space.missed[static_cast<size_t>(Cause::kNotStored)], keys.size() - hits - why.departed);
  }
  curve.add(keys, hits, space.seed, now);
  recorder.add(keys, space.digest, space.seed, now);
}

size_t HitStats::count_lookup(Space& space, Keys keys, size_t hits, bool cut_off, Nanos now) {
  size_t held = hits;
  while (cut_off && held < keys.size() && holdings_.holds(keys[held], space.seed)) ++held;
  count_blocks(space, keys, held, holdings_.count_on_disk(keys.first(held), space.seed), now);
  return held - hits;
}

bool HitStats::add_client_counters(Space& space, const wire::ClientCounters& client_counters,
                                   Nanos now) {
  const auto is_valid = [](const wire::Looked& each) { return each.hits <= each.keys.size(); };
  if (client_counters.num_keys() > wire::kCountedKeysMax ||
      !std::ranges::all_of(client_counters.lookups, is_valid))
    return false;
  space.note_block_tokens(client_counters.block_tokens);
  mark(space, now);
  wire::UnreadBlocks unread = client_counters.unread;
  uint64_t& unreachable = unread[static_cast<size_t>(Unread::kUnreachable)];
  for (const auto& [keys, hits, chain, cut_off] : client_counters.lookups) {
    if (chain) unreachable += count_lookup(space, keys, hits, cut_off, now);
    for (size_t i = 0; !chain && i < keys.size(); ++i)
      unreachable += count_lookup(space, {&keys[i], 1}, i < hits ? 1 : 0, cut_off, now);
  }
  // Never count more failed reads than hits. A client can report more, because some of its hits may
  // have been counted by another master.
  const std::lock_guard lock(mutex_);
  uint64_t left = space.dram_hits.load() + space.ssd_hits.load() -
                  std::reduce(space.unread.begin(), space.unread.end());
  for (size_t i = 0; i < kNumUnread; ++i) {
    const uint64_t blocks = std::min(unread[i], left);
    space.unread[i] += blocks;
    left -= blocks;
  }
  space.prompt_tokens.add(client_counters.prompt_tokens);
  return true;
}

void HitStats::add_unnamed(const BlockKey& key, Cause cause, Nanos now) {
  any_unnamed_.store(true, std::memory_order_relaxed);
  if (cause == Cause::kNodeAway) lost_node_until_.store(now + kLately, std::memory_order_relaxed);
  eviction_records_.add({block_fingerprint(key, 0), cause}, now);
}

bool HitStats::lost_node_lately(Nanos now) const { return now < lost_node_until_.load(); }

std::optional<EvictionRecords::Known> HitStats::find(const Space& space, const BlockKey& key,
                                                     bool named_only) const {
  const auto named = eviction_records_.find(block_fingerprint(key, space.seed));
  if (named_only || !any_unnamed_.load(std::memory_order_relaxed)) return named;
  const auto unnamed = eviction_records_.find(block_fingerprint(key, 0));
  return unnamed && (!named || unnamed->when > named->when) ? unnamed : named;
}

// One missing block makes the rest of a stored prefix unusable. For example, if block 3 of 10 was
// evicted, eviction is blamed for all the misses from block 3 to block 10.
wire::Explained HitStats::explain(const Space& space, Keys missing, bool named_only,
                                  Nanos now) const {
  wire::Explained why;
  if (missing.empty()) return why;
  const Nanos horizon = eviction_records_.horizon(false);
  const auto sampled = std::ranges::find_if(missing, is_remembered_long);
  why.remembers = now - (sampled == missing.end() ? horizon : eviction_records_.horizon(true));
  // is_old returns true if a block was evicted before `horizon`, where the full history begins.
  const auto is_old = [&](const BlockKey& key) {
    const auto known = find(space, key, named_only);
    return known && known->when <= horizon;
  };
  if (!named_only && holdings_.is_away(missing.front())) {
    why.cause = Cause::kNodeAway;
  } else {
    auto known = find(space, missing.front(), named_only);
    // This block's eviction may have been forgotten. Sampled blocks are remembered for longer, so
    // use the record of the next sampled block in the prompt.
    if (!known && sampled != missing.end() && is_old(*sampled))
      known = find(space, *sampled, named_only);
    if (!known) return why;
    why.cause = known->cause;
    why.ago = std::max<Nanos>(0, now - known->when);
  }
  if (why.cause == Cause::kNodeAway && holdings_.is_cleared_since_away(space.digest)) {
    why.cause = Cause::kCleared;
    why.ago = -1;
  }
  // Find the first block of the prompt that was never stored. A binary search works, because
  // engines store a prompt's blocks in order.
  auto end = std::ranges::partition_point(missing.subspan(1), [&](const BlockKey& key) {
    return find(space, key, named_only) || holdings_.holds(key, space.seed) ||
           (!named_only && holdings_.is_away(key));
  });
  // Estimate how much more of the prompt was evicted long ago. Only sampled blocks are remembered
  // for that long, so interpolate between them.
  for (const auto exact = end; end != missing.end();) {
    const auto next = std::find_if(end, missing.end(), is_remembered_long);
    if (next == missing.end() || !is_old(*next)) {
      if (end != exact) end += (next - end) / 2;
      break;
    }
    end = next + 1;
  }
  why.departed = static_cast<uint32_t>(end - missing.begin());
  return why;
}

std::vector<wire::SpaceHitStats> HitStats::spaces(Nanos now, const std::string& tenant) const {
  std::vector<std::pair<uint64_t, const Space*>> by_blocks;
  const std::lock_guard lock(mutex_);
  for (const auto& [digest, space] : spaces_) {
    if (space->record == wire::kAdminToolRecord ||
        (!tenant.empty() && space->label.tenant != tenant))
      continue;
    by_blocks.emplace_back(counts_of(*space).matched, space.get());
  }
  std::ranges::stable_sort(by_blocks, std::greater(), [](const auto& one) { return one.first; });
  std::vector<wire::SpaceHitStats> all;
  size_t bytes = 0;
  for (const auto& [blocks, space] : by_blocks) {
    const std::string record = bytes < kListBytesMax / 4 ? space->record : "";
    bytes += sizeof all[0] + space->label.tenant.size() + space->label.model.size() + record.size();
    if (bytes > kListBytesMax) break;
    all.push_back({space->digest, space->label, record, space->block_tokens.load(),
                   space->dram_hits.load(), space->ssd_hits.load()});
    std::ranges::copy(space->missed, all.back().missed.begin());
    all.back().unread = space->unread;
    all.back().prompt_tokens = space->prompt_tokens;
    all.back().recent = recent_of(*space, now);
  }
  return all;
}

std::vector<wire::MatchCount> HitStats::match_counts() const {
  const std::lock_guard lock(mutex_);
  std::vector<wire::MatchCount> all;
  for (const auto& [digest, space] : spaces_) {
    wire::MatchCount count =
        digest == wire::kDeletedNamespacesId ? ended_blocks_ : blocks_of(*space);
    if (count.requested > 0 && all.size() < wire::kMatchCountsMax) all.push_back(std::move(count));
  }
  return all;
}

void HitStats::merge(std::vector<wire::SpaceHitStats>* sums,
                     std::vector<wire::SpaceHitStats> more) {
  std::map<std::string, size_t> places;
  for (const wire::SpaceHitStats& sum : *sums) places.emplace(sum.digest, places.size());
  for (wire::SpaceHitStats& space : more) {
    const auto at = places.find(space.digest);
    if (at == places.end()) {
      if (sums->size() < wire::kHitStatsSpacesMax) sums->push_back(std::move(space));
      continue;
    }
    wire::SpaceHitStats& sum = (*sums)[at->second];
    sum.block_tokens = std::max(sum.block_tokens, space.block_tokens);
    sum.dram_hits += space.dram_hits;
    sum.ssd_hits += space.ssd_hits;
    for (size_t i = 0; i < kNumCauses; ++i) sum.missed[i] += space.missed[i];
    for (size_t i = 0; i < kNumUnread; ++i) sum.unread[i] += space.unread[i];
    sum.prompt_tokens.add(space.prompt_tokens);
    sum.recent.period = std::max(sum.recent.period, space.recent.period);
    sum.recent.prompt_tokens.add(space.recent.prompt_tokens);
    sum.recent.matched += space.recent.matched;
    sum.recent.found += space.recent.found;
  }
}

}  // namespace kvstore
