#include "client/session_pins.h"

#include "client/exchange.h"

namespace kvstore {
namespace {

// Sends an unpin to one node.
Io unpin_at(NodeSession& session, const SessionPins::Place& place, std::vector<BlockKey> keys,
            wire::Applied* applied) {
  // A pin without a TTL ends with its session, so send nothing if that session has ended. An old
  // node (before wire version 5) could otherwise release a persistent pin by mistake.
  if (place.owner == 0 && session.incarnation() != place.incarnation) return Io::kDone;
  Exchange exchange(session, session.default_wait());
  if (exchange.ok() && (place.owner == 0 ? exchange.incarnation() == place.incarnation
                                         : session.wire_version() >= 5)) {
    const KeyOperation operation =
        session.wire_version() >= 5 ? KeyOperation::kUnpinOwn : KeyOperation::kUnpin;
    wire::Apply message{static_cast<uint8_t>(operation), std::move(keys)};
    message.owner = place.owner;
    exchange.call(message, applied, false);
  }
  return exchange.finish();
}

}  // namespace

void SessionPins::add(KeySpan keys, std::span<const Pinned> at_nodes, PinLimit limit) {
  const std::lock_guard lock(mutex_);
  ledger_.add(keys, at_nodes, limit, monotonic_now());
}

SessionPins::Unpinned SessionPins::end(KeySpan keys, bool retries) {
  std::unique_lock lock(mutex_);
  auto [items_by_place, others] = ledger_.take(keys);
  lock.unlock();
  Unpinned result{0, std::move(others)};

  std::vector<bool> ended(keys.size());
  for (const auto& [place, items] : items_by_place) {
    const auto session = place.session.lock();
    if (session == nullptr) continue;
    std::vector<BlockKey> own;
    for (const size_t item : items) own.push_back(keys[item]);
    wire::Applied applied;
    if (const Io io = unpin_at(*session, place, own, &applied); io != Io::kDone) {
      result.failure = io;
      const Pinned again{place, std::vector<bool>(own.size(), true)};
      if (retries) add(own, {&again, 1});
      continue;
    }
    // An old node (before wire version 4) reports how many keys it unpinned, but not which ones.
    // Assume that they are the first keys of the request.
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
  ledger_.forget(keys);
}

void SessionPins::forget_all() {
  const std::lock_guard lock(mutex_);
  ledger_ = {};
}

}  // namespace kvstore
