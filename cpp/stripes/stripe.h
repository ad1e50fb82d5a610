// The hash table of the blocks in DRAM is split by key into kStripes *stripes*, each with its own
// mutex, entries and index.
//
// A stripe's mutex guards both its DRAM index and its SSD index. Lookups therefore never miss a
// block that is moving between the two. Use a LockedStripe to access a stripe.
//
// A thread may lock only one stripe of the block table at a time. While it holds that lock, it may
// take the mutexes of the pool, the namespaces, the quotas, the soft pins and the SSD tier.
#pragma once

#include <algorithm>
#include <cstdio>
#include <cstdlib>
#include <thread>
#include <utility>

#include "memory/pool.h"
#include "stripes/namespaces.h"

namespace kvstore {

// Lookups return kNotHere instead of an entry id if the block is not found.
inline constexpr uint32_t kNotHere = UINT32_MAX;

// Aborts the process if an invariant is broken, since continuing could free memory that a client is
// still reading.
inline void require(bool holds, const char* rule) {
  if (holds) return;
  fprintf(stderr, "kvstore: table invariant broken: %s\n", rule);
  abort();
}

// Identifies a block by key and namespace. A BlockName holds references, so it must not outlive the
// key.
struct BlockName {
  const BlockKey& key;
  const Namespace& space;
  uint64_t hash;  // The hash covers only the key, not the namespace.
  uint64_t fingerprint() const { return (hash ^ (uint64_t{space.id} + 1)) * 0x9E3779B97F4A7C15ULL; }
};

struct Entry {
  BlockKey key;
  union {
    uint32_t one_part;
    uint32_t* many_parts;  // The entry owns this checksum array, which is used if num_parts > 1.
  };
  SlotId slot;
  // `layout` holds a NamespaceId in its high bits and a PartSizeId in its low bits.
  uint32_t layout;
  uint32_t version;
  uint32_t num_leases;
  uint32_t num_parts;
  uint16_t num_pins;
  uint8_t flags;
  SizeClass size_class;

  static constexpr uint8_t kInUse = 1;  // The entry is allocated, not on the free list.
  // The block has left the index, and is freed when its last lease ends.
  static constexpr uint8_t kDoomed = 2;
  // The block was taken off the eviction lists because it is leased or pinned. It goes back when it
  // is released.
  static constexpr uint8_t kParked = 4;
  static constexpr uint8_t kKept = 8;  // The block has a persistent pin, which no session owns.
  static constexpr uint8_t kUsedAgain = 16;  // The block was accessed after its put.
  static constexpr uint8_t kHotCopy = 32;    // The block is an extra replica of a hot block.
  // No client has read the block since its promotion from the SSD.
  static constexpr uint8_t kUnread = 64;
  static constexpr uint8_t kSoftPinned = 128;  // The block has a soft pin (eviction/soft_pins.h).

  NamespaceId name_space() const { return layout >> kPartSizeBits; }
  PartSizeId part_size() const { return layout & ((1U << kPartSizeBits) - 1); }
  // The key is written with atomic stores, because Stripes::peek() reads it without a lock. peek()
  // detects a torn read and discards it.
  void set_name(const BlockKey& named, uint32_t with_layout, uint32_t with_version) {
    for (size_t at = 0; at < kKeyBytes; at += 8)
      word_at(at).store(load(named, at), std::memory_order_relaxed);
    std::atomic_ref(layout).store(with_layout, std::memory_order_relaxed);
    std::atomic_ref(version).store(with_version, std::memory_order_relaxed);
  }
  bool is_named(const BlockKey& named, NamespaceId name_space, uint32_t of_version) {
    uint64_t differ = 0;
    for (size_t at = 0; at < kKeyBytes; at += 8)
      differ |= word_at(at).load(std::memory_order_acquire) ^ load(named, at);
    return differ == 0 &&
           std::atomic_ref(layout).load(std::memory_order_acquire) >> kPartSizeBits == name_space &&
           std::atomic_ref(version).load(std::memory_order_acquire) == of_version;
  }

  bool live() const { return has(kInUse) && !has(kDoomed); }
  bool pinned() const { return num_pins > 0 || has(kKept | kSoftPinned); }
  bool busy() const { return num_leases > 0 || pinned(); }
  // Returns whether nothing but a soft pin holds the block, which may then leave its slot. With
  // `even_if_kept`, a persistent pin does not count either, because it refers to no slot.
  bool movable(bool even_if_kept = false) const {
    return num_leases == 0 && num_pins == 0 && (even_if_kept || !has(kKept));
  }
  bool has(uint8_t flag) const { return (flags & flag) != 0; }
  std::span<const uint32_t> parts() const {
    return {num_parts > 1 ? many_parts : &one_part, num_parts};
  }
  void set_parts(const Checksums& parts) {
    if (parts.size() > 1) {
      many_parts = new uint32_t[parts.size()];
      std::copy(parts.begin(), parts.end(), many_parts);
    } else {
      one_part = parts.empty() ? 0 : parts[0];
    }
    num_parts = static_cast<uint32_t>(parts.size());
  }

 private:
  std::atomic_ref<uint64_t> word_at(size_t at) {
    return std::atomic_ref(*reinterpret_cast<uint64_t*>(key.bytes.data() + at));
  }
  static uint64_t load(const BlockKey& from, size_t at) {
    uint64_t word;
    memcpy(&word, from.bytes.data() + at, 8);
    return word;
  }
};

// This arena allocator provides zeroed, cache-line-aligned memory for the block table. Nothing is
// freed until the arena is destroyed.
class Slabs {
 public:
  uint8_t* allocate(size_t bytes) {
    const size_t aligned = (bytes + 63) / 64 * 64;
    const std::lock_guard lock(mutex_);
    if (slabs_.empty() || slabs_.back()->bytes() - used_ < aligned) {
      slabs_.push_back(std::make_unique<PrivateSlab>(aligned));
      used_ = 0;
    }
    return slabs_.back()->data() + std::exchange(used_, used_ + aligned);
  }

 private:
  std::mutex mutex_;  // Guards the members below.
  std::vector<std::unique_ptr<PrivateSlab>> slabs_;
  size_t used_ = 0;  // `used_` is the number of bytes allocated from the last slab.
};

// A GrowingArray allows lock-free reads, which may return stale data. Old buffers are not freed,
// since a reader may still use them. This at most doubles the memory used.
template <class T>
class GrowingArray {
 public:
  uint32_t size() const { return arrays_.empty() ? 0 : arrays_.back()->size; }
  T operator[](uint32_t at) const { return word(at).load(std::memory_order_relaxed); }
  void set(uint32_t at, T value) { word(at).store(value, std::memory_order_release); }
  // Passes the array's data pointer and size to `use`, without locking. The pointer stays valid
  // even if another thread grows the array.
  template <class Use>
  void peek(Use&& use) const {
    const Array* const array = current_.load(std::memory_order_acquire);
    if (array != nullptr) use(array->words, array->size);
  }
  // Switches to a new buffer of `size` elements, and returns the old buffer. Set `keep` to copy the
  // old elements over.
  // REQUIRES: callers of grow() and set() hold the stripe's lock.
  std::span<const std::atomic<T>> grow(Slabs& slabs, uint32_t size, T fill, bool keep) {
    const Array* const last = current_.load(std::memory_order_relaxed);
    std::span<const std::atomic<T>> old;
    if (last != nullptr) old = {last->words, last->size};
    auto* const words =
        reinterpret_cast<std::atomic<T>*>(slabs.allocate(size * sizeof(std::atomic<T>)));
    for (uint32_t at = 0; at < size; ++at) {
      new (words + at) std::atomic<T>(keep && at < old.size() ? T{old[at]} : fill);
    }
    arrays_.push_back(std::make_unique<Array>(Array{size, words}));
    current_.store(arrays_.back().get(), std::memory_order_release);
    return old;
  }

 private:
  struct Array {
    uint32_t size;
    std::atomic<T>* words;  // The Slabs allocator owns this memory.
  };
  std::atomic<T>& word(uint32_t at) const {
    return current_.load(std::memory_order_acquire)->words[at];
  }
  std::atomic<const Array*> current_{nullptr};
  std::vector<std::unique_ptr<Array>> arrays_;
};

class alignas(64) Stripe {
 public:
  Stripe(uint32_t its_number, uint64_t seed, const Segment& segment, Slabs& slabs)
      : number(its_number), seed_(seed), segment_(segment), slabs_(slabs) {}
  ~Stripe();
  const uint32_t number;
  std::vector<uint8_t> replicas;  // Holds each block's target replica count, by entry id.

  uint32_t num_ids() const { return num_ids_; }
  // Returns how many lookups have run under the lock. Tests use this to measure the cost of a call.
  uint64_t num_lookups() const { return num_lookups_; }
  Entry& entry(uint32_t id) const { return chunks_[id / kChunk][id % kChunk]; }
  EntryRef ref(uint32_t id) const { return number << kEntryBits | id; }
  const SlotHeader& header(uint32_t id) const { return segment_.header(entry(id).slot); }
  int64_t slot_bytes(uint32_t id) const {
    return static_cast<int64_t>(shape_bytes(shape_in(entry(id).size_class, header(id).length)));
  }
  uint64_t hash(uint32_t id) const { return hash_key(entry(id).key, seed_); }
  bool has_text(uint32_t id) const { return texts_.contains(id); }
  std::string text(uint32_t id) const { return has_text(id) ? texts_.at(id) : ""; }
  void for_each_live(auto&& visit) const {
    for (uint32_t id = 0; id < num_ids_; ++id) {
      if (entry(id).live()) visit(id, entry(id));
    }
  }
  // Searches the index for a hash, and calls equal(id) on each candidate. Returns the id of the
  // first match, or kNotHere.
  uint32_t find_if(uint64_t hashed, auto&& equal) const {
    ++num_lookups_;
    const int64_t at = probe(hashed, equal);
    return at < 0 ? kNotHere : index_[static_cast<uint32_t>(at)] & kEntryMask;
  }
  uint32_t find_any_version(const BlockName& name) const {
    return find_if(name.hash, [&](uint32_t id) {
      return entry(id).key == name.key && entry(id).name_space() == name.space.id;
    });
  }
  // Returns the block's entry id, or kNotHere. A block counts as missing if its namespace was
  // cleared after it was stored.
  uint32_t find(const BlockName& name) const {
    const uint32_t id = find_any_version(name);
    return id != kNotHere && entry(id).version == name.space.version.load() ? id : kNotHere;
  }

  // An entry goes through add(), insert(), erase() and free(), in that order. add() also grows the
  // index, so that insert() never allocates.
  uint32_t add();
  void set_text(uint32_t id, std::string text) { texts_.emplace(id, std::move(text)); }
  void insert(uint64_t hashed, uint32_t id);
  void erase(uint32_t id);
  void free(uint32_t id);
  std::string audit() const;

 private:
  friend class Stripes;
  static_assert(sizeof(Entry) == 64, "one cache line an entry");
  // kChunk is the number of entries that are allocated together. Entries never move.
  static constexpr uint32_t kChunk = 256;
  static constexpr uint32_t kEmpty = UINT32_MAX;
  static uint32_t tag_of(uint64_t hash) { return static_cast<uint32_t>(hash >> 56) << kEntryBits; }
  // Returns the position in index_ of the matching entry, or -1.
  int64_t probe(uint64_t hashed, auto&& equal) const {
    int64_t found = -1;
    index_.peek([&](const std::atomic<uint32_t>* words, uint32_t size) {
      const uint32_t mask = size - 1;
      for (uint32_t at = static_cast<uint32_t>(hashed) & mask;; at = (at + 1) & mask) {
        const uint32_t word = words[at].load(std::memory_order_acquire);
        if (word == kEmpty) return;
        if ((word & ~kEntryMask) != tag_of(hashed) || !equal(word & kEntryMask)) continue;
        found = at;
        return;
      }
    });
    return found;
  }
  void place(uint64_t hashed, uint32_t id);

  const uint64_t seed_;
  const Segment& segment_;
  Slabs& slabs_;
  GrowingArray<Entry*> chunks_;
  // The index uses open addressing. Each word packs 8 bits of the hash with a 24-bit entry id, so
  // most misses read only one cache line.
  GrowingArray<uint32_t> index_;
  std::atomic<uint32_t> sequence_{0};  // This seqlock counter is odd while index_ changes.
  uint32_t num_indexed_ = 0, num_ids_ = 0;
  mutable uint64_t num_lookups_ = 0;
  std::vector<uint32_t> vacant_;
  std::unordered_map<uint32_t, std::string> texts_;
  std::mutex mutex_;
};

class LockedStripe {
 public:
  Stripe* operator->() const { return stripe_; }
  // Runs `work` with the stripe unlocked. Entries that are not leased may change meanwhile.
  void without_lock(auto&& work) {
    lock_.unlock();
    work();
    lock_.lock();
  }
  // Briefly unlocks the stripe during a long scan. The sleep gives a waiting thread time to wake up
  // and take the lock.
  void pause() {
    without_lock([] { std::this_thread::sleep_for(std::chrono::microseconds(20)); });
  }

 private:
  friend class Stripes;
  LockedStripe(Stripe& stripe, std::mutex& mutex) : stripe_(&stripe), lock_(mutex) {}
  Stripe* stripe_;
  std::unique_lock<std::mutex> lock_;
};

struct LockedEntry {
  LockedStripe stripe;
  uint32_t id;  // The id is kNotHere if the block was not found.
};

// PerStripe holds one T for each stripe, accessible only while that stripe is locked.
template <class T>
class PerStripe {
 public:
  explicit PerStripe(auto&... arguments) {
    parts_.reserve(kStripes);
    while (parts_.size() < kStripes) parts_.push_back({T(arguments...)});
  }
  T& operator[](const LockedStripe& stripe) { return parts_[stripe->number].value; }
  const T& operator[](const LockedStripe& stripe) const { return parts_[stripe->number].value; }

 private:
  struct alignas(64) Part {
    T value;
  };
  std::vector<Part> parts_;
};

class Stripes {
 public:
  Stripes(const Segment& segment, uint64_t seed);
  // The hash is seeded, so that clients cannot craft colliding keys. It covers the whole key,
  // because the keys of tensor-parallel shards differ only in the last four bytes.
  uint64_t hash(const BlockKey& key) const { return hash_key(key, seed_); }
  BlockName name(const BlockKey& key, const Namespace& space) const {
    return {key, space, hash(key)};
  }
  static uint32_t number_of(uint64_t hashed) { return hashed >> 32 & (kStripes - 1); }
  LockedStripe lock_number(uint32_t number) const { return {at(number), at(number).mutex_}; }
  LockedStripe lock(uint64_t hashed) const { return lock_number(number_of(hashed)); }
  LockedEntry lock_entry(EntryRef ref) const {
    return {lock_number(ref >> kEntryBits), ref & kEntryMask};
  }
  LockedEntry find(const BlockName& name) const {
    LockedStripe stripe = lock(name.hash);
    const uint32_t id = stripe->find(name);
    return {std::move(stripe), id};
  }
  void for_each(auto&& visit) const {
    for (uint32_t number = 0; number < kStripes; ++number) visit(lock_number(number));
  }

  // Calls visit(stripe, id) for each live entry of a stripe, releasing the lock periodically.
  void scan(uint32_t number, auto&& visit) const {
    constexpr uint32_t kStep = 1024;
    LockedStripe stripe = lock_number(number);
    for (uint32_t id = 0; id < stripe->num_ids(); ++id) {
      if (id % kStep == kStep - 1) stripe.pause();
      if (stripe->entry(id).live()) visit(stripe, id);
    }
  }

  // Finds a block in DRAM without taking a lock. With locks, a prefix match would take twice as
  // long.
  //
  // Returns the block's entry, or kNoEntry for a miss. If another thread was changing the index,
  // returns nullopt, and the caller must retry under the lock.
  std::optional<EntryRef> peek(const BlockName& name) const {
    const Stripe& stripe = at(number_of(name.hash));
    const uint32_t version = name.space.version.load();
    const uint32_t before = stripe.sequence_.load(std::memory_order_acquire);
    if (before % 2 != 0) return std::nullopt;
    EntryRef found = kNoEntry;
    stripe.probe(name.hash, [&](uint32_t id) {
      if (stripe.entry(id).is_named(name.key, name.space.id, version)) found = stripe.ref(id);
      return found != kNoEntry;
    });
    // If the seqlock counter has changed, a writer may have moved entries during our search.
    if (stripe.sequence_.load(std::memory_order_relaxed) != before) return std::nullopt;
    return found;
  }
  // Passes each key's index and BlockName to the `use` callback. Stops early if the callback
  // returns false.
  //
  // The loop prefetches upcoming entries. Otherwise, CPU cache misses take a third of the time
  // (measured with 256 keys and a million entries).
  void for_keys(std::span<const BlockKey> keys, const Namespace& space, auto&& use) const {
    constexpr size_t kAhead = 2 * kPrefetchAhead;
    // This ring buffer holds the hashes of the last kAhead keys.
    std::array<uint64_t, kAhead> hashes;
    const size_t count = keys.size();
    for (size_t i = 0; i < count + kAhead; ++i) {
      if (i >= kPrefetchAhead && i - kPrefetchAhead < count)
        prefetch_entry(hashes[(i - kPrefetchAhead) % kAhead]);
      if (i >= kAhead && !use(i - kAhead, BlockName{keys[i - kAhead], space, hashes[i % kAhead]}))
        return;
      if (i < count) prefetch_index(hashes[i % kAhead] = hash(keys[i]));
    }
  }

 private:
  Stripe& at(uint32_t number) const { return *stripes_[number]; }
  void prefetch_index(uint64_t hashed) const;
  void prefetch_entry(uint64_t hashed) const;

  Slabs slabs_;
  const uint64_t seed_;
  // Every element has a value; std::optional only defers the construction.
  const std::unique_ptr<std::optional<Stripe>[]> stripes_;
};

}  // namespace kvstore
