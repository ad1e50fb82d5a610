#include "master/named_put_relay.h"

#include <algorithm>

#include "values/timing.h"

namespace kvstore {
namespace {

constexpr size_t kListedPutsMax = 65536, kUnlistedPutsMax = 32768;
static_assert(kListedPutsMax + kUnlistedPutsMax <= wire::kNamedPutsMax);

// Returns the time until which the index lists all the blocks that the reporting node may serve.
Nanos indexed_until(const Member& member, const wire::Report& report, Nanos now) {
  if (report.restart.restoring || report.state.disks_off > 0 || !member.stripes.all_complete.load())
    return 0;
  if (!report.stops) return kNever;
  // The index keeps a stopped node's blocks only during a warm restart.
  return std::min(member.indexed_until,
                  now + std::clamp<Nanos>(report.restart.away_for, 0, timing.master.restart_max));
}

}  // namespace

NamedPutRelay::Located NamedPutRelay::locate(const wire::Report& report, Nanos answered_at,
                                             bool leads, Nanos now) {
  NameHistory::News news = history_.on_report(report, answered_at, leads, now);
  return {with_holders(std::move(news.for_others), report.node),
          with_holders(std::move(news.dates_for_others), report.node), std::move(news.for_reporter),
          std::move(news.dates_for_reporter)};
}

std::vector<NamedPutRelay::Puts> NamedPutRelay::with_holders(std::vector<wire::NamedPuts> news,
                                                             NodeNumber reporter) const {
  std::vector<Puts> located;
  for (wire::NamedPuts& named : news) {
    Puts& some = located.emplace_back(Puts{std::move(named)});
    std::vector<BlockKey> keys(some.all.puts.size());
    std::ranges::transform(some.all.puts, keys.begin(), &wire::NamedPut::key);
    index_.locate_with_hidden(keys, [&](size_t i, const Holders& holders) {
      for (const NodeNumber number : holders.nodes) {
        if (number != reporter) some.by_other_holder[number].push_back(some.all.puts[i]);
      }
    });
  }
  return located;
}

void NamedPutRelay::exchange(Member& member, const wire::Report& report, Located located, Nanos now,
                             wire::Reported* reply) {
  member.indexed_until = indexed_until(member, report, now);
  for (Puts& some : located.for_others) add(member, std::move(some), now);
  for (Puts& some : located.dates_for_others) queue_for_holders(some, Topic::kDates);
  for (wire::NamedPuts& some : located.for_reporter) {
    queue({member.node.epoch, Topic::kListed},
          std::make_shared<const wire::NamedPuts>(std::move(some)));
  }
  for (const Topic topic : {Topic::kUnlisted, Topic::kListed, Topic::kDates})
    take({member.node.epoch, topic}, &reply->named_puts);
  std::ranges::move(located.dates_for_reporter, std::back_inserter(reply->named_puts));
  for (wire::NamedPuts& named : reply->named_puts) {
    for (wire::NamedPut& put : named.puts) put.at = wire::shifted(put.at, -now);
  }
  reply->wants_dates = now >= next_listing_at_ && std::exchange(member.lacks_dates, false);
  if (reply->wants_dates) next_listing_at_ = now + timing.member.heartbeat;
}

void NamedPutRelay::add(const Member& source, Puts located, Nanos now) {
  queue_for_holders(located, Topic::kListed);
  const auto all = std::make_shared<const wire::NamedPuts>(std::move(located.all));
  if (registry_.any_forgotten()) queue({kExpired, Topic::kUnlisted}, all);
  for (const auto& [number, member] : members_.table()) {
    if (member.get() != &source && now >= member->indexed_until)
      queue({member->node.epoch, Topic::kUnlisted}, all);
  }
}

void NamedPutRelay::queue_for_holders(Puts& located, Topic topic) {
  for (auto& [number, puts] : located.by_other_holder) {
    Member* const member = members_.find(number);
    if (member == nullptr) continue;
    const bool fits =
        queue({member->node.epoch, topic}, std::make_shared<const wire::NamedPuts>(wire::NamedPuts{
                                               located.all.digest, std::move(puts)}));
    member->lacks_dates |= !fits && topic == Topic::kDates;
  }
}

bool NamedPutRelay::queue(QueueId id, const Batch& batch) {
  Queue& own = queues_[id];
  const size_t most = id.topic == Topic::kUnlisted ? kUnlistedPutsMax : kListedPutsMax;
  if (own.num_puts + batch->puts.size() > most) return false;
  own.batches.push_back(batch);
  own.num_puts += batch->puts.size();
  return true;
}

void NamedPutRelay::take(QueueId id, std::vector<wire::NamedPuts>* unsent) {
  const auto at = queues_.find(id);
  if (at == queues_.end()) return;
  Queue& own = at->second;
  own.batches.erase(own.batches.begin(),
                    own.batches.begin() + static_cast<ptrdiff_t>(own.num_sent));
  own.num_sent = own.batches.size();
  own.num_puts = 0;
  for (const Batch& batch : own.batches) {
    own.num_puts += batch->puts.size();
    unsent->push_back(*batch);
  }
  if (own.batches.empty()) queues_.erase(at);
}

void NamedPutRelay::on_join(const wire::Join& join) {
  // A reply on the node's previous connection may not have arrived.
  for (auto& [id, own] : queues_) {
    if (id.epoch == join.self.epoch) own.num_sent = 0;
  }
  store(join.storage);
}

void NamedPutRelay::store(std::span<const uint64_t> joining_storage) {
  const auto is_connected = [&](const Member* member) {
    return member != nullptr && !member->record.connection.expired() &&
           std::ranges::find_first_of(joining_storage, member->record.storage) ==
               joining_storage.end();
  };
  // Nodes with equal queues share their entries in the state store.
  struct Shared {
    std::vector<Batch> batches;
    bool is_listed = false;
    std::vector<uint64_t> epochs{};
  };
  std::vector<Shared> shared;
  for (auto at = queues_.begin(); at != queues_.end();) {
    const auto [epoch, topic] = at->first;
    Queue& own = at->second;
    if (is_connected(members_.with_epoch(epoch))) {
      ++at;
      continue;
    }
    if (topic == Topic::kDates) {
      at = queues_.erase(at);
      continue;
    }
    auto same = std::ranges::find(shared, own.batches, &Shared::batches);
    if (same == shared.end())
      same = shared.insert(same, {std::move(own.batches), topic == Topic::kListed});
    std::ranges::copy(epoch == kExpired ? registry_.member_records().expired() : std::vector{epoch},
                      std::back_inserter(same->epochs));
    at = queues_.erase(at);
  }
  for (const auto& [batches, is_listed, epochs] : shared) {
    if (epochs.empty()) continue;
    std::map<std::string, std::vector<wire::NamedPut>> by_digest;
    for (const Batch& batch : batches)
      std::ranges::copy_if(batch->puts, std::back_inserter(by_digest[batch->digest]),
                           &wire::NamedPut::is_put);
    for (const auto& [digest, puts] : by_digest)
      registry_.defer_puts(digest, puts, epochs, is_listed);
  }
}

}  // namespace kvstore
