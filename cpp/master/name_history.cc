#include "master/name_history.h"

#include <algorithm>
#include <map>

#include "values/timing.h"

namespace kvstore {
namespace {

void add_unless_empty(wire::NamedPuts named, std::vector<wire::NamedPuts>* all) {
  if (!named.puts.empty()) all->push_back(std::move(named));
}

}  // namespace

NameHistory::News NameHistory::on_report(const wire::Report& report, Nanos answered_at, bool leads,
                                         Nanos now) {
  using enum wire::NamedPut::Kind;
  News news;
  const std::lock_guard lock(mutex_);
  follow(report, dated_, kDated, &news.dates_for_reporter);
  for (const auto& [digest, puts] : report.named_puts) {
    if (digest.size() != kKeyBytes) continue;
    wire::NamedPuts passed{digest, {}}, answered{digest, {}};
    wire::NamedPuts passed_dates{digest, {}}, answered_dates{digest, {}};
    for (wire::NamedPut put : puts) {
      if (put.kind == kStays) {
        forget_replaced(put);
        continue;
      }
      put.at = wire::shifted(put.at, answered_at);
      if (put.kind == kHeld) {  // These dates are too many to keep, and their node repeats them.
        passed_dates.puts.push_back({put.key, put.content_id, put.at, kDated});
        continue;
      }
      if (put.kind == kCopied || put.kind == kDated) {
        note_date(put, &passed_dates, &answered_dates);
        continue;
      }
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
    add_unless_empty(std::move(passed), &news.for_others);
    add_unless_empty(std::move(answered), &news.for_reporter);
    add_unless_empty(std::move(passed_dates), &news.dates_for_others);
    add_unless_empty(std::move(answered_dates), &news.dates_for_reporter);
  }
  if (leads) follow(report, replaced_, kReplaced, &news.for_reporter);
  return news;
}

void NameHistory::begin_term() {
  const std::lock_guard lock(mutex_);
  replaced_ = {};
}

// A node's answer goes on only if it is news, so the exchange ends.
void NameHistory::note_date(wire::NamedPut date, wire::NamedPuts* passed,
                            wire::NamedPuts* answered) {
  using enum wire::NamedPut::Kind;
  const bool is_copy = std::exchange(date.kind, kDated) == kCopied;
  const auto answer_with = [&](const auto* other) {
    if (is_copy && other != nullptr && other->content_id != date.content_id)
      answered->puts.push_back({date.key, other->content_id, other->at, kDated});
  };
  const Value* const known = dated_.find(date.key);
  answer_with(known);
  answer_with(latest_.find(date.key));
  const bool is_news = known == nullptr || known->at < date.at;
  if (is_news) dated_.set(date.key, value_of(date, passed->digest, date.at));
  if (is_news || is_copy) passed->puts.push_back(date);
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
  const Value* const replaced = replaced_.find(put.key);
  if (replaced != nullptr && replaced->content_id == put.content_id) replaced_.erase(put.key);
}

// Returns false if a client has put the replaced value again since.
bool NameHistory::note_replaced(const wire::NamedPut& put, const std::string& digest, Nanos now) {
  const Latest* const latest = latest_.find(put.key);
  if (latest != nullptr && latest->content_id == put.content_id && latest->at > put.at)
    return false;
  replaced_.set(put.key, value_of(put, digest, now));
  return true;
}

NameHistory::Value NameHistory::value_of(const wire::NamedPut& put, const std::string& digest,
                                         Nanos at) {
  Value value{{}, put.content_id, at};
  std::ranges::copy(digest, value.digest.begin());
  return value;
}

// Tells a node of those values whose names it has just reported.
void NameHistory::follow(const wire::Report& report, const Values& values,
                         wire::NamedPut::Kind kind, std::vector<wire::NamedPuts>* news) {
  if (values.empty()) return;
  std::map<Digest, std::vector<wire::NamedPut>> by_digest;
  for (const wire::StripeReport& stripe : report.stripes) {
    for (const BlockKey& key : stripe.keys) {
      if (const Value* const value = values.find(key))
        by_digest[value->digest].push_back({key, value->content_id, value->at, kind});
    }
  }
  for (auto& [digest, puts] : by_digest)
    news->push_back({{digest.begin(), digest.end()}, std::move(puts)});
}

}  // namespace kvstore
