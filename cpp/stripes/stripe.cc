#include "stripes/stripe.h"

#include <bit>

namespace kvstore {
namespace {

// This scope guard keeps a stripe's seqlock counter odd while the index changes, so that a
// concurrent Stripes::peek() discards its result.
class IndexChange {
 public:
  explicit IndexChange(std::atomic<uint32_t>& sequence) : sequence_(sequence) {
    sequence_.store(sequence_.load(std::memory_order_relaxed) + 1, std::memory_order_relaxed);
  }
  ~IndexChange() {
    sequence_.store(sequence_.load(std::memory_order_relaxed) + 1, std::memory_order_release);
  }

 private:
  std::atomic<uint32_t>& sequence_;
};

}  // namespace

Stripe::~Stripe() {
  for (uint32_t id = 0; id < num_ids_; ++id) {
    if (entry(id).has(Entry::kInUse) && entry(id).num_parts > 1) delete[] entry(id).many_parts;
  }
}

uint32_t Stripe::add() {
  if ((size_t{num_indexed_} + 1) * 4 > size_t{index_.size()} * 3) {
    const IndexChange change(sequence_);
    for (const auto& old : index_.grow(slabs_, std::max(16U, index_.size() * 2), kEmpty, false)) {
      const uint32_t word = old.load(std::memory_order_relaxed);
      if (word != kEmpty) place(hash(word & kEntryMask), word & kEntryMask);
    }
  }
  if (!vacant_.empty()) {
    const uint32_t id = vacant_.back();
    vacant_.pop_back();
    return id;
  }
  require(num_ids_ < kStripeEntriesMax, "a stripe's entries fit 24 bits");
  if (num_ids_ % kChunk == 0) {
    const uint32_t chunk = num_ids_ / kChunk;
    if (chunk == chunks_.size()) chunks_.grow(slabs_, std::max(8U, chunk * 2), nullptr, true);
    replicas.resize(num_ids_ + kChunk);
    vacant_.reserve(std::bit_ceil(num_ids_ + kChunk));  // So free() never has to allocate.
    chunks_.set(chunk, reinterpret_cast<Entry*>(slabs_.allocate(kChunk * sizeof(Entry))));
  }
  return num_ids_++;
}

void Stripe::place(uint64_t hashed, uint32_t id) {
  const uint32_t mask = index_.size() - 1;
  uint32_t at = static_cast<uint32_t>(hashed) & mask;
  while (index_[at] != kEmpty) at = (at + 1) & mask;
  index_.set(at, tag_of(hashed) | id);
}

void Stripe::insert(uint64_t hashed, uint32_t id) {
  const IndexChange change(sequence_);
  place(hashed, id);
  ++num_indexed_;
}

// Uses backward-shift deletion instead of tombstones, so that lookups do not slow down over time.
void Stripe::erase(uint32_t id) {
  const int64_t at = probe(hash(id), [&](uint32_t other) { return other == id; });
  require(at >= 0, "an entry leaves the table once");
  const IndexChange change(sequence_);
  const uint32_t mask = index_.size() - 1;
  auto hole = static_cast<uint32_t>(at);
  for (uint32_t next = (hole + 1) & mask; index_[next] != kEmpty; next = (next + 1) & mask) {
    const uint32_t home = static_cast<uint32_t>(hash(index_[next] & kEntryMask)) & mask;
    if (((next - home) & mask) >= ((next - hole) & mask))
      index_.set(std::exchange(hole, next), index_[next]);
  }
  index_.set(hole, kEmpty);
  --num_indexed_;
}

void Stripe::free(uint32_t id) {
  if (entry(id).num_parts > 1) delete[] entry(id).many_parts;
  entry(id).num_parts = 0;
  entry(id).flags = 0;
  texts_.erase(id);
  vacant_.push_back(id);
}

std::string Stripe::audit() const {
  size_t indexed = 0, vacant = 0;
  for (uint32_t id = 0; id < num_ids_; ++id) {
    vacant += entry(id).has(Entry::kInUse) ? 0 : 1;
    if (!entry(id).live()) continue;
    ++indexed;
    if (Stripes::number_of(hash(id)) != number ||
        probe(hash(id), [&](uint32_t other) { return other == id; }) < 0)
      return "an entry cannot be found by its key";
  }
  if (indexed != num_indexed_) return "index and entries differ in number";
  return vacant == vacant_.size() ? "" : "vacant entries are miscounted";
}

Stripes::Stripes(const Segment& segment, uint64_t seed)
    : seed_(seed), stripes_(std::make_unique<std::optional<Stripe>[]>(kStripes)) {
  for (uint32_t i = 0; i < kStripes; ++i) stripes_[i].emplace(i, seed, segment, slabs_);
  // This dummy allocation makes a memory shortage show up at startup.
  slabs_.allocate(64);
}

void Stripes::prefetch_index(uint64_t hashed) const {
  at(number_of(hashed)).index_.peek([&](const std::atomic<uint32_t>* words, uint32_t size) {
    __builtin_prefetch(words + (static_cast<uint32_t>(hashed) & (size - 1)));
  });
}

// Prefetches only the first candidate entry for a hash, which is nearly always the match.
void Stripes::prefetch_entry(uint64_t hashed) const {
  const Stripe& stripe = at(number_of(hashed));
  stripe.probe(hashed, [&](uint32_t id) {
    __builtin_prefetch(&stripe.entry(id));
    return true;
  });
}

}  // namespace kvstore
