#include "node/blocks.h"

#include "values/crc32c.h"

namespace kvstore {
namespace {

// An audit recounts these totals from the entries, and compares them with the running counters.
struct AuditCounts {
  // Each pair holds a namespace's block count and byte count.
  std::map<NamespaceId, std::pair<int64_t, int64_t>> by_namespace;
  std::vector<uint32_t> busy_by_frame;
  uint64_t slots = 0, blocks = 0, leases = 0, pinned = 0, in_tier = 0;
  int64_t evictable = 0;
};

std::string audit_stripe(const LockedStripe& stripe, const Policy& policy, AuditCounts* counted) {
  size_t ordered = 0;
  for (uint32_t id = 0; id < stripe->num_ids(); ++id) {
    const Entry& entry = stripe->entry(id);
    if (!entry.has(Entry::kInUse)) continue;
    ++counted->slots;
    counted->leases += entry.num_leases;
    const SlotHeader& header = stripe->header(id);
    if (entry.busy() && entry.size_class != kLargeClass)
      ++counted->busy_by_frame[header.offset / kFrameBytes];
    if (header.key != entry.key) return "an entry's slot holds another key";
    if (content_id_of(entry.parts()) != header.content_id)
      return "a content id does not match its part table";
    if (!entry.live() && entry.num_leases == 0) return "a removed block without lease was kept";
    if (!entry.live()) continue;
    ++counted->blocks;
    if (!entry.has(Entry::kParked)) ++ordered;
    if (!entry.busy()) ++counted->evictable;
    if (!entry.busy() && entry.has(Entry::kParked)) return "an idle block is hidden from eviction";
    if (entry.pinned()) ++counted->pinned;
    counted->by_namespace[entry.name_space()].first += 1;
    counted->by_namespace[entry.name_space()].second += static_cast<int64_t>(header.length);
  }
  if (std::string problem = stripe->audit(); !problem.empty()) return problem;
  return ordered == policy.size() ? policy.audit() : "policy and entries differ in number";
}

}  // namespace

Blocks::Blocks(Segment& segment, Pool& pool, Tier* tier, const NodeOptions& options, uint64_t seed,
               Nanos now)
    : segment_(segment),
      pool_(pool),
      clock(options.in_cluster ? std::optional(now) : std::nullopt,
            options.policy == PolicyKind::kAdaptive),
      namespaces(tier),
      stripes(segment, seed),
      eviction_records(now),
      change_log(stripes, eviction_records, options.log_evictions),
      tier_index(tier, stripes, namespaces, change_log),
      order(segment.num_frames(), options.policy, clock),
      quotas(stripes, namespaces, order, segment.bytes(), options.pin_fraction),
      planned(options.policy == PolicyKind::kAdaptive, stripes, clock, order, quotas,
              segment.bytes()),
      table(pool, stripes, namespaces, clock, order, planned, quotas, tier_index, change_log,
            tombstones, uses),
      chains(stripes, clock, table, planned, segment.bytes()),
      evictor(segment, pool, stripes, namespaces, victims, tier_index, table, pin_room,
              options.reserve_blocks),
      replicas(stripes, namespaces, clock, quotas, tier_index, tombstones, table, evictor),
      scrubber(segment, stripes, table) {
  // Advance the logical clock, so that new blocks count as more recent than the blocks restored
  // from the SSD.
  if (tier != nullptr) clock.skip_to(BatchClock::at(now));
}

Status Blocks::reserve(const BlockKey& key, const Namespace& space, uint32_t version,
                       uint64_t length, Stamp stamp, const EvictionLimits& limits,
                       Pool::Taken* taken) {
  if (version != space.version.load()) return Status::kStale;
  if (table.touch(stripes.name(key, space), stamp, true)) return Status::kExists;
  const auto slot = evictor.take_slot(space.tenant.load(), length, limits);
  if (slot) *taken = *slot;
  return slot ? Status::kOk : Status::kOutOfSpace;
}

void Blocks::reserve_free(KeySpan keys, std::span<const uint64_t> lengths, const Namespace& space,
                          GrantBatch* grants) {
  if (pins_lack_room.load(std::memory_order_relaxed)) return;
  const Tenant* const tenant = space.tenant.load();
  if (grants->version != space.version.load() || (tenant != nullptr && tenant->dram.has_quota()))
    return;
  size_t num_new = 0;
  stripes.for_keys(keys, space, [&](size_t i, const BlockName& name) {
    if (table.tier_of(name) == TierKind::kNone) ++num_new;
    return num_new > i;
  });
  pool_.take_each(lengths.first(num_new), [&](size_t i, Pool::Taken slot) {
    grants->items[i].taken = std::move(slot);
    grants->statuses[i] = Status::kOk;
  });
}

void Blocks::note_refusal(const BlockKey& key, const Namespace& space) {
  Tenant* const tenant = space.tenant.load();
  const bool at_quota = tenant != nullptr && tenant->dram.has_quota() &&
                        quotas.may_evict(*tenant, clock.current()) != Quotas::MayEvict::kAnyBlock;
  if (!at_quota) evictor.counters().refused.fetch_add(1, std::memory_order_relaxed);
  change_log.add_eviction_record(stripes.lock(stripes.hash(key)), key, space,
                                 at_quota ? Cause::kRefusedQuota : Cause::kRefusedFull);
}

std::vector<Listed> Blocks::list(const Namespace& space) const {
  std::vector<Listed> listed;
  for (uint32_t number = 0; number < kStripes; ++number) {
    table.scan(number, &space, true, [&](const BlockTable::Scanned& one) {
      listed.push_back({one.key, one.length, one.text, one.pinned, one.kept});
    });
  }
  return listed;
}

std::vector<StripeChanges> Blocks::take_changes(size_t master, bool* has_more) {
  constexpr size_t kResyncKeys = size_t{1} << 16;
  std::vector<StripeChanges> all;
  all.reserve(kStripes);
  size_t resynced = 0;
  *has_more = false;
  for (uint32_t number = 0; number < kStripes; ++number) {
    StripeChanges changes;
    if (const LockedStripe stripe = stripes.lock_number(number);
        resynced < kResyncKeys || change_log.is_synced(stripe, master)) {
      changes = change_log.take(stripe, master);
    } else {
      *has_more = true;
    }
    if (changes.whole) {
      // List the blocks for a master that needs a full snapshot. Changes made during this scan are
      // queued and reported later.
      table.scan(number, nullptr, true, [&](const BlockTable::Scanned& one) {
        changes.events.push_back({one.key, one.tier});
      });
      resynced += changes.events.size();
    }
    if (changes.whole || !changes.events.empty() || !changes.eviction_records.empty())
      all.push_back(std::move(changes));
  }
  return all;
}

NodeLoad Blocks::load(Nanos now) const {
  if (!clock.timed()) return {};
  const Stamp victim = victims.next_stamp(BatchClock::at(now));
  const TierStatus tier = tier_index.status();
  NodeLoad load{true, victim == kNoStamp ? 0 : clock.age_of(victim, now)};
  load.free_bytes = free_bytes();
  if (tier.online && tier_index.tier()->free_bytes() == 0)
    load.ssd_age = clock.age_of(tier.next_victim, now);
  // `eviction_age` is how long an unused block survives on this node. That includes its time on the
  // SSD, provided that the SSD accepts every block.
  if (tier.admits_all) load.eviction_age = std::max(load.eviction_age, load.ssd_age);
  load.excess_bytes = quotas.excess_bytes();
  return load;
}

uint64_t Blocks::free_bytes() const {
  const bool tier_counts = tier_index.tier() != nullptr && !tier_index.status().has_budget;
  return evictor.free_bytes() + (tier_counts ? tier_index.tier()->free_bytes() : 0);
}

uint64_t Blocks::mean_block_bytes() const {
  const uint64_t blocks = order.num_blocks();
  return blocks == 0 ? 0 : pool_.taken_bytes() / blocks;
}

uint64_t Blocks::spare_bytes(Nanos now) const {
  // Report unlimited space if new blocks cannot destroy valuable ones. For example, evicted blocks
  // may survive on an SSD, or there may be old, unwanted blocks to evict first.
  const bool bounded = planned.is_active(BatchClock::at(now)) && tier_index.tier() == nullptr &&
                       (planned.oldest_overdue() == kNoStamp || quotas.binds());
  return bounded ? evictor.spare_bytes() : NodeLoad::kUnbounded;
}

std::string Blocks::audit(uint64_t grants, uint64_t leases) const {
  AuditCounts counted;
  counted.busy_by_frame.resize(segment_.num_frames());
  for (uint32_t number = 0; number < kStripes; ++number) {
    const LockedStripe stripe = stripes.lock_number(number);
    counted.in_tier += tier_index.size(stripe);
    const std::string problem = audit_stripe(stripe, order.policy(stripe), &counted);
    if (!problem.empty()) return "stripe " + std::to_string(number) + ": " + problem;
  }
  if (counted.leases != table.num_leased()) return "leases are miscounted";
  if (counted.leases != leases + replicas.num_lent()) return "table and sessions differ in leases";
  if (counted.pinned != quotas.num_pinned()) return "pins are miscounted";
  if (counted.evictable != table.num_evictable()) return "evictable blocks are miscounted";
  for (uint32_t frame = 0; frame < segment_.num_frames(); ++frame) {
    if (counted.busy_by_frame[frame] != order.frame(frame).busy.load())
      return "a frame's held blocks are miscounted";
  }
  const uint64_t held = counted.slots + grants + replicas.num_reserved() + pin_room.num_slots();
  if (const uint64_t taken = pool_.usage().slots; held != taken) {
    return "table and grants hold " + std::to_string(held) + " slots, the allocator gave " +
           std::to_string(taken);
  }
  for (const Namespace* const space : namespaces.all()) {
    if (counted.by_namespace[space->id] != std::pair(space->blocks.load(), space->bytes.load()))
      return "a namespace's usage is miscounted";
  }
  if (std::string problem = planned.audit(); !problem.empty()) return problem;
  const std::string problem = tier_index.tier() ? tier_index.tier()->audit(counted.in_tier) : "";
  return problem.empty() ? pool_.audit() : problem;
}

}  // namespace kvstore
