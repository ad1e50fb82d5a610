// This file handles Share, with which the ranks of this host fetch a remote block only once
// (node/shared_copies.h).
#include "server/replies.h"

namespace kvstore {

Outcome serve_share(const RequestContext& context, wire::Share message, const Arrival& arrival) {
  if (!context.maps_memory) return refused("a Share needs a session with shared memory");
  Node& node = context.store->node();
  Session& session = context.store->session();
  const SharedCopies::Reader reader{&session, session.space().seed};
  if (message.action == wire::Share::Action::kAsk) {
    const Nanos until = later(arrival.now, std::max<Nanos>(0, message.wait_ns));
    Outcome outcome;
    outcome.again = [context, reader, until, message = std::move(message),
                     seen = std::optional<uint64_t>()]() mutable -> std::optional<Reply> {
      SharedCopies& copies = context.store->node().shared_copies();
      const Nanos now = monotonic_now();
      const uint64_t changes = copies.changes();
      if (std::exchange(seen, changes) == changes && now < until) return std::nullopt;
      const auto shared = copies.ask(reader, message, now < until, now);
      return shared ? std::optional(reply_with(*shared)) : std::nullopt;
    };
    if (auto reply = outcome.again()) return answer(std::move(*reply));
    return outcome;
  }
  const RoomChange change(node);
  Reply reply;
  if (message.action == wire::Share::Action::kLeave) {
    node.shared_copies().leave(reader, message.names);
    reply.none = true;
  } else if (message.arrived.size() == message.names.size()) {
    const auto take_grants = [&] { return session.detach(message.attempt); };
    reply = reply_with(node.shared_copies().publish(reader, message, take_grants, arrival.now));
  } else {
    return refused("a Share must say of each block whether it has arrived");
  }
  node.room_freed();
  return answer(std::move(reply));
}

}  // namespace kvstore
