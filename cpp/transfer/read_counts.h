// ReadCounts collects the client's part of the hit statistics. A server counts the matches that it
// answers, but only the client knows which other lookups served as a match, and which hits it then
// failed to read.
//
// A hit is "awaited" from its match until the first attempt to read it.
// Threads: all methods are thread-safe.
#pragma once

#include <atomic>
#include <mutex>
#include <span>

#include "wire/wire_hit_stats.h"

namespace kvstore {

class KeyCalls;

class ReadCounts {
 public:
  using Keys = std::span<const BlockKey>;
  using Statuses = std::span<const Status>;
  explicit ReadCounts(KeyCalls& store) : store_(store) {}

  // Records a match that the server has already counted. The first `hits` keys were found.
  void matched(Keys keys, size_t hits);
  // Counts a lookup that the server has not counted. Any status but kMiss is a hit; with `chain`,
  // the hits end at the first miss. Unless `were_read` is set, the hits are remembered until they
  // are read.
  void looked_up(Keys keys, Statuses statuses, bool chain, bool were_read);

  // Counts failed reads. Only the first attempt to read a block after its hit is counted.
  void read(Keys keys, Statuses statuses);
  // Returns which leased blocks are hits that have not been read yet, for use in read_leased().
  // Hits that could not be leased are counted as vanished.
  std::vector<bool> leased(Keys keys, const std::vector<bool>& is_leased);
  // Counts failed reads under a lease. A block that is read in parts counts only its first failure.
  void read_leased(std::vector<bool>* awaited, size_t first, Statuses statuses);
  void add_unread(Unread cause, uint64_t blocks);

 private:
  // A table entry holds 24 bits of a key's hash and an 8-bit count of its unread hits. Colliding
  // keys overwrite each other, and racing threads may lose a count. At worst, a failed read goes
  // uncounted.
  static constexpr unsigned kIndexBits = 17;
  static constexpr uint32_t kTimesMax = 255;
  struct Entry {
    std::atomic<uint32_t>& word;
    uint32_t tag, times;
    void set(uint32_t new_times) const { word.store(tag | new_times, std::memory_order_relaxed); }
  };
  Entry entry_of(const BlockKey& key);  // REQUIRES: the table has been allocated.
  bool take(const BlockKey& key);
  void report(const wire::UnreadBlocks& unread);

  KeyCalls& store_;
  std::once_flag making_;
  // The table is allocated at the first hit, since a client without hits does not need it.
  std::atomic<bool> made_{false};
  std::vector<std::atomic<uint32_t>> awaited_;
};

}  // namespace kvstore
