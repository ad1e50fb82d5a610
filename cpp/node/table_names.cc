// This file has BlockTable's methods for names that are put again: it dates each value's arrival, and
// drops a value that another node's has replaced (named_put_log.h, master/named_put_relay.h).
#include "node/table.h"
#include "values/crc32c.h"
#include "values/timing.h"

namespace kvstore {

void BlockTable::note_arrival(const LockedStripe& stripe, const BlockName& name,
                              const Committing& block, bool is_put) {
  using enum wire::NamedPut::Kind;
  const Nanos now = monotonic_now();
  const NamedPutLog::PutTime time = is_put ? NamedPutLog::PutTime{now, now} : block.put_time;
  named_puts_.add(stripe, {name.fingerprint(), now, time, is_put});
  NamedPutLog::Put news{
      block.space,
      {block.key, content_id_of(block.parts), time.earliest, is_put ? kHeld : kCopied}};
  named_puts_.add_date(news, now);
  if (!is_put) return;
  news.put.kind = block.of_upsert ? kUpsert : kPut;
  named_puts_.queue(news);
}

std::optional<BlockTable::Value> BlockTable::value_of(const LockedStripe& stripe, uint32_t id,
                                                      const BlockName& name) const {
  if (id != kNotHere)
    return Value{stripe->header(id).content_id, order_.stamp_of(stripe, id), stripe->has_text(id)};
  const auto ref = tier_index_.find(stripe, name, Tier::Held::kOffline);
  const auto demoted = ref ? tier_index_.tier()->find(*ref) : std::nullopt;
  if (!demoted) return std::nullopt;
  return Value{demoted->record.checksums.content_id, demoted->record.used,
               !demoted->record.text.empty()};
}

bool BlockTable::has_value(const wire::NamedPut& put, const Namespace& space) const {
  const BlockName name = stripes_.name(put.key, space);
  const auto [stripe, id] = stripes_.find(name);
  const auto value = value_of(stripe, id, name);
  return value && value->content_id == put.content_id;
}

BlockTable::Replaced BlockTable::drop_older_value(const wire::NamedPut& put, const Namespace& space,
                                                  bool is_dated) {
  const BlockName name = stripes_.name(put.key, space);
  const auto [stripe, id] = stripes_.find(name);
  const auto value = value_of(stripe, id, name);
  if (!value) return Replaced::kNothing;
  const uint32_t own = value->content_id;
  const Nanos now = monotonic_now();
  NamedPutLog::Arrival& arrival = named_puts_.last_arrival(stripe, name);
  if (own == put.content_id) {
    // The value was put again, so a date between its two puts must not drop it.
    if (put.at > arrival.put.latest) arrival.put.latest = now;
    return Replaced::kNothing;
  }
  if (arrival.at >= put.at && arrival.is_put) {
    // The other value is the older one, and its node may not have heard of this one.
    if (!std::exchange(arrival.is_repeated, true))
      named_puts_.queue({&space, {put.key, own, arrival.at, wire::NamedPut::Kind::kRepeated}});
    return Replaced::kNothing;
  }
  // A value was put no later than its last use. If that leaves the order open, both values go.
  const Nanos put_by =
      std::min({arrival.at, arrival.put.latest, now - clock_.age_of(value->used, now)});
  if (is_dated && put_by >= put.at) named_puts_.queue({&space, {put.key, own, put_by}});
  const Replaced replaced = erase_replaced(stripe, id, name);
  if (is_dated)
    named_puts_.queue(
        {&space, {put.key, own, std::max(put.at, put_by), wire::NamedPut::Kind::kReplaced}});
  return replaced;
}

BlockTable::Replaced BlockTable::drop_earlier_copy(const wire::NamedPut& other,
                                                   const Namespace& space,
                                                   std::optional<wire::NamedPut>* later) {
  const BlockName name = stripes_.name(other.key, space);
  const auto [stripe, id] = stripes_.find(name);
  const auto value = value_of(stripe, id, name);
  if (!value || !value->is_named || value->content_id == other.content_id)
    return Replaced::kNothing;
  const NamedPutLog::Arrival& arrival = named_puts_.last_arrival(stripe, name);
  const NamedPutLog::PutTime own = arrival.put;
  // Only a copy goes. Two upserts must find each other's values, to agree on one and on its pins.
  const bool is_copy = !arrival.is_put && arrival.fingerprint == name.fingerprint();
  // The other date has aged on other hosts' clocks, whose rates may differ by 200 ppm.
  const Nanos drift = (monotonic_now() - own.latest) / 5'000;
  if (is_copy && own.latest + drift < other.at) return erase_replaced(stripe, id, name);
  if (own.earliest > other.at)
    *later = {other.key, value->content_id, own.earliest, wire::NamedPut::Kind::kDated};
  return Replaced::kNothing;
}

BlockTable::Replaced BlockTable::erase_replaced(const LockedStripe& stripe, uint32_t id,
                                                const BlockName& name) {
  const bool was_kept = id != kNotHere && stripe->entry(id).has(Entry::kKept);
  erase(stripe, id, name);
  return was_kept ? Replaced::kKeptValue : Replaced::kValue;
}

BlockTable::LateCopy BlockTable::drop_late_copy(const wire::NamedPut& replaced,
                                                const Namespace& space) {
  const BlockName name = stripes_.name(replaced.key, space);
  const auto [stripe, id] = stripes_.find(name);
  const auto value = value_of(stripe, id, name);
  if (!value || value->content_id != replaced.content_id) return LateCopy::kNone;
  const NamedPutLog::Arrival& arrival = named_puts_.last_arrival(stripe, name);
  if (arrival.is_put) return LateCopy::kWasPut;
  // A client may have put the value again without this master's knowledge. Once the news is older than
  // a copy can take, it therefore hits only what is known to have come as a copy in that time.
  const Nanos judged_at = arrival.fingerprint == name.fingerprint() ? arrival.at : monotonic_now();
  const bool is_late_copy = judged_at - 2 * timing.copies.copy_ttl <= replaced.at;
  return is_late_copy && erase(stripe, id, name) ? LateCopy::kDropped : LateCopy::kNone;
}

void BlockTable::take_pin(const wire::NamedPut& put, const Namespace& space) {
  const BlockName name = stripes_.name(put.key, space);
  const auto [stripe, id] = stripes_.find(name);
  if (id == kNotHere || stripe->header(id).content_id != put.content_id) return;
  // The other node may not have heard of an unpin that came shortly before the put.
  Tombstones& ended = tombstones_[stripe];
  if (!ended.added_since(~name.fingerprint(), BatchClock::at(put.at, timing.copies.copy_ttl)) &&
      !ended.added_since(name.fingerprint(), BatchClock::at(put.at)) &&
      begin_pin(stripe, id, space, true))
    stripe->entry(id).flags |= Entry::kKept;
}

bool BlockTable::removed_since(const BlockKey& key, const Namespace& space, Nanos time) {
  const BlockName name = stripes_.name(key, space);
  return tombstones_[stripes_.lock(name.hash)].added_since(name.fingerprint(),
                                                           BatchClock::at(time));
}

}  // namespace kvstore
