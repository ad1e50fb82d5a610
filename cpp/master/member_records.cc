#include "master/member_records.h"

#include <algorithm>
#include <bit>
#include <charconv>
#include <set>

namespace kvstore {
namespace {

// The master ignores keys with any other prefix. This lets future releases add new prefixes.
constexpr std::string_view kRecordPrefix = "members/", kDeferralPrefix = "missed/",
                           kDiskPrefix = "disks/", kAbsentPrefix = "absent/", kPutsPrefix = "puts/";
constexpr const char *kIdKey = "id", *kHealthKey = "health";
// The master limits how many removed keys it saves for an offline node. Each remove request counts
// as at least 64 keys, so that tiny requests cannot flood the state store.
constexpr size_t kDeferralKeysMin = 64;
// Saved remove requests are merged only until they have this many keys, because etcd limits the
// size of a value.
constexpr size_t kDeferralKeysMax = 4096;

size_t weight_of(const wire::Missed& missed) {
  return missed.all ? 0 : std::max(kDeferralKeysMin, missed.keys.size());
}

auto heaviest_in(const auto& weights) {
  return std::ranges::max_element(weights, {}, [](const auto& each) { return each.second; })->first;
}

std::string key_of(std::string_view prefix, uint64_t name) {
  std::array<char, 16> digits{};
  return std::string(prefix).append(
      digits.data(), std::to_chars(digits.data(), digits.data() + digits.size(), name, 16).ptr);
}

std::string key_of(const wire::Missed& missed) {
  return key_of(missed.has_puts() ? kPutsPrefix : kDeferralPrefix, missed.name);
}

std::optional<uint64_t> name_in(std::string_view key, std::string_view prefix) {
  uint64_t name = 0;
  if (key.starts_with(prefix))
    std::from_chars(key.data() + prefix.size(), key.data() + key.size(), name, 16);
  return key == key_of(prefix, name) ? std::optional(name) : std::nullopt;
}

std::string encoded(const auto& value) {
  const std::vector<uint8_t> bytes = wire::encode(value);
  return {bytes.begin(), bytes.end()};
}

template <class Encoded, class Value>
bool decode_into(std::map<uint64_t, Value>& values, uint64_t name,
                 const std::optional<std::string>& bytes, const auto& name_of) {
  values.erase(name);
  if (!bytes) return true;
  auto value =
      wire::decode<Encoded>({reinterpret_cast<const uint8_t*>(bytes->data()), bytes->size()}, 1);
  return value && name_of(*value) == name && values.emplace(name, std::move(*value)).second;
}

bool overlap(std::span<const uint64_t> some, std::span<const uint64_t> others) {
  return std::ranges::find_first_of(some, others) != some.end();
}

}  // namespace

// ---- members -----------------------------------------------------------------------------------

const MemberRecords::Record* MemberRecords::find(uint64_t epoch) const {
  const auto at = records_.find(epoch);
  return at == records_.end() ? nullptr : &at->second;
}

void MemberRecords::activate(Record record) {
  if (is_durable_ && is_known() && id() == 0) write(kIdKey, key_of("", random_id().low | 1));
  record.state = State::kActive;
  write(key_of(kAbsentPrefix, record.node.epoch), std::nullopt);
  put(record);
  for (const uint64_t epoch : with_predecessors(record.node.epoch)) {
    if (epoch != record.node.epoch) retire(records_.at(epoch), State::kReplaced);
  }
}

void MemberRecords::forget(uint64_t epoch, bool as_absent) {
  const Record* const record = find(epoch);
  const bool is_active = record != nullptr && record->state == State::kActive;
  if (!as_absent) write(key_of(kAbsentPrefix, epoch), std::nullopt);
  if (is_active && as_absent) write(key_of(kAbsentPrefix, epoch), "1");
  if (is_active) retire(*record, State::kForgotten);
}

bool MemberRecords::is_absent(uint64_t epoch) const {
  const Record* const record = find(epoch);
  return record != nullptr && record->state == State::kForgotten &&
         values_.contains(key_of(kAbsentPrefix, epoch));
}

bool MemberRecords::is_expired(uint64_t epoch) const {
  return find(epoch) != nullptr && find(epoch)->state == State::kForgotten && !is_absent(epoch);
}

std::vector<uint64_t> MemberRecords::expired() const {
  std::vector<uint64_t> epochs = to_defer_for(wire::Missed::kEverything);
  std::erase_if(epochs, [this](uint64_t epoch) { return is_absent(epoch); });
  return epochs;
}

bool MemberRecords::has_storage(std::span<const uint64_t> storage) const {
  return std::ranges::any_of(records_, [&](const auto& row) {
    return row.second.state != State::kReplaced && overlap(row.second.storage, storage);
  });
}

uint64_t MemberRecords::id() const {
  const auto at = values_.find(kIdKey);
  return at == values_.end() ? 0 : name_in(at->second, "").value_or(0);
}

void MemberRecords::retire(Record record, State state) {
  if (std::exchange(record.state, state) == state) return;
  for (const auto& [epoch, other] : records_)
    record.order = std::max(record.order, other.order + 1);
  put(record);
}

void MemberRecords::erase(uint64_t epoch) {
  for (const std::string_view prefix : {kRecordPrefix, kAbsentPrefix})
    write(key_of(prefix, epoch), std::nullopt);
}

bool MemberRecords::is_stored(uint64_t epoch) const {
  const Record* const record = find(epoch);
  return is_known() && record != nullptr && record->state == State::kActive &&
         !unstored_.contains(key_of(kRecordPrefix, epoch));
}

std::vector<uint64_t> MemberRecords::with_predecessors(uint64_t epoch) const {
  std::vector<uint64_t> all{epoch};
  const Record* const own = find(epoch);
  for (const auto& [other, record] : records_) {
    if (own != nullptr && other != epoch && overlap(own->storage, record.storage))
      all.push_back(other);
  }
  return all;
}

// ---- disks -------------------------------------------------------------------------------------

std::optional<DiskPosition> MemberRecords::position_of(uint64_t disk) const {
  const auto at = disks_.find(disk);
  return at == disks_.end() ? std::nullopt : std::optional(at->second.position);
}

void MemberRecords::set_position(uint64_t disk, DiskPosition position) {
  if (position_of(disk) == position) return;
  uint64_t newest = 0;
  const Disk* oldest = nullptr;
  for (const auto& [id, other] : disks_) {
    newest = std::max(newest, other.order);
    if (oldest == nullptr || other.order < oldest->order) oldest = &other;
  }
  if (disks_.size() >= kDisksMax && !disks_.contains(disk))
    write(key_of(kDiskPrefix, oldest->id), std::nullopt);
  write(key_of(kDiskPrefix, disk), encoded(Disk{disk, position, newest + 1}));
}

// ---- missed removals ---------------------------------------------------------------------------

std::vector<uint64_t> MemberRecords::to_defer_for(const std::string& digest, bool unpins) const {
  std::vector<uint64_t> epochs;
  for (const auto& [epoch, record] : records_) {
    if (record.state == State::kForgotten) epochs.push_back(epoch);
  }
  for (const auto& [name, deferral] : deferrals_) {
    const wire::Missed& missed = deferral.missed;
    const bool covers = missed.digest == wire::Missed::kEverything ||
                        (missed.all && missed.digest == digest && (unpins || !missed.unpins));
    if (!covers || unstored_.contains(key_of(kDeferralPrefix, name))) continue;
    for (const uint64_t epoch : deferral.members) std::erase(epochs, epoch);
  }
  return epochs;
}

uint64_t MemberRecords::defer(const std::string& tenant, const std::string& digest,
                              wire::Defer request) {
  const std::vector<uint64_t> uncovered = to_defer_for(digest, request.unpins);
  std::vector<uint64_t> members;
  for (const uint64_t epoch : std::set(request.members.begin(), request.members.end())) {
    const Record* const record = find(epoch);
    if (record != nullptr &&
        (record->state != State::kForgotten || overlap(uncovered, {&epoch, 1})))
      members.push_back(epoch);
  }
  for (std::span left(request.keys); !left.empty();) {
    const auto keys = left.first(std::min(left.size(), kDeferralKeysMax));
    left = left.subspan(keys.size());
    merge({{0, digest, request.unpins, false, {keys.begin(), keys.end()}}, members, tenant});
  }
  make_room();
  return next_ticket();
}

bool MemberRecords::defer_all(uint64_t epoch, const std::string& digest, uint64_t name) {
  put(Deferral{{name, digest, false, true, {}}, {epoch}, ""});
  if (digest == wire::Missed::kEverything) {
    drop_members([&](const Deferral& each, uint64_t member) {
      return member == epoch && each.missed.name != name;
    });
  }
  return !unstored_.contains(key_of(kDeferralPrefix, name));
}

size_t MemberRecords::room_for_puts(const std::string& digest, size_t limit) const {
  size_t own = 0, others = 0;
  for (const auto& [name, deferral] : deferrals_) {
    if (deferral.missed.has_puts())
      (deferral.missed.digest == digest ? own : others) += weight_of(deferral.missed);
  }
  const size_t share = (limit - std::min(limit, others)) / 2;
  return share >= own + kDeferralKeysMin ? share - own : 0;
}

void MemberRecords::defer_puts(const std::string& digest, std::span<const wire::NamedPut> puts,
                               const std::vector<uint64_t>& members, bool is_listed) {
  const size_t limit = is_listed ? kMissedPutsMax : kMissedPutsMax / 2;
  const bool has_much_room = room_for_puts(digest, kExpiredMemberPutsMax) >= puts.size();
  std::vector<uint64_t> owed;
  for (const uint64_t epoch : std::set(members.begin(), members.end())) {
    if (find(epoch) != nullptr && (has_much_room || !is_expired(epoch))) owed.push_back(epoch);
  }
  if (owed.empty()) return;
  if (room_for_puts(digest, limit) < puts.size()) {
    const std::vector<uint64_t> gone = expired();
    const auto is_gone = [&](uint64_t epoch) { return std::ranges::binary_search(gone, epoch); };
    drop_members([&](const Deferral& each, uint64_t) {
      return each.missed.has_puts() && std::ranges::all_of(each.members, is_gone);
    });
  }
  puts = puts.first(std::min(puts.size(), room_for_puts(digest, limit)));
  while (!puts.empty()) {
    wire::Missed missed{0, digest, false, false, {}};
    for (const wire::NamedPut& each : puts.first(std::min(puts.size(), kDeferralKeysMax))) {
      missed.keys.push_back(each.key);
      missed.content_ids.push_back(each.content_id);
    }
    puts = puts.subspan(missed.keys.size());
    merge({std::move(missed), owed, ""});
  }
}

// Stores `deferral` as a new entry. To keep the number of entries low, four entries of similar size
// are merged into one, as in an LSM tree.
void MemberRecords::merge(Deferral deferral) {
  const auto kind_of = [](const Deferral& of) {
    return std::tie(of.missed.digest, of.missed.unpins, of.members, of.tenant);
  };
  const auto level_of = [](const Deferral& of) {
    return (std::bit_width(of.missed.keys.size()) + 1) / 2;
  };
  std::vector<std::string> merged;
  for (std::vector<BlockKey>& keys = deferral.missed.keys; keys.size() < kDeferralKeysMax;) {
    std::vector<const wire::Missed*> alike;
    for (const auto& [name, other] : deferrals_) {
      if (level_of(other) == level_of(deferral) && kind_of(other) == kind_of(deferral) &&
          other.missed.has_puts() == deferral.missed.has_puts())
        alike.push_back(&other.missed);
    }
    if (alike.size() < 3) break;
    for (const wire::Missed* const other : std::span(alike).first(3)) {
      keys.insert(keys.end(), other->keys.begin(), other->keys.end());
      std::ranges::copy(other->content_ids, std::back_inserter(deferral.missed.content_ids));
      merged.push_back(key_of(*other));
    }
  }
  deferral.missed.name = random_id().low;
  put(deferral);
  for (const std::string& key : merged) write(key, std::nullopt);
}

void MemberRecords::make_room() {
  const auto is_forgotten = [this](uint64_t epoch) {
    return find(epoch) != nullptr && find(epoch)->state == State::kForgotten;
  };
  const auto has_room = [&](const auto& owed) {
    return owed.second <= (is_expired(owed.first) ? kExpiredMemberKeysMax : kMissedKeysMax);
  };
  while (true) {
    std::map<uint64_t, size_t> keys, namespaces;  // Both maps are keyed by the member's epoch.
    size_t num_namespaces = 0;
    for (const auto& [name, deferral] : deferrals_) {
      if (deferral.missed.has_puts()) continue;
      const bool is_whole = deferral.missed.all && deferral.missed.digest.size() == kKeyBytes;
      for (const uint64_t epoch : deferral.members) {
        keys[epoch] += weight_of(deferral.missed);
        if (!is_whole || !is_forgotten(epoch)) continue;
        ++namespaces[epoch];
        ++num_namespaces;
      }
    }
    std::erase_if(keys, has_room);
    if (num_namespaces > kMissedNamespacesMax) {
      defer_all(heaviest_in(namespaces), wire::Missed::kEverything);
    } else if (!keys.empty()) {
      coarsen(keys);
    } else {
      return;
    }
  }
}

// Shortens the list of remove requests that are saved for these offline nodes. All requests for one
// namespace are replaced by a single request to drop that namespace.
void MemberRecords::coarsen(const std::map<uint64_t, size_t>& members) {
  using Space = std::pair<std::string, bool>;
  const auto space_of = [](const Deferral& of) {
    return Space(of.missed.digest, of.missed.unpins);
  };
  struct Weights {
    std::map<std::string, size_t> by_tenant;
    std::map<std::string, std::map<Space, size_t>> by_space;
  };
  std::map<uint64_t, Weights> weights;
  for (const auto& [name, deferral] : deferrals_) {
    if (deferral.missed.has_puts()) continue;
    const Space space = space_of(deferral);
    for (const uint64_t epoch : deferral.members) {
      if (!members.contains(epoch)) continue;
      weights[epoch].by_tenant[deferral.tenant] += weight_of(deferral.missed);
      weights[epoch].by_space[deferral.tenant][space] += weight_of(deferral.missed);
    }
  }
  std::map<uint64_t, Space> dropped;
  for (auto& [epoch, own] : weights) {
    // Find the tenant that removed the most keys, and pick its namespace with the most removals.
    const Space& space = dropped[epoch] = heaviest_in(own.by_space[heaviest_in(own.by_tenant)]);
    put(Deferral{{random_id().low, space.first, space.second, true, {}}, {epoch}, ""});
  }
  drop_members([&](const Deferral& each, uint64_t member) {
    return dropped.contains(member) && !each.missed.all && space_of(each) == dropped.at(member);
  });
}

std::vector<const wire::Missed*> MemberRecords::missed_by(uint64_t epoch) const {
  std::vector<const wire::Missed*> all;
  if (deferrals_.empty()) return all;
  const std::vector<uint64_t> own = with_predecessors(epoch);
  for (const auto& [name, deferral] : deferrals_) {
    if (overlap(deferral.members, own)) all.push_back(&deferral.missed);
  }
  return all;
}

void MemberRecords::on_applied(uint64_t epoch, std::span<const uint64_t> names) {
  if (names.empty()) return;
  const std::vector<uint64_t> own = with_predecessors(epoch);
  const std::set<uint64_t> applied(names.begin(), names.end());
  drop_members([&](const Deferral& deferral, uint64_t member) {
    return applied.contains(deferral.missed.name) && std::ranges::count(own, member) > 0;
  });
}

void MemberRecords::drop_members(const std::function<bool(const Deferral&, uint64_t)>& drops) {
  std::vector<Deferral> changed;
  for (const auto& row : deferrals_) {
    const auto dropped = [&](uint64_t epoch) { return drops(row.second, epoch); };
    if (std::ranges::any_of(row.second.members, dropped) || row.second.members.empty())
      std::erase_if(changed.emplace_back(row.second).members, dropped);
  }
  for (const Deferral& deferral : changed) put(deferral);
}

// A node gets a new record each time it restarts. The old record is kept as long as saved remove
// requests refer to it.
void MemberRecords::tidy() {
  std::set<uint64_t> named;
  for (const auto& [name, deferral] : deferrals_)
    named.insert(deferral.members.begin(), deferral.members.end());
  std::vector<std::pair<uint64_t, uint64_t>> away;
  std::vector<uint64_t> needless;
  for (const auto& [epoch, record] : records_) {
    if (record.state == State::kReplaced && !named.contains(epoch)) {
      // Other masters may not know yet that this node was replaced, and may still save remove
      // requests for it. Keep its record until the replacement is persisted.
      if (!unstored_.contains(key_of(kRecordPrefix, epoch))) needless.push_back(epoch);
    } else if (record.state == State::kReplaced
                   ? !has_storage(record.storage)
                   : record.state == State::kForgotten && !is_absent(epoch)) {
      away.emplace_back(record.order, epoch);
    }
  }
  std::ranges::sort(away);
  for (size_t i = 0; i + kExpiredRecordsMax < away.size(); ++i) needless.push_back(away[i].second);
  for (const uint64_t epoch : needless) erase(epoch);
  drop_members([&](const Deferral&, uint64_t epoch) { return find(epoch) == nullptr; });
}

std::string MemberRecords::health_note() const {
  const auto at = values_.find(kHealthKey);
  return at == values_.end() ? "" : at->second;
}

void MemberRecords::set_health_note(const std::string& note) {
  write(kHealthKey, note.empty() ? std::nullopt : std::optional(note));
}

// ---- storing -----------------------------------------------------------------------------------

void MemberRecords::put(const Record& record) {
  write(key_of(kRecordPrefix, record.node.epoch), encoded(record));
}

void MemberRecords::put(const Deferral& deferral) {
  const std::string key = key_of(deferral.missed);
  if (deferral.members.empty()) return write(key, std::nullopt);
  write(key, deferral.missed.has_puts() ? encoded(DeferredPuts{deferral}) : encoded(deferral));
}

uint64_t MemberRecords::next_ticket() {
  if (!is_durable_) return 0;
  wanted_.signal();
  return ++ticket_;
}

void MemberRecords::write(const std::string& key, const std::optional<std::string>& value) {
  const auto at = values_.find(key);
  if (at == values_.end() ? !value : value == at->second) return;
  take(key, value);
  if (is_durable_) unstored_[key] = next_ticket();
}

bool MemberRecords::take(const std::string& key, const std::optional<std::string>& value) {
  ++changes_;
  value ? void(values_[key] = *value) : void(values_.erase(key));
  if (const auto epoch = name_in(key, kRecordPrefix))
    return decode_into<Record>(records_, *epoch, value,
                               [](const Record& record) { return record.node.epoch; });
  if (const auto id = name_in(key, kDiskPrefix))
    return decode_into<Disk>(disks_, *id, value, [](const Disk& disk) { return disk.id; });
  const auto name_of = [](const Deferral& each) { return each.missed.name; };
  if (const auto name = name_in(key, kPutsPrefix))
    return decode_into<DeferredPuts>(deferrals_, *name, value, name_of);
  const auto name = name_in(key, kDeferralPrefix);
  return !name || decode_into<Deferral>(deferrals_, *name, value, name_of);
}

MemberRecords::Writes MemberRecords::take_writes() {
  wanted_.quiet();
  std::map<uint64_t, const std::string*> by_ticket;
  for (const auto& [key, ticket] : unstored_) by_ticket[ticket] = &key;
  Writes writes{taken_ticket_ = ticket_, {}};
  for (const auto& [ticket, key] : by_ticket) {
    const auto at = values_.find(*key);
    writes.in_order.emplace_back(*key,
                                 at == values_.end() ? std::nullopt : std::optional(at->second));
  }
  // Write new entries before deleting old ones, so that a failure halfway through loses no data.
  std::ranges::stable_partition(writes.in_order,
                                [](const auto& each) { return each.second.has_value(); });
  return writes;
}

std::vector<std::string> MemberRecords::on_read(uint64_t ticket, const Stored& stored,
                                                bool rewound) {
  if (std::erase_if(unstored_, [&](const auto& each) { return each.second <= ticket; }) > 0 ||
      !records_at_first_read_)
    ++changes_;
  std::vector<std::string> differing, damaged;
  for (const auto& [key, value] : values_) {
    const auto at = stored.find(key);
    if (!unstored_.contains(key) && (at == stored.end() || at->second != value))
      differing.push_back(key);
  }
  for (const std::string& key : differing)
    rewound ? void(unstored_[key] = next_ticket()) : void(take(key, std::nullopt));
  std::vector<uint64_t> revived;
  for (const auto& [key, value] : stored) {
    if (unstored_.contains(key) || values_.contains(key)) continue;
    if (!take(key, value)) damaged.push_back(key);
    for (const std::string_view prefix : {kRecordPrefix, kAbsentPrefix}) {
      if (const auto epoch = name_in(key, prefix); epoch && rewound && records_at_first_read_)
        revived.push_back(*epoch);
    }
  }
  // The state store was restored from a backup, so it may list nodes that have since left. Treat
  // each node that reappeared as offline until it registers again.
  for (const uint64_t epoch : revived) {
    write(key_of(kAbsentPrefix, epoch), std::nullopt);
    if (!unstored_.contains(key_of(kRecordPrefix, epoch))) forget(epoch);
  }
  if (!records_at_first_read_) records_at_first_read_ = records_.size();
  read_ticket_ = std::max(read_ticket_, ticket);
  error_.clear();
  return damaged;
}

}  // namespace kvstore
