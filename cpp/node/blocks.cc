#include "node/blocks.h"

#include <algorithm>
#include <cstdio>
#include <cstdlib>

#include "node/stripe.h"
#include "values/crc32c.h"

namespace kvstore {
namespace {

// A broken rule of this file: going on would free memory under a reader.
void require(bool holds, const char* rule) {
  if (holds) return;
  fprintf(stderr, "kvstore: table invariant broken: %s\n", rule);
  abort();
}

}  // namespace

// ---- stripe ------------------------------------------------------------------------------------

uint8_t* Blocks::allocate(size_t bytes) {
  const size_t aligned = (bytes + 63) / 64 * 64;
  const std::lock_guard lock(slabs_mutex_);
  if (slabs_.empty() || slabs_.back()->bytes() - slab_used_ < aligned) {
    slabs_.push_back(std::make_unique<PrivateSlab>(aligned));
    slab_used_ = 0;
  }
  uint8_t* const memory = slabs_.back()->data() + slab_used_;
  slab_used_ += aligned;
  return memory;
}

uint32_t Blocks::Stripe::new_entry(Blocks& table) {
  if (!vacant.empty()) {
    const uint32_t id = vacant.back();
    vacant.pop_back();
    return id;
  }
  require(num_entries < kStripeEntriesMax, "a stripe's entries fit 24 bits");
  if (num_entries % kChunk == 0) {
    const uint32_t chunk = num_entries / kChunk;
    if (chunk == chunks.size()) chunks.grow(table, std::max<uint32_t>(8, chunk * 2), nullptr, true);
    replicas.resize(num_entries + kChunk);
    chunks.set(chunk, reinterpret_cast<Entry*>(table.allocate(kChunk * sizeof(Entry))));
  }
  return num_entries++;
}

void Blocks::Stripe::free_entry(uint32_t id) {
  Entry& gone = entry(id);
  if (gone.num_parts > 1) delete[] gone.many_parts;
  gone.flags = 0;
  texts.erase(id);
  vacant.push_back(id);
}

// ---- construction ------------------------------------------------------------------------------

Blocks::Blocks(Segment& segment, Pool& pool, const Options& options, Disks* ssd)
    : segment_(segment),
      pool_(pool),
      ssd_(ssd),
      options_(options),
      rule_(options.policy, options.clock_start ? kClockedBatchesPerBlock : kBatchesPerBlock),
      stripes_(std::make_unique<Stripe[]>(kStripes)),
      frames_(std::make_unique<FrameUse[]>(segment.num_frames())),
      oldest_(std::make_unique<std::atomic<Stamp>[]>(size_t{kNumClasses + 1} * rule_.num_lists() *
                                                     kStripes)) {
  for (uint32_t number = 0; number < kStripes; ++number) {
    stripes_[number].number = number;
    stripes_[number].policy.emplace(rule_);
    for (SizeClass size_class = 0; size_class <= kLargeClass; ++size_class)
      publish(stripes_[number], size_class);
  }
  part_sizes_[0].store(kOpaquePartBytes);
  allocate(64);  // the first slab: without memory for it there is no table
}

Blocks::~Blocks() {
  for (uint32_t number = 0; number < kStripes; ++number) {
    Stripe& stripe = stripes_[number];
    for (uint32_t id = 0; id < stripe.num_entries; ++id) {
      if (stripe.entry(id).has(Entry::kInUse) && stripe.entry(id).num_parts > 1)
        delete[] stripe.entry(id).many_parts;
    }
  }
}

// ---- finding -----------------------------------------------------------------------------------

// Keys are digests, but a caller may choose them: seeded, and over all words, since keys of sibling
// ranks differ in the last four bytes only.
uint64_t Blocks::hash(const BlockKey& key) const { return hash_key(key, options_.seed); }

Blocks::Stripe& Blocks::stripe_of(uint64_t hash) const {
  return stripes_[hash >> 32 & (kStripes - 1)];
}

uint32_t Blocks::find(const Stripe& stripe, uint64_t hash, const BlockKey& key,
                      const Namespace& space) const {
  const int64_t at = stripe.find(hash, [&](uint32_t id) {
    const Entry& entry = stripe.entry(id);
    return entry.key == key && entry.name_space() == space.id;
  });
  if (at < 0) return kNotHere;
  const uint32_t id = stripe.index[static_cast<uint32_t>(at)] & kEntryMask;
  // One that a clear has passed is not here, whatever the sweep has got to.
  return stripe.entry(id).version == space.version.load() ? id : kNotHere;
}

void Blocks::prefetch_index(uint64_t hashed) const { stripe_of(hashed).prefetch_index(hashed); }

void Blocks::prefetch_entry(uint64_t hashed) const { stripe_of(hashed).prefetch_entry(hashed); }

TierKind Blocks::tier_of(const BlockKey& key, uint64_t hashed, const Namespace& space) const {
  // Without the lock, but where another thread changes this stripe's index just now: half of a
  // match's time went into taking and giving back locks.
  const Stripe& stripe = stripe_of(hashed);
  const uint32_t version = space.version.load();
  const auto seen = stripe.peek(
      hashed, [&](uint32_t id) { return stripe.entry(id).is_named(key, space.id, version); });
  if (seen && (*seen || ssd_ == nullptr)) return *seen ? TierKind::kMemory : TierKind::kNone;
  const std::lock_guard lock(stripe.mutex);
  if (find(stripe, hashed, key, space) != kNotHere) return TierKind::kMemory;
  return ref_ssd(stripe, hashed, key, space) ? TierKind::kDisk : TierKind::kNone;
}

// ---- reserve → commit | abort ------------------------------------------------------------------

Status Blocks::reserve(const BlockKey& key, const Namespace& space, uint32_t version,
                       uint64_t length, Stamp stamp, const EvictionLimits& limits,
                       Pool::Taken* taken) {
  if (version != space.version.load()) return Status::kStale;
  if (touch(key, space, stamp, true)) return Status::kExists;
  const auto slot = take_slot_for(space, length, limits);
  if (!slot) return Status::kOutOfSpace;
  *taken = *slot;
  return Status::kOk;
}

Status Blocks::commit(Committing block) {
  const uint64_t hashed = hash(block.key);
  Stripe& stripe = stripe_of(hashed);
  const std::lock_guard lock(stripe.mutex);
  if (block.version != block.space->version.load()) {
    pool_.free(block.slot);
    return Status::kStale;
  }
  if (!follows_removals(stripe, hashed, block)) {
    pool_.free(block.slot);
    return Status::kMiss;
  }
  const int64_t at = stripe.find(hashed, [&](uint32_t id) {
    const Entry& entry = stripe.entry(id);
    return entry.key == block.key && entry.name_space() == block.space->id;
  });
  if (at >= 0) {
    const uint32_t id = stripe.index[static_cast<uint32_t>(at)] & kEntryMask;
    if (stripe.entry(id).version == block.version) {
      touch_entry(stripe, id, block.stamp, false);
      stripe.replicas[id] = std::max(stripe.replicas[id], block.replicas);
      pool_.free(block.slot);
      return Status::kExists;
    }
    drop(stripe, id, Reason::kCleared);  // of a version the sweep has not reached yet
  }
  const auto on_ssd = ref_ssd(stripe, hashed, block.key, *block.space);
  if (on_ssd != block.from) {
    pool_.free(block.slot);
    return on_ssd && !block.from ? Status::kExists : Status::kMiss;
  }
  // One that cannot be read now may have other bytes: it must not come back.
  if (!on_ssd) erase_from_ssd(stripe, hashed, block.key, *block.space);
  stripe.make_room(*this, [&](uint32_t other) { return hash(stripe.entry(other).key); });
  const uint32_t id = stripe.new_entry(*this);
  Entry& entry = stripe.entry(id);
  entry.set_name(block.key, block.space->id << kPartSizeBits | block.part_size, block.version);
  entry.slot = block.slot;
  entry.num_leases = 0;
  entry.num_pins = 0;
  entry.flags = on_ssd ? Entry::kInUse | Entry::kUsedAgain : Entry::kInUse;
  // Its source would have demoted it, so a full SSD tier admits it too.
  if (block.copied_at != 0) entry.flags |= Entry::kUsedAgain;
  if (block.hot) entry.flags |= Entry::kHotCopy;
  stripe.replicas[id] = block.replicas;
  entry.size_class = shape_of(block.length).size_class;
  entry.set_parts(block.parts);
  if (!block.text.empty()) stripe.texts.emplace(id, std::move(block.text));
  const uint32_t content_id = crc32c(0, entry.parts().data(), entry.parts().size_bytes());
  pool_.commit(block.slot, block.key, block.length, content_id, stripe.ref(id));
  stripe.insert(hashed, id);
  stripe.note(block.key, TierKind::kMemory);
  stripe.policy->insert(id, entry.size_class, block.stamp, hashed, on_ssd.has_value());
  publish(stripe, entry.size_class);
  enter_tenant(stripe, id, *block.space, block.length);
  note_use(entry, block.stamp);
  count_shape(shape_of(block.length), 1);
  num_evictable_.fetch_add(1, std::memory_order_relaxed);
  block.space->blocks.fetch_add(1, std::memory_order_relaxed);
  block.space->bytes.fetch_add(static_cast<int64_t>(block.length), std::memory_order_relaxed);
  if (!block.from && block.copied_at == 0)
    block.space->put_bytes.fetch_add(block.length, std::memory_order_relaxed);
  if (block.hot) hot_bytes_.fetch_add(block.length, std::memory_order_relaxed);
  counters_.commits.fetch_add(1, std::memory_order_relaxed);
  return Status::kOk;
}

void Blocks::abort(SlotId slot) { pool_.free(slot); }

// ---- lease → release ---------------------------------------------------------------------------

std::optional<Found> Blocks::lease(const BlockKey& key, uint64_t hashed, const Namespace& space,
                                   Stamp stamp, bool used) {
  Stripe& stripe = stripe_of(hashed);
  const std::lock_guard lock(stripe.mutex);
  const uint32_t id = find(stripe, hashed, key, space);
  if (id == kNotHere) return std::nullopt;
  Entry& entry = stripe.entry(id);
  hold(entry);
  touch_entry(stripe, id, stamp, used);
  const SlotHeader& header = segment_.header(entry.slot);
  return Found{stripe.ref(id),
               entry.slot,
               header.generation.load(std::memory_order_relaxed),
               header.length,
               part_sizes_[entry.part_size()].load(std::memory_order_relaxed),
               entry.parts(),
               pool_.extents(entry.slot, header.length)};
}

void Blocks::lease_again(EntryRef ref) {
  Stripe& stripe = stripes_[ref >> kEntryBits];
  const std::lock_guard lock(stripe.mutex);
  Entry& entry = stripe.entry(ref & kEntryMask);
  require(entry.num_leases > 0, "a lease is shared only while one is open");
  ++entry.num_leases;
  num_leased_.fetch_add(1, std::memory_order_relaxed);
}

void Blocks::release(EntryRef ref) {
  Stripe& stripe = stripes_[ref >> kEntryBits];
  const std::lock_guard lock(stripe.mutex);
  release(stripe, ref & kEntryMask);
}

void Blocks::hold(Entry& entry) {
  become_busy(entry);
  ++entry.num_leases;
  num_leased_.fetch_add(1, std::memory_order_relaxed);
}

void Blocks::release(Stripe& stripe, uint32_t id) {
  Entry& entry = stripe.entry(id);
  require(entry.num_leases > 0, "a lease is released once");
  --entry.num_leases;
  num_leased_.fetch_sub(1, std::memory_order_relaxed);
  if (!entry.has(Entry::kDoomed)) {
    become_idle(stripe, id);
  } else if (entry.num_leases == 0) {
    count_held(entry, -1);
    finish(stripe, id);
  }
}

// ---- touch, remove, pin ------------------------------------------------------------------------

bool Blocks::touch(const BlockKey& key, uint64_t hashed, const Namespace& space, Stamp stamp,
                   bool used) {
  Stripe& stripe = stripe_of(hashed);
  const std::lock_guard lock(stripe.mutex);
  const uint32_t id = find(stripe, hashed, key, space);
  if (id != kNotHere) {
    touch_entry(stripe, id, stamp, used);
    return true;
  }
  const auto on_ssd = ref_ssd(stripe, hashed, key, space);
  if (on_ssd) ssd_->of(*on_ssd).use(*on_ssd);
  if (on_ssd) ssd_->of(*on_ssd).note_use(*on_ssd, stamp, 1);
  return on_ssd.has_value();
}

void Blocks::touch_entry(Stripe& stripe, uint32_t id, Stamp stamp, bool used) {
  Entry& entry = stripe.entry(id);
  entry.flags |= Entry::kUsedAgain;
  if (entry.has(Entry::kParked)) {
    // Used again while held: it returns to its place now, or its children would become newer than
    // it.
    entry.flags &= static_cast<uint8_t>(~Entry::kParked);
    stripe.policy->put_back(id, entry.size_class, std::max(stamp, stripe.policy->stamp_of(id)),
                            used);
  } else {
    stripe.policy->touch(id, entry.size_class, stamp, used);
  }
  publish(stripe, entry.size_class);
  note_use(entry, stamp);
}

void Blocks::note_use(const Entry& entry, Stamp stamp) {
  FrameUse& frame = frames_[segment_.header(entry.slot).offset / kFrameBytes];
  if (frame.youngest.load(std::memory_order_relaxed) < stamp)
    frame.youngest.store(stamp, std::memory_order_relaxed);
  frame.size_class.store(entry.size_class, std::memory_order_relaxed);
}

bool Blocks::remove(const BlockKey& key, const Namespace& space) {
  const uint64_t hashed = hash(key);
  Stripe& stripe = stripe_of(hashed);
  const std::lock_guard lock(stripe.mutex);
  if (options_.clock_start)
    stripe.removed.add(name_ssd(hashed, space), batch_.load(std::memory_order_relaxed));
  const bool on_ssd = erase_from_ssd(stripe, hashed, key, space);
  const uint32_t id = find(stripe, hashed, key, space);
  if (id != kNotHere) {
    drop(stripe, id, Reason::kRemoved);
  } else if (on_ssd) {
    stripe.note(key, TierKind::kNone);
    counters_.removals.fetch_add(1, std::memory_order_relaxed);
  }
  return id != kNotHere || on_ssd;
}

bool Blocks::pin(const BlockKey& key, const Namespace& space, uint64_t* generation) {
  const uint64_t hashed = hash(key);
  Stripe& stripe = stripe_of(hashed);
  const std::lock_guard lock(stripe.mutex);
  const uint32_t id = find(stripe, hashed, key, space);
  if (id == kNotHere || stripe.entry(id).num_pins == UINT16_MAX) return false;
  Entry& entry = stripe.entry(id);
  if (!entry.pinned() && !begin_pin(stripe, id, space)) return false;
  become_busy(entry);
  ++entry.num_pins;
  if (generation != nullptr) *generation = segment_.header(entry.slot).generation.load();
  return true;
}

bool Blocks::unpin(const BlockKey& key, const Namespace& space, uint64_t generation) {
  const uint64_t hashed = hash(key);
  Stripe& stripe = stripe_of(hashed);
  const std::lock_guard lock(stripe.mutex);
  const uint32_t id = find(stripe, hashed, key, space);
  if (id == kNotHere || stripe.entry(id).num_pins == 0) return false;
  Entry& entry = stripe.entry(id);
  if (generation != 0 && generation != segment_.header(entry.slot).generation.load()) return false;
  --entry.num_pins;
  if (!entry.pinned()) count_pin(stripe, id, space, -1);
  become_idle(stripe, id);
  return true;
}

bool Blocks::keep(const BlockKey& key, const Namespace& space, bool kept, bool moved) {
  const uint64_t hashed = hash(key);
  Stripe& stripe = stripe_of(hashed);
  const std::lock_guard lock(stripe.mutex);
  const uint32_t id = find(stripe, hashed, key, space);
  if (id == kNotHere) return false;
  Entry& entry = stripe.entry(id);
  if (entry.has(Entry::kKept) == kept) return kept;
  if (kept && entry.num_pins == 0 && !begin_pin(stripe, id, space, moved)) return false;
  if (kept) become_busy(entry);
  if (!kept && entry.num_pins == 0) count_pin(stripe, id, space, -1);
  entry.flags ^= Entry::kKept;
  if (!kept) become_idle(stripe, id);
  return true;
}

// ---- one way out -------------------------------------------------------------------------------

void Blocks::drop(Stripe& stripe, uint32_t id, Reason reason) {
  Entry& entry = stripe.entry(id);
  const auto hash_of = [&](uint32_t other) { return hash(stripe.entry(other).key); };
  const int64_t at = stripe.find(hash(entry.key), [&](uint32_t other) { return other == id; });
  require(at >= 0, "an entry leaves the table once");
  stripe.erase(static_cast<uint32_t>(at), hash_of);
  const auto stays = ssd_ == nullptr
                         ? std::nullopt
                         : ref_ssd(stripe, hash(entry.key), entry.key, namespace_of(entry));
  if (stays) ssd_->of(*stays).note_use(*stays, stripe.policy->stamp_of(id), stripe.replicas[id]);
  if (entry.has(Entry::kHotCopy))
    hot_bytes_.fetch_sub(segment_.header(entry.slot).length, std::memory_order_relaxed);
  memory_full_.store(reason == Reason::kEvicted, std::memory_order_relaxed);
  stripe.note(entry.key, stays ? TierKind::kDisk : TierKind::kNone);
  if (!entry.busy()) num_evictable_.fetch_sub(1, std::memory_order_relaxed);
  if (entry.pinned()) count_pin(stripe, id, namespace_of(entry), -1);
  leave_tenant(stripe, id, segment_.header(entry.slot).length);
  if (!entry.has(Entry::kParked)) stripe.policy->erase(id, entry.size_class);
  if (reason == Reason::kEvicted) stripe.policy->evicted(id, hash(entry.key));
  publish(stripe, entry.size_class);
  count_shape(shape_of(segment_.header(entry.slot).length), -1);
  {
    const std::lock_guard lock(namespaces_mutex_);
    Namespace& space = *namespaces_[entry.name_space()];
    space.blocks.fetch_sub(1, std::memory_order_relaxed);
    space.bytes.fetch_sub(static_cast<int64_t>(segment_.header(entry.slot).length),
                          std::memory_order_relaxed);
  }
  if (reason == Reason::kEvicted) {
    counters_.evictions.fetch_add(1, std::memory_order_relaxed);
    if (!stays) log_eviction(entry.key);
  } else if (reason == Reason::kCorrupt) {
    counters_.corrupt.fetch_add(1, std::memory_order_relaxed);
  } else {
    counters_.removals.fetch_add(1, std::memory_order_relaxed);
  }
  entry.flags |= Entry::kDoomed;
  if (entry.num_leases > 0) return;
  if (entry.pinned()) count_held(entry, -1);
  finish(stripe, id);
}

void Blocks::finish(Stripe& stripe, uint32_t id) {
  pool_.free(stripe.entry(id).slot);
  stripe.free_entry(id);
}

// REQUIRES: called before the count that makes it busy is raised.
void Blocks::become_busy(const Entry& entry) {
  if (entry.busy()) return;
  num_evictable_.fetch_sub(1, std::memory_order_relaxed);
  count_held(entry, 1);
}

// REQUIRES: called after a count was lowered.
void Blocks::become_idle(Stripe& stripe, uint32_t id) {
  Entry& entry = stripe.entry(id);
  if (entry.busy()) return;
  num_evictable_.fetch_add(1, std::memory_order_relaxed);
  count_held(entry, -1);
  list_for_tenant(stripe, id);
  if (!entry.has(Entry::kParked)) return;
  entry.flags &= static_cast<uint8_t>(~Entry::kParked);
  stripe.policy->put_back(id, entry.size_class, stripe.policy->stamp_of(id), false);
  publish(stripe, entry.size_class);
}

void Blocks::count_held(const Entry& entry, int change) {
  const auto bytes = static_cast<int64_t>(segment_.header(entry.slot).length);
  held_bytes_.fetch_add(change * bytes, std::memory_order_relaxed);
  if (entry.size_class == kLargeClass) return;
  const uint64_t frame = segment_.header(entry.slot).offset / kFrameBytes;
  frames_[frame].held.fetch_add(static_cast<uint32_t>(change), std::memory_order_relaxed);
}

void Blocks::publish(const Stripe& stripe, SizeClass size_class) {
  for (unsigned list = 0; list < rule_.num_lists(); ++list) {
    oldest_of(size_class, list, stripe.number)
        .store(stripe.policy->oldest(size_class, list), std::memory_order_relaxed);
  }
}

void Blocks::count_shape(const Shape& shape, int change) {
  live_[shape.size_class].fetch_add(change, std::memory_order_relaxed);
  if (shape.size_class != kLargeClass) return;
  const std::lock_guard lock(shapes_mutex_);
  if ((large_shapes_[shape] += change) == 0) large_shapes_.erase(shape);
}

void Blocks::log_eviction(const BlockKey& key) {
  if (!options_.log_evictions) return;
  const std::lock_guard lock(evicted_mutex_);
  evicted_.push_back(key);
}

std::vector<BlockKey> Blocks::take_evicted() {
  const std::lock_guard lock(evicted_mutex_);
  return std::exchange(evicted_, {});
}

}  // namespace kvstore
