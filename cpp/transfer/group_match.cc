#include "transfer/group_match.h"

#include <set>

namespace kvstore {
namespace {

constexpr size_t kMessageBlocksMax = 64 * kBatchBlocksMax;  // of all groups

// Returns those of the items whose shards of the ranks [first, end) are all held.
std::vector<size_t> with_shards(KeyCalls& store, KeySpan keys, std::vector<size_t> items,
                                uint16_t first, uint16_t end) {
  if (first == end) return items;
  const size_t ranks = end - first, at_once = kBatchBlocksMax / ranks;
  std::vector<size_t> whole;
  std::vector<BlockKey> asked;
  for (std::span left(items); !left.empty();) {
    const auto some = left.first(std::min(left.size(), at_once));
    left = left.subspan(some.size());
    asked.clear();
    for (const size_t item : some) {
      for (uint16_t rank = first; rank < end; ++rank) asked.push_back(with_rank(keys[item], rank));
    }
    const std::vector<bool> held = store.match_each(asked);
    auto at = held.begin();
    for (const size_t item : some) {
      const auto shards = std::exchange(at, at + static_cast<ptrdiff_t>(ranks));
      if (std::find(shards, at, false) == at) whole.push_back(item);
    }
  }
  return whole;
}

// Sets the size for the blocks that lack a writer. The other ranks are asked only after rank 0.
void find_size(KeyCalls& store, KeySpan keys, uint16_t size, std::span<uint16_t> writers) {
  std::vector<size_t> items;
  for (size_t i = 0; i < writers.size(); ++i) {
    if (writers[i] == 0) items.push_back(i);
  }
  items = with_shards(store, keys, std::move(items), 0, 1);
  for (const size_t item : with_shards(store, keys, std::move(items), 1, size))
    writers[item] = size;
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
  size_t reached = 0;  // by the first group, in keys of the chain
  for (const wire::Group& group : groups) {
    const bool is_first = all.empty(), is_prefix = is_first && counted && !gaps;
    std::vector<uint16_t>& writers = all.emplace_back().sizes;
    writers.resize(chain_blocks / group.step);
    const bool is_tail = !is_first && group.reach > 0;
    const size_t first =
        is_tail ? (reached - std::min<size_t>(reached, group.reach)) / group.step : 0;
    const size_t end = is_tail ? reached / group.step : writers.size();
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

// Other sizes are looked for in one group, and in later ones only if they were found there.
wire::GroupsMatched KeyCalls::match_groups(const wire::MatchGroups& question) {
  wire::GroupsMatched matched;
  std::optional<std::set<uint16_t>> found;
  const auto find = [&](const wire::Group& group, size_t first, std::span<uint16_t> writers,
                        bool is_prefix) {
    const auto try_sizes = [&](size_t from, size_t end) {
      for (const uint16_t size : group.sizes) {
        if (found && size != group.sizes.front() && !found->contains(size)) continue;
        find_size(*this, keys_of_group(question.keys, group, {0, size}, first + from, first + end),
                  size, writers.subspan(from, end - from));
      }
    };
    size_t known = 0;
    if (question.counted && &group == question.groups.data()) {
      const uint16_t size = group.sizes.front();
      const Matched leading = match(keys_of_group(question.keys, group, {0, size}), 0, size);
      matched.on_disk = static_cast<uint32_t>(leading.on_disk);
      std::fill_n(writers.begin(), known = leading.blocks, size);
    }
    const bool may_go_on = known < writers.size() && (!is_prefix || group.sizes.size() > 1);
    if (may_go_on && is_prefix) try_sizes(known, known + 1);
    if (may_go_on && (!is_prefix || writers[known] != 0)) try_sizes(known, writers.size());
    if (!found && group.sizes.size() > 1) found.emplace(writers.begin(), writers.end());
  };
  matched.writers = writers_of_groups(question.keys.size(), question.groups, question.counted,
                                      question.gaps, find);
  return matched;
}

}  // namespace kvstore
