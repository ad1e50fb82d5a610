// The functions in this file encode and decode the keys and values of a disk's journal (see
// docs/ssd.md).
#pragma once

#include <cstdint>
#include <cstdio>
#include <cstdlib>
#include <map>
#include <string>
#include <string_view>

#include "values/types.h"

namespace kvstore {

using JournalTable = std::map<std::string, std::string>;
// RegionLines holds the journal entries of several regions. Keys start with 'r' for block lists,
// 'u' for access times, and 'x' for deletions. The values point into memory that the journal owns.
using RegionLines = std::map<std::string, std::string_view>;

// Builds a journal key from a type letter and a region number. The number is big-endian, so that
// keys sort by region.
inline std::string journal_key(char letter, uint32_t region) {
  std::string key(1, letter);
  for (int shift = 24; shift >= 0; shift -= 8) key.push_back(static_cast<char>(region >> shift));
  return key;
}

inline std::string removal_key(uint32_t region, uint32_t position) {
  return journal_key('x', region) + journal_key('x', position).substr(1);
}

inline uint32_t region_in(const std::string& key) {
  uint32_t number = 0;
  for (size_t i = 1; i < 5; ++i) number = number << 8 | static_cast<uint8_t>(key[i]);
  return number;
}

inline std::string journal_text(uint64_t number) {
  char text[17];
  snprintf(text, sizeof text, "%016llx", static_cast<unsigned long long>(number));
  return text;
}

inline std::string journal_text(const Id& id) {
  return journal_text(id.high) + journal_text(id.low);
}

inline uint64_t journal_number(const auto& table, const std::string& key) {
  const auto at = table.find(key);
  return at == table.end() ? 0 : strtoull(std::string(at->second).c_str(), nullptr, 16);
}

}  // namespace kvstore
