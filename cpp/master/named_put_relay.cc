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

std::vector<NamedPutRelay::Located> NamedPutRelay::locate(const wire::Report& report,
                                                          Nanos answered_at) {
  std::vector<Located> all;
  for (const wire::NamedPuts& named : report.named_puts) {
    if (named.puts.empty() || named.digest.size() != kKeyBytes) continue;
    Located& located = all.emplace_back(compare_with_latest(named, answered_at));
    const std::vector<wire::NamedPut>& puts = located.all.puts;
    std::vector<BlockKey> keys(puts.size());
    std::ranges::transform(puts, keys.begin(), &wire::NamedPut::key);
    index_.locate_with_hidden(keys, [&](size_t i, const Holders& holders) {
      for (const NodeNumber number : holders.nodes) {
        if (number != report.node) located.by_other_holder[number].push_back(puts[i]);
      }
    });
  }
  return all;
}

// A delay can make a put look earlier than it was. Its node then keeps the value, and repeats the put.
NamedPutRelay::Located NamedPutRelay::compare_with_latest(const wire::NamedPuts& named,
                                                          Nanos answered_at) {
  Located located{{named.digest, {}}};
  const std::lock_guard lock(latest_mutex_);
  for (wire::NamedPut put : named.puts) {
    put.at = wire::shifted(put.at, answered_at);
    if (put.is_put()) {
      const Latest* const latest = latest_.find(put.key);
      if (latest == nullptr || latest->at <= put.at) {
        latest_.set(put.key, {put.content_id, put.at});
      } else if (latest->content_id != put.content_id) {
        located.later.push_back({put.key, latest->content_id, latest->at});
        continue;
      }
    }
    located.all.puts.push_back(put);
  }
  return located;
}

std::vector<wire::NamedPuts> NamedPutRelay::exchange(Member& member, const wire::Report& report,
                                                     std::vector<Located> located, Nanos now) {
  member.indexed_until = indexed_until(member, report, now);
  for (Located& some : located) add(member, std::move(some), now);
  follow_copies(member, report);
  std::vector<wire::NamedPuts> unsent;
  for (const bool is_listed : {false, true}) take({member.node.epoch, is_listed}, now, &unsent);
  return unsent;
}

void NamedPutRelay::add(const Member& source, Located located, Nanos now) {
  const auto all = std::make_shared<const wire::NamedPuts>(std::move(located.all));
  const auto queue_listed = [&](const Member& member, std::vector<wire::NamedPut> puts) {
    queue({member.node.epoch, true},
          std::make_shared<const wire::NamedPuts>(wire::NamedPuts{all->digest, std::move(puts)}));
  };
  queue_listed(source, std::move(located.later));
  note_replaced(*all, now);
  if (registry_.any_forgotten()) queue({kExpired, false}, all);
  for (const auto& [number, member] : members_.table()) {
    if (member.get() == &source) continue;
    if (now >= member->indexed_until) queue({member->node.epoch, false}, all);
    if (auto own = located.by_other_holder.extract(number))
      queue_listed(*member, std::move(own.mapped()));
  }
}

void NamedPutRelay::note_replaced(const wire::NamedPuts& named, Nanos now) {
  for (wire::NamedPut put : named.puts) {
    if (put.kind == wire::NamedPut::Kind::kReplaced) {
      put.at = now;
      replaced_.set(put.key,
                    std::make_shared<const wire::NamedPuts>(wire::NamedPuts{named.digest, {put}}));
    } else if (const Batch* const news = replaced_.find(put.key); news != nullptr && put.is_put()) {
      // A client may put the replaced value again, and then it may be copied again too.
      if ((*news)->puts.front().content_id == put.content_id) replaced_.erase(put.key);
    }
  }
}

void NamedPutRelay::follow_copies(const Member& member, const wire::Report& report) {
  if (replaced_.empty()) return;
  for (const wire::StripeReport& stripe : report.stripes) {
    for (const BlockKey& key : stripe.keys) {
      if (const Batch* const news = replaced_.find(key)) queue({member.node.epoch, true}, *news);
    }
  }
}

void NamedPutRelay::queue(QueueId id, const Batch& batch) {
  if (batch->puts.empty()) return;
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
