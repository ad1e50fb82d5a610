#include "transfer/group_match.h"

#include <set>

namespace kvstore {
namespace {

// One request may cover this many blocks, summed over all KV groups.
constexpr size_t kMessageBlocksMax = 64 * kBatchBlocksMax;

// A block's key depends on the TP size of the engine that wrote it, so a reader must guess that
// size. This struct holds one guessed size, and rank 0's keys for that size.
struct Guess {
  std::vector<BlockKey> keys;
  uint16_t size;
  std::span<uint16_t> writers;
};
struct GuessedBlock {
  const Guess* guess;
  size_t block;
};

// Filters `left`, keeping the blocks that the store has. If `first` is true, only TP rank 0 is
// checked. If it is false, all the other ranks are checked.
std::vector<GuessedBlock> filter_stored(KeyCalls& store, std::span<const GuessedBlock> left,
                                        bool first) {
  const auto ranks_of = [&](const GuessedBlock& one) {
    return first ? std::pair<uint16_t, uint16_t>(0, 1) : std::pair(uint16_t{1}, one.guess->size);
  };
  std::vector<GuessedBlock> whole;
  while (!left.empty()) {
    std::vector<BlockKey> asked;
    size_t count = 0;
    for (; count < left.size() && asked.size() + left[count].guess->size <= kBatchBlocksMax;
         ++count) {
      for (auto [rank, end] = ranks_of(left[count]); rank < end; ++rank)
        asked.push_back(with_rank(left[count].guess->keys[left[count].block], rank));
    }
    const std::vector<bool> held = asked.empty() ? std::vector<bool>() : store.match_each(asked);
    auto at = held.begin();
    for (const GuessedBlock& one : left.first(count)) {
      const auto shards = std::exchange(at, at + (ranks_of(one).second - ranks_of(one).first));
      if (std::find(shards, at, false) == at) whole.push_back(one);
    }
    left = left.subspan(count);
  }
  return whole;
}

// Finds the TP size that each block was written with. A guessed size is right if all its ranks have
// stored the block. Rank 0 is checked first, which rules out most guesses cheaply.
void try_guesses(KeyCalls& store, const std::vector<Guess>& guesses) {
  std::vector<GuessedBlock> candidates;
  for (const Guess& guess : guesses) {
    for (size_t block = 0; block < guess.writers.size(); ++block) {
      if (guess.writers[block] == 0) candidates.push_back({&guess, block});
    }
  }
  for (const auto& [guess, block] :
       filter_stored(store, filter_stored(store, candidates, true), false)) {
    if (guess->writers[block] == 0) guess->writers[block] = guess->size;
  }
}

}  // namespace

bool fits_message(KeySpan chain, std::span<const wire::Group> groups) {
  const auto is_shard_count = [](uint16_t size) { return size > 0 && size <= kGroupedRanksMax; };
  size_t blocks = 0;
  for (const wire::Group& group : groups) {
    if (group.step == 0 || group.sizes.empty() || group.sizes.size() > wire::kSizesMax ||
        !std::ranges::all_of(group.sizes, is_shard_count))
      return false;
    blocks += chain.size() / group.step;
  }
  return !groups.empty() && groups.size() <= wire::kGroupsMax && blocks <= kMessageBlocksMax;
}

std::vector<BlockKey> keys_of_group(KeySpan chain, const wire::Group& group, Shard shard,
                                    size_t first, size_t end) {
  std::vector<BlockKey> keys(std::min(end, chain.size() / group.step) - first);
  using Words = std::array<uint64_t, 4>;
  const auto mask = std::bit_cast<Words>(group.mask.bytes);
  for (size_t i = 0; i < keys.size(); ++i) {
    auto words = std::bit_cast<Words>(chain[(first + i + 1) * group.step - 1].bytes);
    for (size_t at = 0; at < words.size(); ++at) words[at] ^= mask[at];
    keys[i] = with_shard({std::bit_cast<decltype(BlockKey::bytes)>(words)}, shard);
  }
  return keys;
}

std::vector<wire::Writers> writers_of_groups(size_t chain_blocks,
                                             std::span<const wire::Group> groups, bool counted,
                                             bool gaps, const FindWriters& find) {
  std::vector<wire::Writers> all;
  // `reached` is the position in the prompt's keys at which the first KV group's hits end.
  size_t reached = 0;
  for (const wire::Group& group : groups) {
    const bool is_first = all.empty(), is_prefix = is_first && counted && !gaps;
    std::vector<uint16_t>& writers = all.emplace_back().sizes;
    writers.resize(chain_blocks / group.step);
    const bool is_suffix = !is_first && group.reach > 0;
    const size_t first =
        is_suffix ? (reached - std::min<size_t>(reached, group.reach)) / group.step : 0;
    const size_t end = is_suffix ? reached / group.step : writers.size();
    find(group, first, std::span(writers).subspan(first, end - first), is_prefix);
    if (!is_first) continue;
    const auto gap = std::ranges::find(writers, 0);
    if (is_prefix) std::fill(gap, writers.end(), 0);
    const auto last = std::find_if(writers.rbegin(), writers.rend(), std::identity()).base();
    reached = static_cast<size_t>((gaps ? last : gap) - writers.begin()) * group.step;
  }
  return all;
}

size_t leading_blocks(const wire::Writers& writers, uint16_t size) {
  const auto other = std::ranges::find_if(writers.sizes, [&](uint16_t one) { return one != size; });
  return static_cast<size_t>(other - writers.sizes.begin());
}

bool answers(std::span<const wire::Writers> writers, const wire::MatchGroups& question) {
  return std::ranges::equal(writers, question.groups, [&](const auto& found, const auto& group) {
    return found.sizes.size() == question.keys.size() / group.step;
  });
}

// Keys depend on the writer's tensor-parallel size, which the reader does not know. Each KV group
// therefore lists the sizes to try.
wire::GroupsMatched match_groups_by_keys(KeyCalls& store, const wire::MatchGroups& question,
                                         const MatchFirstGroup& match_first) {
  wire::GroupsMatched matched;
  std::optional<std::set<uint16_t>> found;
  std::vector<Guess> guesses;
  const auto find = [&](const wire::Group& group, size_t first, std::span<uint16_t> writers,
                        bool is_prefix) {
    const auto guess = [&](size_t from, size_t end) {
      for (const uint16_t size : group.sizes) {
        // The first TP size in the list is always tried. To save lookups, skip any other size that
        // had no hits in the first KV group.
        if (found && size != group.sizes.front() && !found->contains(size)) continue;
        guesses.push_back(
            {keys_of_group(question.keys, group, {0, size}, first + from, first + end), size,
             writers.subspan(from, end - from)});
      }
    };
    if (&group != question.groups.data()) return guess(0, writers.size());
    size_t known = 0;
    if (question.counted) {
      const uint16_t size = group.sizes.front();
      const auto keys = keys_of_group(question.keys, group, {0, size});
      const Matched leading = match_first ? match_first(keys) : store.match(keys, 0, size);
      matched.on_disk = static_cast<uint32_t>(leading.on_disk);
      std::fill_n(writers.begin(), known = leading.blocks, size);
    }
    if (is_prefix && known < writers.size() && group.sizes.size() > 1) {
      guess(known, known + 1);
      try_guesses(store, std::exchange(guesses, {}));
    }
    if (!is_prefix || (known < writers.size() && writers[known] != 0)) {
      guess(known, writers.size());
      try_guesses(store, std::exchange(guesses, {}));
    }
    if (group.sizes.size() > 1) found.emplace(writers.begin(), writers.end());
  };
  matched.writers = writers_of_groups(question.keys.size(), question.groups, question.counted,
                                      question.gaps, find);
  try_guesses(store, guesses);
  return matched;
}

}  // namespace kvstore
