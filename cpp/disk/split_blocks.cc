#include "disk/split_blocks.h"

#include <algorithm>
#include <utility>

namespace kvstore {

bool SplitBlocks::Split::is_complete() const {
  uint64_t end = 0;
  for (const Fragment& fragment : fragments) {
    if (fragment.start != end) return false;
    end += fragment.length;
  }
  return end == length;
}

uint32_t SplitBlocks::add(Split split) {
  do {
    ++last_number_;
  } while (last_number_ == 0 || splits_.contains(last_number_));
  splits_.emplace(last_number_, std::move(split));
  return last_number_;
}

RegionTable::Fragment SplitBlocks::describe(uint32_t number, ReuseOrder::Block fragment) const {
  const Split& split = at(number);
  return {split.id, std::ranges::find(split.fragments, fragment, &Fragment::at)->start,
          split.length};
}

uint32_t SplitBlocks::restore(uint32_t region, const RegionTable::Line& line) {
  const auto [id, start, length] = line.fragment;
  uint32_t& number = restored_[id];
  if (number == 0) number = add({id, length, {}});
  std::vector<Fragment>& fragments = at(number).fragments;
  fragments.insert(std::ranges::upper_bound(fragments, start, {}, &Fragment::start),
                   {start, static_cast<uint32_t>(line.record.length), {region, line.position}});
  return number;
}

std::vector<uint32_t> SplitBlocks::end_restore() {
  std::vector<uint32_t> numbers;
  numbers.reserve(restored_.size());
  for (const auto& [id, number] : std::exchange(restored_, {})) numbers.push_back(number);
  return numbers;
}

}  // namespace kvstore
