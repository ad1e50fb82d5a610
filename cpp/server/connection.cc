#include "server/connection.h"

#include <algorithm>

#include "values/timing.h"
#include "wire/resolver.h"
#include "wire/routes.h"
#include "wire/wire_operators.h"
#include "wire/wire_tenants.h"

namespace kvstore {
namespace {

// One system call reads at most this many bytes of headers, bodies and small payloads.
constexpr size_t kReadBytes = size_t{256} << 10;
// Payloads are received in chunks of this size, so that they are checksummed while in the CPU
// cache.
constexpr uint64_t kSinkBytes = uint64_t{1} << 20;
// One system call sends up to about this many payload bytes.
constexpr uint64_t kFlushBytes = uint64_t{4} << 20;
// A connection yields to the others in its loop after moving this many bytes.
constexpr uint64_t kTurnBytes = uint64_t{8} << 20;
// Each message counts as this many extra bytes of work, so that a flood of small messages cannot
// starve other connections.
constexpr uint64_t kMessageCostBytes = uint64_t{64} << 10;
constexpr size_t kVectorPiecesMax = 1024;
constexpr size_t kLoansMax = 16;
// An empty input buffer is freed if it is larger than this.
constexpr size_t kKeptInputBytes = size_t{16} << 10;
constexpr uint64_t kSlowestBytesPerSecond = uint64_t{64} << 10;

// Returns true if a client with a tenant's token may send this request type. To keep tenants
// isolated, every request listed here must stay within the client's own namespace.
bool is_for_tenants(wire::Type type) {
  using enum wire::Type;
  static constexpr wire::Type kAllowed[] = {
      kMatch,  kExists,   kReserve, kReserveMore, kWrite,          kCommit,   kPut,
      kLookup, kRedeem,   kGet,     kRead,        kRelease,        kMakeView, kTicket,
      kVerify, kComplain, kApply,   kClear,       kList,           kUsage,    kLeave,
      kSettle, kLocate,   kNodes,   kCall,        kExplain,        kHitStats, kWatch,
      kSever,  kDefer,    kChain,   kMatchGroups, kClientCounters, kProbe};
  return std::ranges::count(kAllowed, type) > 0;
}

}  // namespace

Connection::Connection(uint64_t id, Descriptor socket, ServerParts& parts, Nanos now)
    : id_(id),
      socket_(std::move(socket)),
      parts_(parts),
      from_(peer_name(socket_.fd())),
      deadline_(now + parts.hello) {}

Connection::~Connection() {
  if (sink_) sink_->broken();
  end_loans(UINT64_MAX);
  if (sending_ && sending_->reply.sent) sending_->reply.sent();
  if (sending_ && sending_->reply.unheard) sending_->reply.unheard();
  if (unheard_ && peer_->trails.severed(id_) >= last_.served) unheard_ = nullptr;
  // If our last reply was lost, the client cannot release the leases in it, so release them here.
  //
  // If we are closing because of a shutdown or an expired token, keep the client's leases. The
  // client may still be reading those blocks.
  if (unheard_ && !stopping_ && expired_at_ == kNever) unheard_();
  if (stage_ == Stage::kProof && !sending_ && !closed_by_server_ && !stopping_)
    log_unfinished_handshake();
  if (peer_ == nullptr) return;
  peer_->connections.fetch_sub(1);
  const bool was_over = over();
  // Once we report this connection as closed, the client may retry its put. A worker thread may
  // still be copying that put's data, so delay the report until the copy ends.
  std::shared_ptr<void> ending(nullptr, [peer = peer_, id = id_, last = std::move(last_)](void*) {
    peer->trails.ended(id, last);
  });
  if (const auto fetch = fetching_.lock()) *fetch = std::move(ending);
  ending.reset();
  const bool ended = parts_.peers.lost(*peer_, id_);
  if (!was_over && !peer_->listed.of_tool && (ended || control_))
    parts_.log_event("info", ended ? "session ended" : "session without a connection",
                     peer_->named());
  if (ended) parts_.sweep();
}

// Logs that a client hung up during the handshake. This can indicate a wrong token, because clients
// before kvstore 0.3 just hang up when the tokens differ.
void Connection::log_unfinished_handshake() {
  // A shared-memory client hangs up if it finds the wrong node behind the Unix socket. That is
  // normal, so do not log it.
  if (hello_.wants_memory && version_ >= 3) return;
  if (hello_.wants_memory || version_ >= 3) {
    parts_.log_event("info", "connection closed", named("the client hung up during the handshake"));
    return;
  }
  parts_.counters.refused.fetch_add(1);
  parts_.log_event(
      "warning", "connection refused",
      named("a client before 0.3 hung up during the handshake; if that repeats, compare "
            "its token"));
}

LogFields Connection::named(const std::string& why) const {
  LogFields fields{{"peer", from_}, {"connection", std::to_string(id_)}};
  const std::string& tenant = peer_ == nullptr ? hello_.tenant : peer_->owner();
  if (!tenant.empty()) fields.emplace_back("tenant", tenant.substr(0, wire::kNameBytesShown));
  if (!why.empty()) fields.emplace_back("why", why);
  return fields;
}

bool Connection::token_expired(Nanos now) {
  if (stage_ != Stage::kReady || expired_at_ != kNever) return expired_at_ != kNever;
  const uint64_t changes = parts_.credentials.changes();
  if (std::exchange(credentials_seen_, changes) == changes) return false;
  if (std::ranges::count(parts_.credentials.accepted(hello_.tenant), secrets_.front()) > 0)
    return false;
  expired_at_ = now;
  if (control_)
    parts_.log_event("info", "connection closed", named("its token was rotated out or revoked"));
  return true;
}

Connection::Wants Connection::wants() const {
  if (sending_) return Wants::kOutput;
  return again_ != nullptr || slow_ ? Wants::kNeither : Wants::kInput;
}

bool Connection::idle() const {
  return !sending_ && !sink_ && !slow_ && again_ == nullptr && !header_ && waiting().empty();
}

void Connection::expect_progress(Nanos now, uint64_t bytes) {
  // The whole handshake has one fixed deadline, so do not extend it for each message.
  if (stage_ != Stage::kReady) return;
  stall_deadline_ = now + parts_.stall;
  deadline_ =
      stall_deadline_ + static_cast<Nanos>(bytes / kSlowestBytesPerSecond) * 1000 * kMillisecond;
}

void Connection::extend_stall_deadline() {
  if (stall_deadline_ != kNever) stall_deadline_ = now_ + parts_.stall;
}

void Connection::clear_deadlines() {
  if (stage_ != Stage::kReady) return;
  deadline_ = kNever;
  stall_deadline_ = kNever;
}

bool Connection::advance(Nanos now) {
  now_ = now;
  unfinished_ = false;
  uint64_t turn = kTurnBytes;
  while (turn > 0) {
    Step step = Step::kOn;
    if (sending_) {
      step = flush(&turn);
      // We have just sent a reply, so the next request has probably not arrived yet. Wait for it in
      // epoll.
      if (step == Step::kOn && input_.empty() && !stopping_) return true;
    } else if (again_ != nullptr || slow_) {
      return true;
    } else if (sink_) {
      step = fill(&turn);
    } else if (stopping_) {
      return false;
    } else {
      step = take_message(now, &turn);
    }
    if (step == Step::kOver) return false;
    if (step == Step::kWait && turn > 0) return true;
  }
  unfinished_ = true;
  return true;
}

bool Connection::tick(Nanos now) {
  if (now >=
      std::min({deadline_, stall_deadline_, loans_.empty() ? kNever : loans_.front().deadline})) {
    parts_.counters.stalled.fetch_add(1);
    parts_.log_event("warning", "connection stalled", named(""));
    closed_by_server_ = true;
    return false;
  }
  if (token_expired(now) && (idle() || now - expired_at_ > timing.server.token_grace)) return false;
  if (again_ == nullptr) return true;
  std::optional<Reply> reply = again_();
  if (!reply) return true;
  again_ = nullptr;
  send(std::move(*reply));
  return advance(now);
}

bool Connection::answer(Reply reply, Nanos now) {
  slow_ = false;
  send(std::move(reply));
  return advance(now);
}

bool Connection::park(Again again, Nanos now) {
  slow_ = false;
  again_ = std::move(again);
  return tick(now);
}

void Connection::stop_after_reply(Nanos now) {
  stopping_ = true;
  if (again_ == nullptr) return;
  again_ = nullptr;
  send(refuse(wire::Why::kStopping, "this node is stopping"));
  expect_progress(now, 0);
}

// ---- receiving ----------------------------------------------------------------------------------

Connection::Step Connection::receive(uint64_t* turn) {
  thread_local std::vector<uint8_t> scratch(kReadBytes);
  iovec piece{scratch.data(), scratch.size()};
  const Moved moved = receive_some(socket_.fd(), {&piece, 1});
  if (moved.kind == Moved::kNothing) return Step::kWait;
  if (moved.kind == Moved::kOver) return Step::kOver;
  count_in(moved.bytes);
  *turn -= std::min<uint64_t>(*turn, moved.bytes);
  extend_stall_deadline();
  // A client without failover sends nothing while it waits for a reply. Any input from such a
  // client therefore proves that our last reply arrived.
  if (!may_fail_over_) unheard_ = nullptr;
  input_.erase(input_.begin(), input_.begin() + static_cast<ptrdiff_t>(used_));
  used_ = 0;
  input_.insert(input_.end(), scratch.begin(),
                scratch.begin() + static_cast<ptrdiff_t>(moved.bytes));
  return Step::kOn;
}

// Marks input bytes as consumed. Compacting the buffer is left to the next receive(), so that it
// happens once per read instead of once per message.
void Connection::use(size_t bytes) {
  used_ += bytes;
  if (used_ < input_.size()) return;
  input_.clear();
  used_ = 0;
  if (input_.capacity() > kKeptInputBytes) std::vector<uint8_t>().swap(input_);
}

Connection::Step Connection::take_message(Nanos now, uint64_t* turn) {
  if (waiting().size() < wire::kHeaderBytes) {
    const Step step = receive(turn);
    if (step == Step::kOn && deadline_ == kNever) expect_progress(now, 0);
    return step;
  }
  if (!header_) {
    header_ =
        wire::decode_header(waiting().first<wire::kHeaderBytes>(),
                            stage_ == Stage::kReady ? wire::kBodyBytesMax : wire::kHelloBytesMax);
    if (!header_ || wire::first_version(header_->type) > version_) {
      refuse_as(wire::Why::kProtocol, "not a message of this protocol");
      return Step::kOn;
    }
    expect_progress(now, header_->body_bytes);
  }
  const size_t whole = wire::kHeaderBytes + header_->body_bytes;
  if (waiting().size() < whole) return receive(turn);
  // If the token has expired, close the connection without an error reply. The client then
  // reconnects automatically, and succeeds if it has a newer token.
  if (token_expired(now)) return Step::kOver;
  wire::FrameHeader header = *header_;
  header.version = version_;
  header_.reset();
  clear_deadlines();
  handle(header, waiting().subspan(wire::kHeaderBytes, header.body_bytes), now);
  use(whole);
  *turn -= std::min(*turn, kMessageCostBytes);
  return Step::kOn;
}

// Receives a put's data into the memory reserved for its blocks. Bytes that are already in the
// input buffer are copied. The rest goes straight from the socket to the blocks.
Connection::Step Connection::fill(uint64_t* turn) {
  while (!cursor_->full() && !waiting().empty()) {
    const std::span<uint8_t> target = cursor_->here();
    const size_t bytes = std::min(target.size(), waiting().size());
    std::copy_n(waiting().begin(), bytes, target.begin());
    use(bytes);
    cursor_->advance(bytes);
  }
  thread_local std::vector<iovec> pieces;
  while (!cursor_->full()) {
    if (*turn == 0) return Step::kWait;
    pieces.clear();
    uint64_t asked = 0;
    std::span<uint8_t> target = cursor_->here();
    for (size_t next = cursor_->next_piece(); true; target = sink_->pieces[next++].memory) {
      pieces.push_back({target.data(), std::min<uint64_t>(target.size(), kSinkBytes - asked)});
      asked += pieces.back().iov_len;
      if (asked == kSinkBytes || pieces.size() == kVectorPiecesMax || next == sink_->pieces.size())
        break;
    }
    const Moved moved = receive_some(socket_.fd(), pieces);
    if (moved.kind == Moved::kNothing) return Step::kWait;
    if (moved.kind == Moved::kOver) return Step::kOver;
    count_in(moved.bytes);
    extend_stall_deadline();
    cursor_->advance(moved.bytes);
    *turn -= std::min<uint64_t>(*turn, moved.bytes);
  }
  Sink sink = std::move(*sink_);
  sink_.reset();
  cursor_.reset();
  clear_deadlines();
  note_served();
  take(sink.full(), 0, now_);
  return Step::kOn;
}

// ---- the handshake, requests and replies --------------------------------------------------------

void Connection::handle(const wire::FrameHeader& header, std::span<const uint8_t> body, Nanos now) {
  request_ = header.request;
  trace_ = header.trace;
  const bool expected = stage_ == Stage::kReady || header.payload_bytes == 0;
  if (stage_ == Stage::kReady) {
    handle_request(header, body, now);
  } else if (expected && stage_ == Stage::kHello && header.type == wire::Type::kHello) {
    handle_hello(body);
  } else if (expected && stage_ == Stage::kProof && header.type == wire::Type::kProof) {
    handle_proof(body);
  } else {
    refuse_as(wire::Why::kProtocol, "a hello is expected first");
  }
}

void Connection::handle_hello(std::span<const uint8_t> body) {
  // Check that we share a protocol version with the client before decoding the whole message. In
  // every version, Hello starts with the client's lowest and highest supported versions.
  wire::Reader range(body);
  const auto least = range.number<uint16_t>();
  const auto most = range.number<uint16_t>();
  if (range.ok() && (least > wire::kVersionMax || most < wire::kVersionMin)) {
    refuse_as(wire::Why::kVersion, "this node speaks wire versions " +
                                       std::to_string(wire::kVersionMin) + " to " +
                                       std::to_string(wire::kVersionMax) + ", the client " +
                                       std::to_string(least) + " to " + std::to_string(most));
    return;
  }
  auto hello = wire::decode<wire::Hello>(body, wire::kVersionMin);
  if (!hello) {
    refuse_as(wire::Why::kProtocol, "malformed Hello");
    return;
  }
  hello_ = std::move(*hello);
  challenge_.version = version_ = std::min(hello_.version_max, wire::kVersionMax);
  challenge_.epoch = parts_.epoch;
  random_bytes(challenge_.nonce);
  if (hello_.tenant.empty() || parts_.credentials.revocations->known()) {
    send(challenge());
    return;
  }
  again_ = [this, until = now_ + timing.server.revocations_wait]() -> std::optional<Reply> {
    if (parts_.credentials.revocations->known()) return challenge();
    if (monotonic_now() < until) return std::nullopt;
    const std::string why =
        "it takes no tenant's token until it knows which are revoked; a node waits for its "
        "master, and a master for etcd";
    parts_.log_event("warning", "connection closed", named(why));
    return refuse(wire::Why::kStopping, why);
  };
}

// Builds the Challenge, in which the server proves that it knows the token.
Reply Connection::challenge() {
  credentials_seen_ = parts_.credentials.changes();
  secrets_ = parts_.credentials.accepted(hello_.tenant);
  revoked_secret_ = parts_.credentials.revoked(hello_.tenant);
  const auto prove = [&](const std::string& secret) {
    return wire::prove(secret, true, hello_, challenge_);
  };
  challenge_.proof = prove(secrets_.front());
  if (secrets_.size() > 1) challenge_.other_proofs.push_back(prove(secrets_.back()));
  // A client hangs up unless the server proves that it knows the client's token. Include a proof
  // for the last revoked token, so that a client with that token stays to receive the "token
  // revoked" error.
  if (!revoked_secret_.empty()) challenge_.other_proofs.push_back(prove(revoked_secret_));
  stage_ = Stage::kProof;
  return reply_with(challenge_);
}

void Connection::handle_proof(std::span<const uint8_t> body) {
  const auto proof = wire::decode<wire::Proof>(body, version_);
  const std::string revoked = std::exchange(revoked_secret_, {});
  const auto proves = [&](const std::string& secret) {
    return proof && wire::equal(proof->proof, wire::prove(secret, false, hello_, challenge_));
  };
  std::erase_if(secrets_, std::not_fn(proves));
  if (secrets_.empty()) {
    refuse_as(wire::Why::kToken,
              !revoked.empty() && proves(revoked)
                  ? "this token of the tenant " + hello_.tenant +
                        " was revoked; kvstore tenants token --master HOST:PORT prints the new one"
                  : "the client's token is not this node's");
    return;
  }
  if (hello_.data) {
    const auto peer = parts_.peers.join(hello_.session);
    if (peer == nullptr || peer->over.load() || peer->tenant != hello_.tenant) {
      refuse_as(wire::Why::kSession, "no such session");
    } else if (peer->connections.load() >= parts_.connections_of_a_peer) {
      refuse_as(wire::Why::kTooMany, "this session has " + std::to_string(peer->connections) +
                                         " connections, the most there may be");
    } else {
      peer_ = peer;
      welcome({}, peer_->maps_memory);
    }
    return;
  }
  if (hello_.part_bytes == 0 || hello_.part_bytes > kBlockBytesMax || hello_.record.empty() ||
      (!hello_.digest.empty() && hello_.digest.size() != kKeyBytes)) {
    refuse_as(wire::Why::kNamespace, "invalid namespace record, digest or part size in Hello");
    return;
  }
  if (!hello_.tenant.empty() &&
      (hello_.record != wire::kAdminToolRecord || !hello_.digest.empty()) &&
      wire::label_in(hello_.record).tenant != hello_.tenant) {
    refuse_as(wire::Why::kToken, "this token opens only namespaces of the tenant " + hello_.tenant +
                                     "; give the spec that tenant");
    return;
  }
  PeerProcess process;
  if (hello_.wants_memory && hello_.tenant.empty()) process = peer_process(socket_.fd());
  const bool maps_memory = bool{process.pidfd};
  welcome(std::move(process), maps_memory);
}

void Connection::welcome(PeerProcess process, bool maps_memory) {
  wire::Welcome welcome;
  if (!hello_.data) {
    Peers::Entered entered =
        parts_.peers.enter(hello_, std::move(process), maps_memory, id_, from_);
    if (entered.peer == nullptr) {
      refuse_as(entered.why, entered.refusal);
      return;
    }
    peer_ = entered.peer;
    control_ = true;
    welcome.taken_over = entered.taken_over;
    LogFields fields = peer_->named();
    fields.emplace_back("memory", maps_memory ? "mapped by " + peer_->process.name() : "no");
    if (!peer_->listed.of_tool)
      parts_.log_event("info", entered.taken_over ? "session taken over" : "session opened",
                       std::move(fields));
    if (maps_memory && !entered.taken_over) parts_.watch(peer_);
    parts_.sweep();  // If the new session replaced an old one, close the old session's connections.
  }
  peer_->connections.fetch_add(1);
  peer_->trails.opened(id_);
  answer_by_own_nic(fd());
  stage_ = Stage::kReady;
  clear_deadlines();
  std::vector<int> descriptors = peer_->service->welcome(&welcome);
  welcome.session = peer_->id;
  welcome.epoch = parts_.epoch;
  welcome.socket = parts_.socket_path;
  welcome.connection = id_;
  if (control_) {
    for (const PathCounters& path : parts_.paths) welcome.paths.push_back(path.address);
  } else {
    descriptors.clear();
    welcome.header_bytes = 0;
  }
  send(reply_with(welcome));
  sending_->descriptors = std::move(descriptors);
}

void Connection::handle_request(const wire::FrameHeader& header, std::span<const uint8_t> body,
                                Nanos now) {
  const bool is_ping = header.type == wire::Type::kPing && header.payload_bytes == 0;
  if (const auto ping = is_ping ? wire::decode<wire::Ping>(body, version_) : std::nullopt)
    return handle_ping(*ping);
  unheard_ = nullptr;
  parts_.counters.requests.fetch_add(1, std::memory_order_relaxed);
  if (!peer_->tenant.empty() && !is_for_tenants(header.type)) {
    refuse_as(wire::Why::kToken,
              "this needs the cluster's token, not that of the tenant " + peer_->tenant);
    return;
  }
  if (loans_.size() > kLoansMax) {
    refuse_as(wire::Why::kTooMany, "too many replies are not confirmed");
    return;
  }
  request_type_ = header.type;
  request_at_ = monotonic_now();
  // Handle the "list sessions" request here, because nodes and masters answer it in the same way.
  if (header.type == wire::Type::kSessions) {
    send(body.empty() && header.payload_bytes == 0
             ? reply_with(parts_.peers.list(*peer_, now))
             : refuse(wire::Why::kProtocol, "malformed message body"));
    return;
  }
  const bool is_probe = header.type == wire::Type::kProbe && header.payload_bytes == 0;
  if (auto probe = is_probe ? wire::decode<wire::Probe>(body, version_) : std::nullopt)
    return send(reply_with(wire::Probed{std::move(probe->padding)}));
  const bool is_sever = header.type == wire::Type::kSever && header.payload_bytes == 0;
  const auto sever = is_sever ? wire::decode<wire::Sever>(body, version_) : std::nullopt;
  Outcome outcome = sever ? handle_sever(*sever) : peer_->service->serve(header, body, now);
  if (!outcome.sink) note_served();
  take(std::move(outcome), header.payload_bytes, now);
}

void Connection::take(Outcome outcome, uint64_t payload_bytes, Nanos now) {
  if (outcome.reply) {
    send(std::move(*outcome.reply));
  } else if (outcome.sink) {
    sink_ = std::move(outcome.sink);
    cursor_.emplace(*sink_);
    expect_progress(now, payload_bytes);
  } else if (outcome.slow) {
    slow_ = true;
    const auto share =
        request_type_ == wire::Type::kFetch ? std::make_shared<std::shared_ptr<void>>() : nullptr;
    fetching_ = share;
    parts_.run_slowly(id_, [work = std::move(outcome.again), share] { return work(); });
  } else {
    again_ = std::move(outcome.again);
  }
}

void Connection::refuse_as(wire::Why why, const std::string& message) {
  parts_.counters.refused.fetch_add(1);
  parts_.log_event("warning", "connection refused", named(message));
  closed_by_server_ = true;
  header_.reset();
  send(refuse(why, message));
}

void Connection::send(Reply reply) {
  if (reply.none) return;
  reply.append_fields(version_);
  if (reply.body.size() > wire::kBodyBytesMax) {
    if (reply.sent) reply.sent();
    if (reply.unheard) reply.unheard();
    reply = refuse(wire::Why::kTooMany, "an answer beyond 64 MiB; ask for fewer blocks at once");
  }
  keep_reply(reply);
  Sending& sending = sending_.emplace();
  uint64_t payload_bytes = 0;
  for (const auto piece : reply.payload) payload_bytes += piece.size();
  wire::FrameHeader header;
  header.type = reply.type;
  header.body_bytes = static_cast<uint32_t>(reply.body.size());
  header.payload_bytes = payload_bytes;
  header.request = request_;
  header.trace = trace_;
  wire::encode(header, sending.header);
  sending.reply = std::move(reply);
  expect_progress(monotonic_now(), payload_bytes);
}

void Connection::end_loans(uint64_t heard) {
  std::erase_if(loans_, [&](const Loan& loan) {
    if (loan.request <= heard) loan.end();
    return loan.request <= heard;
  });
}

Moved Connection::send_next() {
  Sending& out = *sending_;
  const Reply& reply = out.reply;
  thread_local std::vector<iovec> pieces;
  pieces.clear();
  if (out.head < out.header.size())
    pieces.push_back({out.header.data() + out.head, out.header.size() - out.head});
  const size_t of_body = std::max(out.head, out.header.size()) - out.header.size();
  if (of_body < reply.body.size())
    pieces.push_back(
        {const_cast<uint8_t*>(reply.body.data()) + of_body, reply.body.size() - of_body});
  if (reply.file >= 0 && pieces.empty()) {
    const auto piece = reply.payload[out.piece].subspan(out.used);
    return sendfile_some(socket_.fd(), reply.file,
                         static_cast<uint64_t>(piece.data() - reply.mapped),
                         std::min<uint64_t>(piece.size(), kFlushBytes));
  }
  uint64_t asked = 0;
  for (size_t at = out.piece, used = out.used; reply.file < 0 && at < reply.payload.size();
       ++at, used = 0) {
    if (pieces.size() == kVectorPiecesMax || asked >= kFlushBytes) break;
    const auto piece = reply.payload[at].subspan(used);
    pieces.push_back({const_cast<uint8_t*>(piece.data()), piece.size()});
    asked += piece.size();
  }
  return send_some(socket_.fd(), pieces, out.descriptors);
}

Connection::Step Connection::flush(uint64_t* turn) {
  Sending& out = *sending_;
  const size_t head = out.header.size() + out.reply.body.size();
  while (out.head < head || out.piece < out.reply.payload.size()) {
    if (*turn == 0) return Step::kWait;
    const Moved moved = send_next();
    if (moved.kind == Moved::kNothing) return Step::kWait;
    if (moved.kind == Moved::kOver) return Step::kOver;
    out.descriptors.clear();
    count_out(moved.bytes);
    extend_stall_deadline();
    *turn -= std::min<uint64_t>(*turn, moved.bytes);
    uint64_t rest = moved.bytes;
    const uint64_t head_bytes = std::min<uint64_t>(rest, head - out.head);
    out.head += head_bytes;
    rest -= head_bytes;
    while (rest > 0) {
      const uint64_t step =
          std::min<uint64_t>(rest, out.reply.payload[out.piece].size() - out.used);
      out.used += step;
      rest -= step;
      if (out.used == out.reply.payload[out.piece].size()) {
        ++out.piece;
        out.used = 0;
      }
    }
  }
  const bool closes = out.reply.closes;
  if (request_at_ != 0)
    parts_.counters.latencies.count(request_type_, monotonic_now() - request_at_);
  if (out.reply.lent) {
    loans_.push_back({request_, now_ + parts_.stall, std::move(out.reply.sent)});
  } else if (out.reply.sent) {
    out.reply.sent();
  }
  unheard_ = std::move(out.reply.unheard);
  sending_.reset();
  clear_deadlines();
  return closes ? Step::kOver : Step::kOn;
}

}  // namespace kvstore
