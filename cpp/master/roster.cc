#include "master/roster.h"

#include <algorithm>
#include <charconv>
#include <set>

#include "values/system.h"

namespace kvstore {
namespace {

// A later format takes other prefixes, which this one ignores.
constexpr std::string_view kRecordPrefix = "members/", kDeferralPrefix = "missed/",
                           kDiskPrefix = "disks/";
constexpr size_t kDeferralKeysMin = 16;  // One weighs at least so much, which bounds their number.

constexpr ptrdiff_t kDropsMax = 1024;  // of one tenant: deferrals for all of a namespace

size_t weight_of(const wire::Missed& missed) {
  return missed.all ? 0 : std::max(kDeferralKeysMin, missed.keys.size());
}

std::string key_of(std::string_view prefix, uint64_t name) {
  std::array<char, 16> digits{};
  return std::string(prefix).append(
      digits.data(), std::to_chars(digits.data(), digits.data() + digits.size(), name, 16).ptr);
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

template <class Value>
bool decode_into(std::map<uint64_t, Value>& values, uint64_t name,
                 const std::optional<std::string>& bytes, const auto& name_of) {
  values.erase(name);
  if (!bytes) return true;
  auto value =
      wire::decode<Value>({reinterpret_cast<const uint8_t*>(bytes->data()), bytes->size()}, 1);
  return value && name_of(*value) == name && values.emplace(name, std::move(*value)).second;
}

bool overlap(std::span<const uint64_t> some, std::span<const uint64_t> others) {
  return std::ranges::find_first_of(some, others) != some.end();
}

}  // namespace

// ---- members -----------------------------------------------------------------------------------

const Roster::Record* Roster::find(uint64_t epoch) const {
  const auto at = records_.find(epoch);
  return at == records_.end() ? nullptr : &at->second;
}

void Roster::activate(Record record) {
  record.state = State::kActive;
  put(record);
  for (const uint64_t epoch : with_predecessors(record.node.epoch)) {
    if (epoch != record.node.epoch) retire(records_.at(epoch), State::kReplaced);
  }
}

void Roster::forget(uint64_t epoch) {
  if (const Record* const record = find(epoch);
      record != nullptr && record->state == State::kActive)
    retire(*record, State::kForgotten);
}

void Roster::retire(Record record, State state) {
  if (std::exchange(record.state, state) == state) return;
  for (const auto& [epoch, other] : records_)
    record.order = std::max(record.order, other.order + 1);
  put(record);
}

void Roster::erase(uint64_t epoch) { write(key_of(kRecordPrefix, epoch), std::nullopt); }

bool Roster::is_stored(uint64_t epoch) const {
  const Record* const record = find(epoch);
  return is_known() && record != nullptr && record->state == State::kActive &&
         !unstored_.contains(key_of(kRecordPrefix, epoch));
}

std::vector<uint64_t> Roster::with_predecessors(uint64_t epoch) const {
  std::vector<uint64_t> all{epoch};
  const Record* const own = find(epoch);
  for (const auto& [other, record] : records_) {
    if (own != nullptr && other != epoch && overlap(own->storage, record.storage))
      all.push_back(other);
  }
  return all;
}

// ---- disks -------------------------------------------------------------------------------------

std::optional<DiskPosition> Roster::position_of(uint64_t disk) const {
  const auto at = disks_.find(disk);
  return at == disks_.end() ? std::nullopt : std::optional(at->second.position);
}

void Roster::set_position(uint64_t disk, DiskPosition position) {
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

std::vector<uint64_t> Roster::to_defer_for(const std::string& digest) const {
  std::vector<uint64_t> epochs;
  for (const auto& [epoch, record] : records_) {
    if (record.state == State::kForgotten) epochs.push_back(epoch);
  }
  for (const auto& [name, deferral] : deferrals_) {
    if (!deferral.missed.all || deferral.missed.unpins || deferral.missed.digest != digest ||
        unstored_.contains(key_of(kDeferralPrefix, name)))
      continue;
    for (const uint64_t epoch : deferral.members) std::erase(epochs, epoch);
  }
  return epochs;
}

std::optional<uint64_t> Roster::defer(const std::string& tenant, wire::Missed missed,
                                      std::vector<uint64_t> members) {
  const auto is_own_drop = [&](const auto& row) {
    return row.second.missed.all && row.second.tenant == tenant;
  };
  if (std::ranges::count_if(deferrals_, is_own_drop) >= kDropsMax) return std::nullopt;
  std::ranges::sort(members);
  members.erase(std::ranges::unique(members).begin(), members.end());
  std::erase_if(members,
                [&](uint64_t epoch) { return find(epoch) == nullptr || missed.keys.empty(); });
  put(Deferral{std::move(missed), std::move(members), tenant});
  make_room();
  return next_ticket();
}

// The tenant that takes the most room pays, with its largest namespace. One deferral for all of that
// then stands for those of the members that have missed at least half as much as any.
void Roster::make_room() {
  const auto heaviest = [this](const auto& group_of) {
    std::map<decltype(group_of(Deferral()).first), size_t> weights;
    for (const auto& [name, deferral] : deferrals_) {
      const auto [group, counts] = group_of(deferral);
      if (counts) weights[group] += weight_of(deferral.missed);
    }
    return *std::ranges::max_element(weights, {}, [](const auto& each) { return each.second; });
  };
  while (!deferrals_.empty() &&
         heaviest([](const Deferral&) { return std::pair(0, true); }).second > kMissedKeysMax) {
    const std::string tenant =
        heaviest([](const Deferral& each) { return std::pair(each.tenant, true); }).first;
    const auto space_of = [](const Deferral& each) {
      return std::pair(each.missed.digest, each.missed.unpins);
    };
    const auto space = heaviest([&](const Deferral& each) {
                         return std::pair(space_of(each), each.tenant == tenant);
                       }).first;
    const auto is_its = [&](const Deferral& each) {
      return !each.missed.all && space_of(each) == space;
    };
    std::map<uint64_t, size_t> by_member;
    size_t most = 0;
    for (const auto& [name, deferral] : deferrals_) {
      for (const uint64_t epoch : is_its(deferral) ? deferral.members : std::vector<uint64_t>())
        most = std::max(most, by_member[epoch] += weight_of(deferral.missed));
    }
    std::erase_if(by_member, [&](const auto& each) { return 2 * each.second < most; });
    if (by_member.empty()) return;  // Only a damaged entry has no members.
    Deferral whole{{random_id().low, space.first, space.second, true, {}}, {}, tenant};
    for (const auto& [epoch, weight] : by_member) whole.members.push_back(epoch);
    put(whole);
    drop_members([&](const Deferral& each, uint64_t epoch) {
      return is_its(each) && by_member.contains(epoch);
    });
  }
}

std::vector<const wire::Missed*> Roster::missed_by(uint64_t epoch) const {
  std::vector<const wire::Missed*> all;
  if (deferrals_.empty()) return all;
  const std::vector<uint64_t> own = with_predecessors(epoch);
  for (const auto& [name, deferral] : deferrals_) {
    if (overlap(deferral.members, own)) all.push_back(&deferral.missed);
  }
  return all;
}

void Roster::on_applied(uint64_t epoch, std::span<const uint64_t> names) {
  if (names.empty()) return;
  const std::vector<uint64_t> own = with_predecessors(epoch);
  const std::set<uint64_t> applied(names.begin(), names.end());
  drop_members([&](const Deferral& deferral, uint64_t member) {
    return applied.contains(deferral.missed.name) && std::ranges::count(own, member) > 0;
  });
}

void Roster::drop_members(const std::function<bool(const Deferral&, uint64_t)>& drops) {
  std::vector<Deferral> changed;
  for (const auto& row : deferrals_) {
    const auto dropped = [&](uint64_t epoch) { return drops(row.second, epoch); };
    if (std::ranges::any_of(row.second.members, dropped) || row.second.members.empty())
      std::erase_if(changed.emplace_back(row.second).members, dropped);
  }
  for (const Deferral& deferral : changed) put(deferral);
}

// A replaced record serves only to lead its successor to what it has missed.
void Roster::tidy() {
  std::set<uint64_t> named;
  for (const auto& [name, deferral] : deferrals_)
    named.insert(deferral.members.begin(), deferral.members.end());
  std::vector<std::pair<uint64_t, uint64_t>> away;
  std::vector<uint64_t> needless;
  for (const auto& [epoch, record] : records_) {
    if (record.state == State::kReplaced && !named.contains(epoch)) {
      needless.push_back(epoch);
    } else if (record.state != State::kActive) {
      away.emplace_back(record.order, epoch);
    }
  }
  std::ranges::sort(away);
  for (size_t i = 0; i + kAwayMax < away.size(); ++i) needless.push_back(away[i].second);
  for (const uint64_t epoch : needless) erase(epoch);
  drop_members([&](const Deferral&, uint64_t epoch) { return find(epoch) == nullptr; });
}

// ---- storing -----------------------------------------------------------------------------------

void Roster::put(const Record& record) {
  write(key_of(kRecordPrefix, record.node.epoch), encoded(record));
}

void Roster::put(const Deferral& deferral) {
  write(key_of(kDeferralPrefix, deferral.missed.name),
        deferral.members.empty() ? std::nullopt : std::optional(encoded(deferral)));
}

uint64_t Roster::next_ticket() {
  if (!is_durable_) return 0;
  wanted_.signal();
  return ++ticket_;
}

void Roster::write(const std::string& key, const std::optional<std::string>& value) {
  const auto at = values_.find(key);
  if (at == values_.end() ? !value : value == at->second) return;
  take(key, value);
  if (is_durable_) unstored_[key] = next_ticket();
}

bool Roster::take(const std::string& key, const std::optional<std::string>& value) {
  ++changes_;
  value ? void(values_[key] = *value) : void(values_.erase(key));
  if (const auto epoch = name_in(key, kRecordPrefix))
    return decode_into(records_, *epoch, value,
                       [](const Record& record) { return record.node.epoch; });
  if (const auto id = name_in(key, kDiskPrefix))
    return decode_into(disks_, *id, value, [](const Disk& disk) { return disk.id; });
  const auto name = name_in(key, kDeferralPrefix);
  return !name || decode_into(deferrals_, *name, value,
                              [](const Deferral& each) { return each.missed.name; });
}

Roster::Writes Roster::take_writes() {
  wanted_.quiet();
  std::map<uint64_t, const std::string*> by_ticket;
  for (const auto& [key, ticket] : unstored_) by_ticket[ticket] = &key;
  Writes writes{taken_ticket_ = ticket_, {}};
  for (const auto& [ticket, key] : by_ticket) {
    const auto at = values_.find(*key);
    writes.in_order.emplace_back(*key,
                                 at == values_.end() ? std::nullopt : std::optional(at->second));
  }
  return writes;
}

std::vector<std::string> Roster::on_read(uint64_t ticket, const Stored& stored, bool rewound) {
  if (std::erase_if(unstored_, [&](const auto& each) { return each.second <= ticket; }) > 0 ||
      !first_read_)
    ++changes_;
  std::vector<std::string> gone, damaged;
  for (const auto& [key, value] : values_) {
    if (!stored.contains(key) && !unstored_.contains(key)) gone.push_back(key);
  }
  for (const std::string& key : gone)
    rewound ? void(unstored_[key] = next_ticket()) : void(take(key, std::nullopt));
  for (const auto& [key, value] : stored) {
    const auto at = values_.find(key);
    if (unstored_.contains(key) || (at != values_.end() && at->second == value)) continue;
    if (!take(key, value)) damaged.push_back(key);
  }
  if (!first_read_)
    first_read_ = std::ranges::count_if(
        stored, [](const auto& row) { return !row.first.starts_with(kDiskPrefix); });
  read_ticket_ = std::max(read_ticket_, ticket);
  error_.clear();
  return damaged;
}

}  // namespace kvstore
