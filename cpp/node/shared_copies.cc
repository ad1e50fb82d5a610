#include "node/shared_copies.h"

#include <cstring>

namespace kvstore {
namespace {

using SharedState = wire::SharedBlock::State;

// The copies bridge the distance between the fastest and the slowest rank. At 40 GB/s, this limit
// covers a tenth of a second. A rank that lags further fetches the blocks again.
constexpr uint64_t kSharedBytesMax = uint64_t{4} << 30, kSharedPoolDivisor = 4;
constexpr size_t kSharedCopiesMax = size_t{1} << 18;
// A rank may never come, for example because it runs on another host.
constexpr Nanos kSharedCopyLife = 5'000 * kMillisecond;

BlockKey in_namespace(BlockKey name, uint64_t seed) {
  uint64_t word = 0;
  memcpy(&word, name.bytes.data(), sizeof word);
  word ^= seed;
  memcpy(name.bytes.data(), &word, sizeof word);
  return name;
}

}  // namespace

SharedCopies::SharedCopies(Pool& pool, uint64_t pool_bytes)
    : pool_(pool), bytes_max_(std::min(kSharedBytesMax, pool_bytes / kSharedPoolDivisor)) {}

std::optional<wire::Shared> SharedCopies::ask(Reader reader, const wire::Share& message, bool waits,
                                              Nanos now) {
  const std::lock_guard lock(mutex_);
  bool has_own = false, has_coming = false;
  for (const BlockKey& name : message.names) {
    const auto copy = find(reader, name);
    has_own |= copy == copies_.end();
    has_coming |= copy != copies_.end() && copy->fetcher != nullptr;
  }
  if (waits && has_coming && !has_own) return std::nullopt;
  wire::Shared reply{std::vector<wire::SharedBlock>(message.names.size())};
  for (size_t i = 0; i < message.names.size(); ++i) {
    const auto copy = find(reader, message.names[i]);
    if (copy != copies_.end() && copy->fetcher != nullptr) {
      reply.blocks[i].state = SharedState::kComing;
    } else if (copy != copies_.end()) {
      const Pool::Taken& taken = copy->taken;
      reply.blocks[i] = {SharedState::kReady, {taken.slot, taken.generation, taken.extents}};
      ++copy->num_reading;
    } else if (copies_.size() < kSharedCopiesMax) {
      Copies one{{in_namespace(message.names[i], reader.namespace_seed), reader.session,
                  now + kSharedCopyLife, message.readers}};
      by_name_.emplace(one.front().name, one.begin());
      copies_.splice(copies_.end(), one);
      reply.blocks[i].state = SharedState::kYours;
    }
  }
  return reply;
}

wire::Shared SharedCopies::publish(Reader reader, const wire::Share& message,
                                   const std::function<std::shared_ptr<GrantBatch>()>& take_grants,
                                   Nanos now) {
  // All that can fail comes before the slots are taken, so that none can leak.
  wire::Shared reply{std::vector<wire::SharedBlock>(message.names.size())};
  const std::shared_ptr<const GrantBatch> grants = take_grants();
  const size_t num_items = grants == nullptr ? 0 : grants->items.size();
  const std::lock_guard lock(mutex_);
  for (size_t i = 0; i < std::max(num_items, message.names.size()); ++i) {
    const auto copy = i < message.names.size() ? find(reader, message.names[i]) : copies_.end();
    const bool is_own = copy != copies_.end() && copy->fetcher == reader.session;
    const bool has_slot = i < num_items && grants->statuses[i] == Status::kOk;
    if (is_own && has_slot && message.arrived[i] != 0 && keep(*copy, grants->items[i], now)) {
      reply.blocks[i].state = SharedState::kReady;
      continue;
    }
    if (is_own) erase(copy);
    if (has_slot) pool_.free(grants->items[i].taken.slot);
  }
  changes_.fetch_add(1);
  return reply;
}

// Gives a slot to a copy, with its fetcher as the first reader. Returns false if memory has run out.
bool SharedCopies::keep(Copy& copy, const GrantBatch::Item& item, Nanos now) try {
  copy.taken = item.taken;
  make_room(item.length);  // The slot is taken already, so it is used even if no room comes free.
  copy.fetcher = nullptr;
  copy.until = now + kSharedCopyLife;
  copy.num_reading = 1;
  copy.bytes = item.length;
  bytes_ += item.length;
  ++num_slots_;
  return true;
} catch (const std::bad_alloc&) {
  return false;
}

void SharedCopies::leave(Reader reader, KeySpan names) {
  const std::lock_guard lock(mutex_);
  for (const BlockKey& name : names) {
    const auto copy = find(reader, name);
    if (copy == copies_.end() || copy->num_reading == 0) continue;
    copy->readers_left -= std::min(copy->readers_left, 1U);
    if (--copy->num_reading == 0 && copy->readers_left == 0) erase(copy);
  }
  make_room(0);
}

void SharedCopies::forget(const void* session) {
  const std::lock_guard lock(mutex_);
  for (auto copy = copies_.begin(); copy != copies_.end();)
    copy = copy->fetcher == session ? erase(copy) : std::next(copy);
  changes_.fetch_add(1);
}

bool SharedCopies::end_expired(Nanos now) {
  const std::lock_guard lock(mutex_);
  const uint64_t before = num_slots_;
  if (!copies_.empty()) changes_.fetch_add(1);
  for (auto copy = copies_.begin(); copy != copies_.end();)
    copy = copy->until <= now ? erase(copy) : std::next(copy);
  return num_slots_ < before;
}

bool SharedCopies::drop_idle() {
  const std::lock_guard lock(mutex_);
  const uint64_t before = num_slots_;
  make_room(bytes_max_);
  return num_slots_ < before;
}

uint64_t SharedCopies::num_slots() const {
  const std::lock_guard lock(mutex_);
  return num_slots_;
}

SharedCopies::Copies::iterator SharedCopies::find(Reader reader, const BlockKey& name) {
  const auto at = by_name_.find(in_namespace(name, reader.namespace_seed));
  return at == by_name_.end() ? copies_.end() : at->second;
}

SharedCopies::Copies::iterator SharedCopies::erase(Copies::iterator copy) {
  if (copy->fetcher == nullptr) {
    pool_.free(copy->taken.slot);
    bytes_ -= copy->bytes;
    --num_slots_;
  }
  by_name_.erase(copy->name);
  return copies_.erase(copy);
}

// Frees the oldest copies that nobody is reading, until `bytes` more are within the limit.
void SharedCopies::make_room(uint64_t bytes) {
  for (auto copy = copies_.begin(); copy != copies_.end() && bytes_ + bytes > bytes_max_;)
    copy = copy->fetcher == nullptr && copy->num_reading == 0 ? erase(copy) : std::next(copy);
}

}  // namespace kvstore
