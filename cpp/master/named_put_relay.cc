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
  Located located{{}, std::move(news.for_reporter)};
  for (wire::NamedPuts& named : news.for_others) {
    Puts& some = located.for_others.emplace_back(Puts{std::move(named)});
    std::vector<BlockKey> keys(some.all.puts.size());
    std::ranges::transform(some.all.puts, keys.begin(), &wire::NamedPut::key);
    index_.locate_with_hidden(keys, [&](size_t i, const Holders& holders) {
      for (const NodeNumber number : holders.nodes) {
        if (number != report.node) some.by_other_holder[number].push_back(some.all.puts[i]);
      }
    });
  }
  return located;
}

std::vector<wire::NamedPuts> NamedPutRelay::exchange(Member& member, const wire::Report& report,
                                                     Located located, Nanos now) {
  member.indexed_until = indexed_until(member, report, now);
  for (Puts& some : located.for_others) add(member, std::move(some), now);
  for (wire::NamedPuts& some : located.for_reporter)
    queue({member.node.epoch, true}, std::make_shared<const wire::NamedPuts>(std::move(some)));
  std::vector<wire::NamedPuts> unsent;
  for (const bool is_listed : {false, true}) take({member.node.epoch, is_listed}, now, &unsent);
  return unsent;
}

void NamedPutRelay::add(const Member& source, Puts located, Nanos now) {
  const auto all = std::make_shared<const wire::NamedPuts>(std::move(located.all));
  if (registry_.any_forgotten()) queue({kExpired, false}, all);
  for (const auto& [number, member] : members_.table()) {
    if (member.get() == &source) continue;
    if (now >= member->indexed_until) queue({member->node.epoch, false}, all);
    if (auto own = located.by_other_holder.extract(number)) {
      queue({member->node.epoch, true}, std::make_shared<const wire::NamedPuts>(
                                            wire::NamedPuts{all->digest, std::move(own.mapped())}));
    }
  }
}

void NamedPutRelay::queue(QueueId id, const Batch& batch) {
  Queue& own = queues_[id];
  if (own.num_puts + batch->puts.size() > (id.is_listed ? kListedPutsMax : kUnlistedPutsMax))
    return;
  own.batches.push_back(batch);
  own.num_puts += batch->puts.size();
}

void NamedPutRelay::take(QueueId id, Nanos now, std::vector<wire::NamedPuts>* unsent) {
  const auto at = queues_.find(id);
  if (at == queues_.end()) return;
  Queue& own = at->second;
  own.batches.erase(own.batches.begin(),
                    own.batches.begin() + static_cast<ptrdiff_t>(own.num_sent));
  own.num_sent = own.batches.size();
  own.num_puts = 0;
  for (const Batch& batch : own.batches) {
    own.num_puts += batch->puts.size();
    for (wire::NamedPut& put : unsent->emplace_back(*batch).puts)
      put.at = wire::shifted(put.at, -now);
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
    const auto [epoch, is_listed] = at->first;
    Queue& own = at->second;
    if (is_connected(members_.with_epoch(epoch))) {
      ++at;
      continue;
    }
    auto same = std::ranges::find(shared, own.batches, &Shared::batches);
    if (same == shared.end()) same = shared.insert(same, {std::move(own.batches), is_listed});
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
