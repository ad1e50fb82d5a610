#include "master/name_history.h"

#include <algorithm>
#include <map>

#include "values/timing.h"

namespace kvstore {

NameHistory::News NameHistory::on_report(const wire::Report& report, Nanos answered_at, bool leads,
                                         Nanos now) {
  using enum wire::NamedPut::Kind;
  News news;
  const std::lock_guard lock(mutex_);
  for (const auto& [digest, puts] : report.named_puts) {
    if (digest.size() != kKeyBytes) continue;
    wire::NamedPuts passed{digest, {}}, answered{digest, {}};
    for (wire::NamedPut put : puts) {
      if (put.kind == kStays) {
        forget_replaced(put);
        continue;
      }
      put.at = wire::shifted(put.at, answered_at);
      const bool is_repeated = put.kind == kRepeated;
      // While the node held an upsert back, there may have been a put of which this master has not
      // heard. A report that has only waited here is different: it may name the loser of two upserts.
      const bool is_late_upsert = put.kind == kUpsert &&
                                  put.at < answered_at - timing.member.heartbeat &&
                                  !has_later_upsert(put);
      if (is_repeated || is_late_upsert) put.kind = kPut;
      const auto later = put.is_put() || put.kind == kUpsert ? note_put(put) : std::nullopt;
      if (later) {
        answered.puts.push_back(*later);
        if (is_repeated) continue;
        answered.puts.push_back({put.key, put.content_id, now, kReplaced});
        put = {put.key, put.content_id, later->at, kReplaced};
      }
      if (put.kind == kReplaced) {
        if (!note_replaced(put, digest, now)) continue;
        put.at = now;
      }
      if (put.kind != kUpsert) passed.puts.push_back(put);
    }
    if (!passed.puts.empty()) news.for_others.push_back(std::move(passed));
    if (!answered.puts.empty()) news.for_reporter.push_back(std::move(answered));
  }
  if (leads) follow_copies(report, &news.for_reporter);
  return news;
}

void NameHistory::begin_term() {
  const std::lock_guard lock(mutex_);
  replaced_ = {};
}

bool NameHistory::has_later_upsert(const wire::NamedPut& put) const {
  const Latest* const latest = latest_.find(put.key);
  return latest != nullptr && latest->is_upsert && latest->at > put.at;
}

// Returns the later put that seems to have replaced this one, if any.
std::optional<wire::NamedPut> NameHistory::note_put(const wire::NamedPut& put) {
  const Latest* const latest = latest_.find(put.key);
  if (latest == nullptr || latest->at <= put.at) {
    latest_.set(put.key, {put.content_id, put.kind == wire::NamedPut::Kind::kUpsert, put.at});
  } else if (latest->content_id != put.content_id && !latest->is_upsert) {
    // A later upsert is left out, because its client agrees on a winner and removes the other values.
    return wire::NamedPut{put.key, latest->content_id, latest->at};
  }
  forget_replaced(put);
  return std::nullopt;
}

// A client may put the replaced value again, and then it may be copied again too.
void NameHistory::forget_replaced(const wire::NamedPut& put) {
  const Replaced* const replaced = replaced_.find(put.key);
  if (replaced != nullptr && replaced->content_id == put.content_id) replaced_.erase(put.key);
}

// Returns false if a client has put the replaced value again since.
bool NameHistory::note_replaced(const wire::NamedPut& put, const std::string& digest, Nanos now) {
  const Latest* const latest = latest_.find(put.key);
  if (latest != nullptr && latest->content_id == put.content_id && latest->at > put.at)
    return false;
  Replaced replaced{{}, put.content_id, now};
  std::ranges::copy(digest, replaced.digest.begin());
  replaced_.set(put.key, replaced);
  return true;
}

void NameHistory::follow_copies(const wire::Report& report,
                                std::vector<wire::NamedPuts>* news) const {
  if (replaced_.empty()) return;
  std::map<Digest, std::vector<wire::NamedPut>> by_digest;
  for (const wire::StripeReport& stripe : report.stripes) {
    for (const BlockKey& key : stripe.keys) {
      if (const Replaced* const old = replaced_.find(key)) {
        by_digest[old->digest].push_back(
            {key, old->content_id, old->heard_at, wire::NamedPut::Kind::kReplaced});
      }
    }
  }
  for (auto& [digest, puts] : by_digest)
    news->push_back({{digest.begin(), digest.end()}, std::move(puts)});
}

}  // namespace kvstore
