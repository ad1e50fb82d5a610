// The entries of the blocks in DRAM and their hash index, cut into kStripes stripes by key.
//
// A stripe's mutex guards its entries and what every other class keeps for that stripe, so a block
// that moves between tiers is always in one of them. Types enforce this: only a LockedStripe leads
// to a Stripe or into a PerStripe, and a function that needs the lock takes one.
// Threads: any. A thread holds one stripe at a time; the mutexes of the pool, the namespaces, the
//   quotas and the tier are taken inside it.
#pragma once

#include <algorithm>
#include <cstdio>
#include <cstdlib>
#include <thread>
#include <utility>

#include "memory/pool.h"
#include "stripes/namespaces.h"

namespace kvstore {

inline constexpr uint32_t kNotHere = UINT32_MAX;  // in place of an entry's id

// Ends the process at a broken invariant, since going on could free memory under a reader.
inline void require(bool holds, const char* rule) {
  if (holds) return;
  fprintf(stderr, "kvstore: table invariant broken: %s\n", rule);
  abort();
}

// A key in a namespace. Stripes::name() makes it for the length of a call.
struct BlockName {
  const BlockKey& key;
  const Namespace& space;
  uint64_t hash;  // of the key alone, which may be the same in two namespaces
  uint64_t fingerprint() const { return (hash ^ (uint64_t{space.id} + 1)) * 0x9E3779B97F4A7C15ULL; }
};

struct Entry {
  BlockKey key;
  union {
    uint32_t one_part;
    uint32_t* many_parts;  // owned; num_parts > 1
  };
  SlotId slot;
  uint32_t layout;  // namespace and, in the low bits, the size of parts
  uint32_t version;
  uint32_t num_leases;
  uint32_t num_parts;
  uint16_t num_pins;
  uint8_t flags;
  SizeClass size_class;

  static constexpr uint8_t kInUse = 1;       // It is not on the list of vacant entries.
  static constexpr uint8_t kDoomed = 2;      // It has left the index, and waits for its last lease.
  static constexpr uint8_t kParked = 4;      // The policy has dropped it until it is idle again.
  static constexpr uint8_t kKept = 8;        // It has a pin that belongs to no session.
  static constexpr uint8_t kUsedAgain = 16;  // It was used after its put.
  static constexpr uint8_t kHotCopy = 32;    // It came as a further replica of a hot block.
  static constexpr uint8_t kUnread = 64;     // No client has read it since its promotion.

  NamespaceId name_space() const { return layout >> kPartSizeBits; }
  PartSizeId part_size() const { return layout & ((1U << kPartSizeBits) - 1); }
  // Set and compared word by word, since a reader without the lock may look while the entry gets
  // its next name; what it then sees is thrown away.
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
  bool pinned() const { return num_pins > 0 || has(kKept); }
  bool busy() const { return num_leases > 0 || pinned(); }
  bool has(uint8_t flag) const { return (flags & flag) != 0; }
  std::span<const uint32_t> parts() const {
    return {num_parts > 1 ? many_parts : &one_part, num_parts};
  }
  void set_parts(const Checksums& parts) {
    num_parts = static_cast<uint32_t>(parts.size());
    if (num_parts > 1) {
      many_parts = new uint32_t[num_parts];
      std::copy(parts.begin(), parts.end(), many_parts);
    } else {
      one_part = parts.empty() ? 0 : parts[0];
    }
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

// Zeroed memory for entries and indexes, in whole cache lines. It is freed only at the end.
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
  std::mutex mutex_;  // It guards the rest.
  std::vector<std::unique_ptr<PrivateSlab>> slabs_;
  size_t used_ = 0;  // of the last one
};

// An array that grows, and may be read without the lock by whoever can live with old contents: the
// arrays it has outgrown stay, half as much memory again.
template <class T>
class GrowingArray {
 public:
  uint32_t size() const { return arrays_.empty() ? 0 : arrays_.back()->size; }
  T operator[](uint32_t at) const { return word(at).load(std::memory_order_relaxed); }
  void set(uint32_t at, T value) { word(at).store(value, std::memory_order_release); }
  // Calls use(words, their number) with one array, whatever the writer does meanwhile.
  template <class Use>
  void peek(Use&& use) const {
    const Array* const array = current_.load(std::memory_order_acquire);
    if (array != nullptr) use(array->words, array->size);
  }
  // REQUIRES (as set): the lock. `keep`: starts with the old contents. Returns those.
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
    std::atomic<T>* words;  // in the slabs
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
  std::vector<uint8_t> replicas;  // wanted in the cluster, by id

  uint32_t num_ids() const { return num_ids_; }
  uint64_t num_lookups() const { return num_lookups_; }  // under its lock; tests count costs by it
  Entry& entry(uint32_t id) const { return chunks_[id / kChunk][id % kChunk]; }
  EntryRef ref(uint32_t id) const { return number << kEntryBits | id; }
  const SlotHeader& header(uint32_t id) const { return segment_.header(entry(id).slot); }
  uint64_t hash(uint32_t id) const { return hash_key(entry(id).key, seed_); }
  std::string text(uint32_t id) const { return texts_.contains(id) ? texts_.at(id) : ""; }
  void for_each_live(auto&& visit) const {
    for (uint32_t id = 0; id < num_ids_; ++id) {
      if (entry(id).live()) visit(id, entry(id));
    }
  }
  // Returns the first id with this hash that `equal` accepts, or kNotHere.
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
  uint32_t find(const BlockName& name) const {  // It ignores what a clear has not swept yet.
    const uint32_t id = find_any_version(name);
    return id != kNotHere && entry(id).version == name.space.version.load() ? id : kNotHere;
  }

  // An entry's life: add → insert → erase → free. add() also makes the room that insert() needs.
  uint32_t add();
  void set_text(uint32_t id, std::string text) { texts_.emplace(id, std::move(text)); }
  void insert(uint64_t hashed, uint32_t id);
  void erase(uint32_t id);
  void free(uint32_t id);
  std::string audit() const;

 private:
  friend class Stripes;
  static_assert(sizeof(Entry) == 64, "one cache line an entry");
  static constexpr uint32_t kChunk = 256;  // entries; they never move
  static constexpr uint32_t kEmpty = UINT32_MAX;
  static uint32_t tag_of(uint64_t hash) { return static_cast<uint32_t>(hash >> 56) << kEntryBits; }
  int64_t probe(uint64_t hashed, auto&& equal) const {  // Returns a position in index_, or -1.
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
  // Open addressing, with 8 bits of the hash beside 24 of the id: most misses cost one cache line.
  GrowingArray<uint32_t> index_;
  std::atomic<uint32_t> sequence_{0};  // It is odd while index_ changes.
  uint32_t num_indexed_ = 0, num_ids_ = 0;
  mutable uint64_t num_lookups_ = 0;
  std::vector<uint32_t> vacant_;
  std::unordered_map<uint32_t, std::string> texts_;
  std::mutex mutex_;
};

class LockedStripe {
 public:
  Stripe* operator->() const { return stripe_; }
  void without_lock(auto&& work) {  // Entries without a lease may change meanwhile.
    lock_.unlock();
    work();
    lock_.lock();
  }
  // A scan calls this between its steps. Whoever waits for the lock needs time to wake.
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
  uint32_t id;  // or kNotHere
};

// What a class keeps for each stripe, under that stripe's lock.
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
  // The hash is seeded and covers all words: a caller may choose keys, and those of sibling ranks
  // differ only in the last four bytes.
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

  // Calls visit(stripe, id) for the live entries of a stripe, and releases its lock now and then.
  void scan(uint32_t number, auto&& visit) const {
    constexpr uint32_t kStep = 1024;
    LockedStripe stripe = lock_number(number);
    for (uint32_t id = 0; id < stripe->num_ids(); ++id) {
      if (id % kStep == kStep - 1) stripe.pause();
      if (stripe->entry(id).live()) visit(stripe, id);
    }
  }

  // Returns without the lock the block's entry in DRAM or kNoEntry, and nothing if the index changed
  // meanwhile. Locking took half of a match's time.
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
    if (stripe.sequence_.load(std::memory_order_relaxed) != before) return std::nullopt;
    return found;
  }
  // Calls use(i, name of key i) for each key until it returns false, and prefetches what the next
  // keys will read. Without that, 256 of a million keys wait for memory a third of their time.
  void for_keys(std::span<const BlockKey> keys, const Namespace& space, auto&& use) const {
    constexpr size_t kAhead = 2 * kPrefetchAhead;
    std::array<uint64_t, kAhead> hashes;  // of keys[i - kAhead, i)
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
  const std::unique_ptr<std::optional<Stripe>[]> stripes_;  // Each is always there.
};

}  // namespace kvstore
