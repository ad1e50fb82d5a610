// This file implements the server's side of network failover, in which a client moves from a broken
// connection to a working one. The interrupted request must not take effect twice.
//
// When a connection breaks, the client uses another connection to send a `Sever` message. The
// server then closes the broken connection, so that data that arrives late has no effect.
//
// The server's answer, Severed, names the last request served on the broken connection. From this,
// the client knows whether to resend its request. For a non-idempotent request, Severed also
// carries the original reply.
#include "server/connection.h"
#include "values/timing.h"

namespace kvstore {

void Connection::count_in(uint64_t bytes) {
  parts_.counters.bytes_in.fetch_add(bytes, std::memory_order_relaxed);
  if (path_ == nullptr) return;
  path_->bytes_in.fetch_add(bytes, std::memory_order_relaxed);
  note_path(*path_, false);
}

void Connection::count_out(uint64_t bytes) {
  parts_.counters.bytes_out.fetch_add(bytes, std::memory_order_relaxed);
  if (path_ != nullptr) path_->bytes_out.fetch_add(bytes, std::memory_order_relaxed);
}

void Connection::handle_ping(const wire::Ping& ping) {
  may_fail_over_ = true;
  if (ping.heard >= last_.served) unheard_ = nullptr;
  end_loans(ping.heard);
  const size_t nic = size_t{ping.path} - wire::kFirstNic;
  if (nic < parts_.nics.size() && peer_->tenant.empty()) {
    parts_.nics[nic].bytes_in.fetch_add(ping.sent_bytes, std::memory_order_relaxed);
    parts_.nics[nic].bytes_out.fetch_add(ping.received_bytes, std::memory_order_relaxed);
    note_path(parts_.nics[nic], ping.failed);
  } else if (ping.path < parts_.paths.size()) {
    if (!ping.failed) path_ = &parts_.paths[ping.path];
    note_path(parts_.paths[ping.path], ping.failed);
  }
}

void Connection::note_path(PathCounters& path, bool failed) {
  if (!failed) {
    if (path.down.load(std::memory_order_relaxed)) path.down.store(false);
    if (path.logged_down.load(std::memory_order_relaxed) && path.logged_down.exchange(false))
      parts_.log_event("info", "path is back", {{"path", path.address}, {"peer", from_}});
    return;
  }
  path.failures.fetch_add(1, std::memory_order_relaxed);
  path.down.store(true);
  if (now_ < path.quiet_until.load() || path.logged_down.exchange(true)) return;
  path.quiet_until.store(now_ + timing.network.path_log);
  LogFields fields = named("");
  fields.emplace(fields.begin(), "path", path.address);
  parts_.log_event("warning", "path failed", std::move(fields));
}

Outcome Connection::handle_sever(const wire::Sever& message) {
  const uint64_t other = message.connection;
  Outcome outcome;
  if (other == id_) {
    outcome.reply = refuse(wire::Why::kProtocol, "a connection cannot sever itself");
    return outcome;
  }
  control_ = parts_.peers.move_control(*peer_, other, id_) || control_;
  peer_->trails.sever(message);
  if (peer_->trails.severed(other)) parts_.sweep();
  outcome.again = [peer = peer_, other]() -> std::optional<Reply> {
    const auto last = peer->trails.outcome(other);
    return last ? std::optional(reply_with(*last)) : std::nullopt;
  };
  return outcome;
}

void Connection::note_served() {
  last_.served = request_;
  last_.reply_type = 0;
  last_.reply.clear();
}

// Saves the reply to a non-idempotent request, so that the client can fetch it after a failover.
void Connection::keep_reply(const Reply& reply) {
  using enum wire::Type;
  const bool once = reply.type == kGranted || reply.type == kPutDone || reply.type == kApplied ||
                    reply.type == kCleared || reply.type == kReleased;
  if (!once || !may_fail_over_ || reply.body.size() > wire::kKeptReplyBytesMax) return;
  last_.reply.assign(reply.body.begin(), reply.body.end());
  last_.reply_type = static_cast<uint16_t>(reply.type);
}

}  // namespace kvstore
