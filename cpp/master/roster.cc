#include "master/roster.h"

#include <algorithm>
#include <charconv>
#include <set>

#include "values/system.h"

namespace kvstore {
namespace {

// A later format takes other prefixes, which this one ignores.
constexpr std::string_view kRecordPrefix = "members/", kDeferralPrefix = "missed/";
constexpr size_t kDeferralKeysMin = 16;  // One weighs at least so much, which bounds their number.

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

// ---- missed removals ---------------------------------------------------------------------------

std::vector<uint64_t> Roster::to_defer_for(const std::string& digest) const {
  std::vector<uint64_t> epochs;
  for (const auto& [epoch, record] : records_) {
    if (record.state == State::kForgotten) epochs.push_back(epoch);
  }
  for (const auto& [name, deferral] : deferrals_) {
    if (!deferral.missed.all || deferral.missed.unpins || deferral.missed.digest != digest)
      continue;
    for (const uint64_t epoch : deferral.members) std::erase(epochs, epoch);
  }
  return epochs;
}

std::optional<uint64_t> Roster::defer(wire::Missed missed, std::vector<uint64_t> members) {
  std::ranges::sort(members);
  members.erase(std::ranges::unique(members).begin(), members.end());
  std::erase_if(members,
                [&](uint64_t epoch) { return find(epoch) == nullptr || missed.keys.empty(); });
  const uint64_t name = missed.name;
  put(Deferral{std::move(missed), std::move(members)});
  if (make_room()) return next_ticket();
  write(key_of(kDeferralPrefix, name), std::nullopt);
  return std::nullopt;
}

// The member that has missed the most of one namespace gets one deferral for all of it.
bool Roster::make_room() {
  while (true) {
    std::map<std::tuple<uint64_t, std::string, bool>, size_t> weights;
    size_t total = 0, num_for_all = 0;
    const auto weight = [](const wire::Missed& missed) {
      return std::max(kDeferralKeysMin, missed.keys.size());
    };
    for (const auto& [name, deferral] : deferrals_) {
      deferral.missed.all ? ++num_for_all : total += weight(deferral.missed);
    }
    if (total <= kMissedKeysMax) return true;
    if (num_for_all >= kMissedKeysMax) return false;
    for (const auto& [name, deferral] : deferrals_) {
      const wire::Missed& missed = deferral.missed;
      for (const uint64_t epoch : missed.all ? std::vector<uint64_t>() : deferral.members)
        weights[{epoch, missed.digest, missed.unpins}] += weight(missed);
    }
    const auto most =
        std::ranges::max_element(weights, {}, &decltype(weights)::value_type::second)->first;
    const Deferral whole{{random_id().low, std::get<1>(most), std::get<2>(most), true, {}},
                         {std::get<0>(most)}};
    put(whole);
    drop_members([&](const Deferral& each, uint64_t epoch) {
      return each.missed.name != whole.missed.name &&
             std::tie(epoch, each.missed.digest, each.missed.unpins) == most;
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

void Roster::write(const std::string& key, std::optional<std::string> value) {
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
  if (!first_read_) first_read_ = stored.size();
  read_ticket_ = std::max(read_ticket_, ticket);
  error_.clear();
  return damaged;
}

}  // namespace kvstore
