#include "client/session_pins.h"

#include <map>

#include "client/exchange.h"

namespace kvstore {
namespace {

// A node before wire 5 has only the unpin that falls back on a kept pin, so the request must not
// reach a later incarnation of the session.
Io unpin_at(NodeSession& session, uint64_t incarnation, std::vector<BlockKey> keys,
            wire::Applied* applied) {
  if (session.incarnation() != incarnation) return Io::kDone;
  Exchange exchange(session, session.default_wait());
  if (exchange.ok() && exchange.incarnation() == incarnation) {
    const KeyOperation operation =
        session.wire_version() >= 5 ? KeyOperation::kUnpinOwn : KeyOperation::kUnpin;
    exchange.call(wire::Apply{static_cast<uint8_t>(operation), std::move(keys)}, applied, false);
  }
  return exchange.finish();
}

}  // namespace

void SessionPins::add(KeySpan keys, std::span<const Pinned> at_nodes) {
  const std::lock_guard lock(mutex_);
  for (size_t i = 0; i < keys.size(); ++i) {
    Pin pin;
    for (const Pinned& node : at_nodes) {
      if (node.done[i]) pin.push_back(node.place);
    }
    if (!pin.empty()) pins_[keys[i]].push_back(std::move(pin));
  }
}

SessionPins::Unpinned SessionPins::end(KeySpan keys, bool retries) {
  Unpinned result;
  std::map<std::pair<std::shared_ptr<NodeSession>, uint64_t>, std::vector<size_t>> items_by_place;
  std::unique_lock lock(mutex_);
  for (size_t i = 0; i < keys.size(); ++i) {
    const auto at = pins_.find(keys[i]);
    if (at == pins_.end()) {
      result.others.push_back(keys[i]);
      continue;
    }
    for (const Place& place : at->second.back()) {
      if (auto session = place.session.lock())
        items_by_place[{std::move(session), place.incarnation}].push_back(i);
    }
    at->second.pop_back();
    if (at->second.empty()) pins_.erase(at);
  }
  lock.unlock();

  std::vector<bool> ended(keys.size());
  for (const auto& [place, items] : items_by_place) {
    std::vector<BlockKey> own;
    for (const size_t item : items) own.push_back(keys[item]);
    wire::Applied applied;
    if (const Io io = unpin_at(*place.first, place.second, own, &applied); io != Io::kDone) {
      result.failure = io;
      const Pinned again{{place.first, place.second}, std::vector<bool>(own.size(), true)};
      if (retries) add(own, {&again, 1});
      continue;
    }
    // A node before wire 4 gives only a count.
    const bool by_key = applied.results.size() == items.size();
    for (size_t i = 0; i < items.size(); ++i) {
      if (by_key ? (applied.results[i] & wire::Applied::kDone) != 0 : i < applied.count)
        ended[items[i]] = true;
    }
  }
  result.count = static_cast<size_t>(std::ranges::count(ended, true));
  return result;
}

void SessionPins::forget(KeySpan keys) {
  const std::lock_guard lock(mutex_);
  for (size_t i = 0; i < keys.size() && !pins_.empty(); ++i) pins_.erase(keys[i]);
}

void SessionPins::forget_all() {
  const std::lock_guard lock(mutex_);
  pins_.clear();
}

}  // namespace kvstore
