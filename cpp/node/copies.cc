// What the table (blocks.h) does for a cluster's pool: it says how old its next victim is, offers
// and lends its blocks to other nodes, and takes their copies.
#include <algorithm>
#include <new>

#include "node/blocks.h"
#include "node/stripe.h"

namespace kvstore {
namespace {

constexpr Nanos kMicrosecond = 1'000;
constexpr uint64_t kExcessShare =
    8;  // In less of a node, a tenant would only evict its newest blocks.
// The batch number of time zero. Copies may be older than this host's monotonic clock.
constexpr uint64_t kClockBase = uint64_t{1} << 44;

uint64_t batch_at(Nanos time) { return kClockBase + static_cast<uint64_t>(time / kMicrosecond); }

}  // namespace

// ---- the clock ---------------------------------------------------------------------------------

uint64_t Blocks::next_batch(Nanos now) {
  if (!options_.clock_start) return batch_.fetch_add(1, std::memory_order_relaxed);
  uint64_t next = batch_.load(std::memory_order_relaxed), batch;
  do {
    batch = std::max(next, batch_at(now));
  } while (!batch_.compare_exchange_weak(next, batch + 1, std::memory_order_relaxed));
  return batch;
}

// A block that a restart found on the SSD has no stamp; it counts as used at the start.
Nanos Blocks::age_of(Stamp stamp, Nanos now) const {
  const uint64_t used =
      stamp == 0 ? batch_at(options_.clock_start.value_or(0)) : stamp >> kDepthBits;
  return static_cast<Nanos>(batch_at(now) - std::min(batch_at(now), used)) * kMicrosecond;
}

Stamp Blocks::stamp_of(const wire::CopiedBlock& block, Nanos now) {
  const auto age = static_cast<uint64_t>(std::max<Nanos>(0, block.age) / kMicrosecond);
  return make_stamp(batch_at(now) - std::min(age, kClockBase / 2), block.depth);
}

// ---- eviction age ------------------------------------------------------------------------------

// The reserve is not free space. Nor is what a node that evicts has left over in its frames.
uint64_t Blocks::free_bytes() const {
  if (memory_full_.load(std::memory_order_relaxed)) return 0;
  uint64_t used = pool_.taken_bytes();
  for (const Shape& shape : shapes_in_use()) used += reserve_for(shape) * shape_bytes(shape);
  return segment_.bytes() - std::min(segment_.bytes(), used);
}

// A new block that is not used again ends with its time in memory once the SSD tier is full.
NodeLoad Blocks::load(Nanos now) const {
  if (!options_.clock_start) return {};
  NodeLoad load{true};
  load.free_bytes = free_bytes();
  Stamp victim = kNoStamp;
  for (SizeClass size_class = 0; size_class <= kLargeClass; ++size_class) {
    if (live_[size_class].load(std::memory_order_relaxed) > 0)
      victim = std::min(victim, oldest(size_class).stamp);
  }
  for (const Tenant* const tenant : tenants_beyond_quota()) {
    const auto bytes =
        static_cast<uint64_t>(std::max<int64_t>(0, tenant->dram.bytes() - tenant->pinned.bytes()));
    if (bytes >= segment_.bytes() / kExcessShare) load.excess_bytes += bytes;
  }
  if (ssd_ != nullptr && ssd_->on()) {
    const uint64_t on_ssd = ssd_->free_bytes();
    load.free_bytes += on_ssd;
    if (on_ssd == 0) load.ssd_age = age_of(ssd_victim_.load(), now);
  }
  load.eviction_age = victim == kNoStamp ? 0 : age_of(victim, now);
  return load;
}

// ---- the source --------------------------------------------------------------------------------

void Blocks::want_replicas(const BlockKey& key, const Namespace& space, uint8_t replicas) {
  const uint64_t hashed = hash(key);
  Stripe& stripe = stripe_of(hashed);
  const std::lock_guard lock(stripe.mutex);
  if (const uint32_t id = find(stripe, hashed, key, space); id != kNotHere) {
    stripe.replicas[id] = std::max(stripe.replicas[id], replicas);
  } else if (const auto ref = ref_ssd(stripe, hashed, key, space)) {
    ssd_->of(*ref).note_use(*ref, 0, replicas);
  }
}

std::vector<wire::Offer> Blocks::offers(Scope scope, Nanos now) const {
  std::vector<std::pair<Stamp, wire::Offer>> all;
  for (uint32_t number = 0; number < kStripes; ++number) {
    const Stripe& stripe = stripes_[number];
    const std::lock_guard lock(stripe.mutex);
    for (uint32_t id = 0; id < stripe.num_entries; ++id) {
      const Entry& entry = stripe.entry(id);
      if (!entry.live() || (scope == Scope::kReplicated && stripe.replicas[id] < 2)) continue;
      const Stamp stamp = entry.pinned() ? kNoStamp : stripe.policy->stamp_of(id);
      all.push_back(
          {stamp, {entry.key, segment_.header(entry.slot).length, 0, stripe.replicas[id]}});
    }
    if (ssd_ == nullptr || !ssd_->on() || scope == Scope::kMemory) continue;
    for (const auto& [name, ref] : stripe.on_ssd) {
      const auto found = ssd_->of(ref).on() ? ssd_->of(ref).find(ref) : std::nullopt;
      if (!found || (scope == Scope::kReplicated && found->record.replicas < 2)) continue;
      const BlockRecord& record = found->record;
      if (find(stripe, hash(record.key), record.key, *find_namespace(*record.space)) == kNotHere)
        all.push_back({record.used, {record.key, record.length, 0, record.replicas}});
    }
  }
  std::ranges::sort(all, std::greater(), [](const auto& one) { return one.first; });
  std::vector<wire::Offer> sorted;
  sorted.reserve(all.size());
  for (auto& [stamp, offer] : all) {
    offer.age = age_of(stamp, now);
    sorted.push_back(offer);
  }
  return sorted;
}

std::vector<const Namespace*> Blocks::all_namespaces() const {
  const std::lock_guard lock(namespaces_mutex_);
  std::vector<const Namespace*> all;
  all.reserve(namespaces_.size());
  for (const auto& space : namespaces_) all.push_back(space.get());
  return all;
}

void Blocks::lend(const BlockKey& key, Nanos now, std::vector<LentBlock>* lent) {
  const uint64_t hashed = hash(key);
  Stripe& stripe = stripe_of(hashed);
  const auto describe = [&](const BlockRecord& record, const Namespace& space, bool kept) {
    const auto* const times = stripe.removed.find(name_ssd(hashed, space), batch_at(now));
    const bool again = times != nullptr && times->put_again != 0;
    const auto depth = static_cast<uint16_t>(record.used == 0 ? 0 : ~record.used);
    return wire::CopiedBlock{
        key,
        *record.space,
        record.version,
        record.length,
        record.part_bytes,
        Checksums(record.parts),
        record.text,
        kept ? 0 : age_of(record.used, now),
        depth,
        record.replicas,
        kept,
        again ? age_of(make_stamp(times->put_again, 0), now) + kMicrosecond : 0,
        label_of(space)};
  };
  const std::lock_guard lock(stripe.mutex);
  const size_t before = lent->size();
  stripe.find(hashed, [&](uint32_t id) {
    Entry& entry = stripe.entry(id);
    if (entry.key != key || entry.version != namespace_of(entry).version.load()) return false;
    const BlockRecord record = record_of(stripe, id, namespace_of(entry));
    lent->push_back({describe(record, namespace_of(entry), entry.has(Entry::kKept)), stripe.ref(id),
                     pool_.extents(entry.slot, record.length), std::nullopt});
    hold(entry);
    num_lent_.fetch_add(1);
    return false;  // Another namespace may have the same key.
  });
  if (lent->size() > before || ssd_ == nullptr) return;
  for (const Namespace* const space : all_namespaces()) {
    const auto ref = ref_ssd(stripe, hashed, key, *space);
    if (const auto found = ref ? ssd_->of(*ref).find(*ref) : std::nullopt)
      lent->push_back({describe(found->record, *space, false), kNoEntry, {}, found});
  }
}

void Blocks::end_loan(const LentBlock& lent) {
  if (lent.entry == kNoEntry) return;
  release(lent.entry);
  num_lent_.fetch_sub(1);
}

// ---- the destination ---------------------------------------------------------------------------

void Blocks::Stripe::Tombstones::add(uint64_t hash, uint64_t batch) {
  constexpr size_t kKeysMax = 16384;
  if (batch >= young_since + kLife) {
    old = std::exchange(young, {});
    old_until = young_until;
    young_since = batch;
  }
  young_until = batch + kLife;
  if (young.size() < kKeysMax) {
    young[hash] = {batch};
  } else {
    all_until = young_until;
  }
}

Blocks::Stripe::Tombstones::Times* Blocks::Stripe::Tombstones::find(uint64_t hash, uint64_t batch) {
  if (const auto at = batch < young_until ? young.find(hash) : young.end(); at != young.end())
    return &at->second;
  const auto at = batch < old_until ? old.find(hash) : old.end();
  return at == old.end() ? nullptr : &at->second;
}

// REQUIRES: the stripe's lock.
bool Blocks::follows_removals(Stripe& stripe, uint64_t hashed, const Committing& block) const {
  if (!options_.clock_start || block.from) return true;
  const bool copied = block.copied_at != 0;
  const uint64_t put_at = copied ? block.put_at : block.stamp >> kDepthBits;
  auto* const times =
      stripe.removed.find(name_ssd(hashed, *block.space), copied ? block.copied_at : put_at);
  if (copied && block.copied_at < stripe.removed.all_until) return false;
  if (times == nullptr) return true;
  if (put_at <= times->removed) return !copied;
  times->put_again = put_at;
  return true;
}

bool Blocks::holds_in_memory(const BlockKey& key) const {
  const uint64_t hashed = hash(key);
  const Stripe& stripe = stripe_of(hashed);
  const std::lock_guard lock(stripe.mutex);
  return stripe.find(hashed, [&](uint32_t id) { return stripe.entry(id).key == key; }) >= 0;
}

bool Blocks::refuses_copies_of(const BlockKey& key, Nanos now) const {
  const Stripe& stripe = stripe_of(hash(key));
  const std::lock_guard lock(stripe.mutex);
  return batch_at(now) < stripe.removed.all_until;
}

std::optional<Pool::Taken> Blocks::reserve_copy(const wire::CopiedBlock& block, Nanos now) {
  // With an SSD tier, what makes room in memory is demoted and not lost.
  const bool demotes = ssd_ != nullptr && ssd_->on();
  auto taken = take_slot(block.length, {demotes ? kNoStamp : stamp_of(block, now)});
  if (taken) num_arriving_.fetch_add(1);
  return taken;
}

void Blocks::abort_copy(SlotId slot) {
  pool_.free(slot);
  num_arriving_.fetch_sub(1);
}

Status Blocks::commit_copy(const wire::CopiedBlock& block, SlotId slot, bool hot, Nanos asked_at) {
  Namespace* const space = open_namespace(block.digest);
  const auto part_size_id = part_size(block.part_bytes);
  if (space == nullptr || !part_size_id) {
    abort_copy(slot);
    return Status::kOutOfSpace;
  }
  bind(*space, block.label);
  if (block.version > space->version.load()) clear(*space, block.version);
  Committing copy{block.key,   space,        block.version,
                  slot,        block.length, stamp_of(block, asked_at),
                  block.parts, block.text,   *part_size_id};
  copy.replicas = block.replicas;
  copy.copied_at = batch_at(asked_at);
  // The source took the age after `asked_at`, so the put was no earlier than this.
  if (block.put_again > 0)
    copy.put_at = batch_at(asked_at) -
                  std::min(static_cast<uint64_t>(block.put_again / kMicrosecond), kClockBase / 2);
  copy.hot = hot;
  Status status = Status::kOutOfSpace;
  try {
    status = commit(std::move(copy));
  } catch (const std::bad_alloc&) {
    pool_.free(slot);  // The table has no memory for it.
  }
  num_arriving_.fetch_sub(1);
  if (status == Status::kOk && block.kept && !hot) keep(block.key, *space, true, true);
  return status;
}

}  // namespace kvstore
