#include "node_client/node_client.h"

#include <algorithm>
#include <numeric>
#include <system_error>

#include "gpu/gpu_call.h"
#include "node_client/shared_reads.h"
#include "transfer/copy_blocks.h"
#include "transfer/get_in_steps.h"
#include "transfer/gpu_blocks.h"
#include "transfer/gpu_staging.h"
#include "transfer/group_match.h"
#include "values/crc32c.h"
#include "values/placement.h"
#include "values/timing.h"

namespace kvstore {
namespace {

// Checks that the node has sent the right number of checksums for a block of this length.
bool has_parts(const wire::LeasedBlock& block) {
  return !block.held || (block.length > 0 && block.part_bytes > 0 &&
                         block.parts.size() == (block.length - 1) / block.part_bytes + 1);
}

}  // namespace

Status status_of(Io io) {
  if (io == Io::kDone) return Status::kOk;
  if (io == Io::kTimedOut) return Status::kTimedOut;
  return io == Io::kCancelled ? Status::kCancelled : Status::kUnavailable;
}

NodeClient::NodeClient(std::shared_ptr<NodeSession> session, std::shared_ptr<Copier> copier,
                       bool is_direct)
    : session_(std::move(session)),
      copier_(std::move(copier)),
      shm_path_(make_shm_path(*this)),
      network_path_(session_->options().path == PathKind::kUcx ? make_ucx_path(*this)
                                                               : make_tcp_path(*this)),
      is_direct_(is_direct) {}

PutOutcome NodeClient::noted(PutOutcome outcome) {
  if (!is_direct_ || !failed_puts_.add(outcome.statuses)) return outcome;
  wire::ClientCounters client_counters;
  client_counters.complaints.failing_puts.push_back(0);
  session_->queue_counters(std::move(client_counters), false);
  return outcome;
}

GetOutcome NodeClient::noted(GetOutcome outcome) {
  if (!is_direct_ || !failed_loads_.add(outcome.statuses, outcome.left_on_ssd)) return outcome;
  wire::ClientCounters client_counters;
  client_counters.complaints.failing_loads.push_back(0);
  session_->queue_counters(std::move(client_counters), false);
  return outcome;
}

DataPath::DataPath(NodeClient& client) : client_(client), session_(client.session()) {}

void NodeClient::end() {
  if (ended_.exchange(true)) return;
  session_->leave(views_.load() > 0);
  // If any zero-copy views are open, the session stays alive until they have all been released.
  if (views_.load() == 0) session_->end();
}

void NodeClient::fail(Io io) const {
  const std::string place = session_->options().address.text();
  if (io == Io::kTimedOut)
    throw std::system_error(std::make_error_code(std::errc::timed_out),
                            place + ": no answer in time");
  if (io == Io::kCancelled)
    throw std::system_error(std::make_error_code(std::errc::operation_canceled),
                            place + ": the store was closed meanwhile");
  const bool refused = !session_->handshake_done() && session_->cause() == Health::Cause::kRefused;
  const std::errc why = refused ? std::errc::permission_denied : std::errc::not_connected;
  throw std::system_error(std::make_error_code(why), session_->last_error());
}

// Throws system_error if the node does not answer.
template <class Answer, class Message>
Answer NodeClient::request(const Message& message, bool retry, Nanos timeout,
                           uint64_t* incarnation) {
  Answer answer;
  const Io io =
      session_->ask(message, &answer, session_->default_wait(timeout), retry, incarnation);
  if (io != Io::kDone) fail(io);
  return answer;
}

// Returns the timeout for a prefix lookup. If the node is known to be unresponsive, this method
// throws instead, so that the engine's scheduler does not have to wait.
Nanos NodeClient::match_timeout() const {
  if (session_->silent()) fail(Io::kLost);
  return session_->options().locate;
}

// Returns the timeout for a request that scans the node's whole table.
Nanos NodeClient::scan_timeout() const {
  return std::max(timing.call.scan, session_->options().timeout);
}

Deadline NodeClient::copy_wait(const CallLimits& limits) const {
  if (limits.deadline != kNever) return {limits.for_chunk().deadline, limits.cancelled};
  return {monotonic_now() + std::max(timing.call.copy, session_->options().timeout),
          limits.cancelled};
}

Deadline NodeClient::reply_wait(const CallLimits& limits) const {
  if (limits.deadline != kNever) return copy_wait(limits);
  return {session_->default_wait().deadline, limits.cancelled};
}

// TCP cannot access GPU memory. A GPU transfer that began in shared memory therefore stays there,
// even if the session switches to TCP during the call.
DataPath& NodeClient::path_for(const Memories& blocks) const {
  const bool direct = gpu_of(blocks) != nullptr && session_->options().path != PathKind::kUcx;
  return direct ? *shm_path_ : path();
}

bool NodeClient::must_stage(const Memories& blocks, ByteRange range) {
  const GpuCall* const call = gpu_of(blocks);
  if (call == nullptr) return false;
  // Set up GPU access, in case this node joined the cluster after the application chose its GPU.
  use_gpu(call->device());
  return !path().takes_gpu(call->device(), range);
}

// ---- put: reserve → write → commit | abort -----------------------------------------------------

wire::Chained NodeClient::chain(wire::Chain message, const CallLimits& limits) {
  message.replicas = static_cast<uint8_t>(session_->options().replicas);
  message.hands_over = session_->hands_over.load();
  wire::Chained answer;
  const bool answered = session_->wire_version() >= 4 &&
                        session_->ask(message, &answer, reply_wait(limits), true) == Io::kDone;
  return answered ? answer : wire::Chained();
}

// Builds the Reserve message. To keep it small, the keys of a long prompt prefix are registered
// with the node once, and the message carries only their id.
wire::Reserve NodeClient::reserve_message(const PutRequest& request, const CallLimits& limits) {
  wire::Reserve message;
  if (request.has_long_prefix() && session_->wire_version() >= 4) {
    message.omitted = static_cast<uint32_t>(request.skip - 1);
    message.after = request.after.value_or(request.prefix_id());
    if (!request.after && !chain({message.after}, limits).known) {
      wire::Chain prefix{0, {request.keys.data(), request.keys.data() + request.skip}};
      prefix.depths.resize(request.skip);
      std::iota(prefix.depths.begin(), prefix.depths.end(), 0);
      chain(std::move(prefix), limits);
    }
  }
  const KeySpan keys = request.keys.subspan(message.omitted);
  const auto texts = request.texts.last(request.texts.empty() ? 0 : keys.size());
  message.keys.assign(keys.begin(), keys.end());
  message.skip = static_cast<uint32_t>(request.skip) - message.omitted;
  message.lengths.assign(request.lengths.begin(), request.lengths.end());
  message.texts.assign(texts.begin(), texts.end());
  message.version = request.version;
  message.chain = request.chain;
  message.of_upsert = request.of_upsert;
  message.replicas = static_cast<uint8_t>(session_->options().replicas);
  message.hands_over = session_->hands_over.load();
  message.by_lru = session_->by_lru();
  return message;
}

PutOutcome NodeClient::put(const PutRequest& request, const Memories& blocks,
                           const CallLimits& limits) {
  if (gpu_of(blocks) == nullptr) return noted(path().put(request, blocks, limits));
  return must_stage(blocks, {}) ? put_staged(*this, request, blocks, limits)
                                : noted(put_from_gpu(*this, request, blocks, limits));
}

// Blocks on a GPU may have to pass through a buffer in host memory. That buffer is small, because
// each write() carries only one layer's KV data from one engine step.
Status NodeClient::write(GrantBatch& grants, const Memories& blocks, ByteRange range,
                         const CallLimits& limits) {
  const auto write = [&](size_t, const Memories& from) {
    return path_for(from).write(static_cast<RemoteGrants&>(grants), from, range, limits);
  };
  return must_stage(blocks, range) ? write_staged(blocks, true, limits, write) : write(0, blocks);
}

PutOutcome DataPath::put(const PutRequest& request, const Memories& blocks,
                         const CallLimits& limits) {
  return client_.put_chunk(request, blocks, limits);
}

PutOutcome NodeClient::put_chunk(const PutRequest& request, const Memories& blocks,
                                 const CallLimits& limits) {
  if (!path().inlines(blocks)) {
    std::optional<PutOutcome> outcome = path().put_without_grant(request, blocks, limits);
    return outcome ? std::move(*outcome) : put_in_steps(request, blocks, limits);
  }
  PutOutcome outcome = put_inline(request, blocks, limits);
  const auto left = std::ranges::find(outcome.statuses, Status::kOutOfSpace);
  if (left == outcome.statuses.end() || !limits.waits) return outcome;
  // The node had no room for some blocks, and the caller is willing to wait. Retry those blocks
  // with put_in_steps(), which can wait for free space.
  const auto first = static_cast<size_t>(left - outcome.statuses.begin());
  PutRequest again = slice(request, first, blocks.size());
  // The first attempt may have made the stored prefix longer, so discard the prefix's old id.
  again.after.reset();
  const PutOutcome rest = put_in_steps(again, slice(blocks, first, blocks.size()), limits);
  for (size_t i = 0; i < rest.statuses.size(); ++i) {
    Status& status = outcome.statuses[first + i];
    if (status != Status::kOk || rest.statuses[i] != Status::kExists) status = rest.statuses[i];
  }
  outcome.stale |= rest.stale;
  outcome.visible &= rest.visible;
  outcome.message = rest.message;
  return outcome;
}

// Sends a whole put as one message. After a network failure, the client resends the message only if
// the node confirms that the first copy never arrived.
PutOutcome NodeClient::put_inline(const PutRequest& request, const Memories& blocks,
                                  const CallLimits& limits) {
  if (!request.is_confirmed()) return PutOutcome::all(blocks.size(), Status::kCancelled);
  wire::Put message{reserve_message(request, limits)};
  // This id needs no system call, which would show in the time of so small a put.
  message.attempt = {mix(pin_owner_ + num_inline_puts_.fetch_add(1)), pin_owner_};
  const uint64_t part_bytes = session_->options().part_bytes, bytes = total_bytes(blocks);
  const auto payload = std::make_unique_for_overwrite<uint8_t[]>(bytes);
  uint8_t* next = payload.get();
  for (const BlockMemory& block : blocks) {
    MemoryCursor(block, 0).gather(next, block.bytes());
    auto& parts = message.parts.emplace_back();
    for (uint64_t at = 0; at < block.bytes(); at += part_bytes)
      parts.push_back(crc32c(0, next + at, std::min(part_bytes, block.bytes() - at)));
    next += block.bytes();
  }
  wire::PutDone done;
  Exchange exchange(*session_, reply_wait(limits));
  exchange.call(message, &done, false, std::span<const uint8_t>(payload.get(), bytes));
  if (done.statuses.size() != blocks.size()) exchange.fail();
  exchange.moved(Flow::kOut, bytes);
  const Io io = exchange.finish();
  if (io == Io::kDone) return outcome_of(std::move(done), exchange.incarnation());
  // If the whole message was sent but no reply came, the node may have stored the blocks, or may
  // still do so until it gets the abort. In every other case, the put has certainly failed.
  if (exchange.sent()) session_->queue_abort(message.attempt, exchange.incarnation());
  const Status failed =
      exchange.sent() && io != Io::kRefused ? Status::kOutcomeUnknown : status_of(io);
  return PutOutcome::all(blocks.size(), failed,
                         failed == Status::kUnavailable ? session_->last_error() : "");
}

std::pair<std::shared_ptr<RemoteGrants>, wire::Reserve> NodeClient::begin_put(
    const PutRequest& request, const CallLimits& limits) {
  auto grants = std::make_shared<RemoteGrants>();
  grants->id = random_id();
  grants->version = request.version;
  grants->parent_held = request.skip == 0;
  grants->part_bytes = session_->options().part_bytes;
  grants->items.resize(request.lengths.size());
  for (size_t i = 0; i < grants->items.size(); ++i) {
    grants->items[i].key = request.keys[request.skip + i];
    grants->items[i].length = request.lengths[i];
    grants->items[i].parts.resize((request.lengths[i] + grants->part_bytes - 1) /
                                  grants->part_bytes);
  }
  grants->statuses.assign(grants->items.size(), Status::kOutOfSpace);
  wire::Reserve message = reserve_message(request, limits);
  message.attempt = grants->id;
  return {std::move(grants), std::move(message)};
}

std::shared_ptr<GrantBatch> NodeClient::reserve(const PutRequest& request,
                                                const CallLimits& limits) {
  const auto [grants, message] = begin_put(request, limits);
  wire::Granted granted;
  Exchange exchange(*session_, reply_wait(limits));
  grants->incarnation = exchange.incarnation();
  exchange.meanwhile = request.confirm;
  if (exchange.ok()) exchange.call(message, &granted, false);
  const Io io = exchange.finish();
  if (take_granted(*grants, io, std::move(granted)) && !request.is_confirmed()) {
    // The master did not confirm that the blocks are new. Abort now, so that the caller's next put
    // can use the slots.
    commit_by(limits, *grants, 0, Status::kCancelled);
    std::ranges::fill(grants->statuses, Status::kCancelled);
  }
  return grants;
}

// Copies the node's reply into `grants`. Aborts the put and returns false if the reply is missing
// or malformed.
bool NodeClient::take_granted(RemoteGrants& grants, Io io, wire::Granted granted) const {
  const size_t count = grants.items.size();
  if (io != Io::kDone || granted.statuses.size() != count || granted.slots.size() != count) {
    if (grants.incarnation != 0) session_->queue_abort(grants.id, grants.incarnation);
    const Status failed = io == Io::kDone ? Status::kUnavailable : status_of(io);
    std::ranges::replace(grants.statuses, Status::kOutOfSpace, failed);
    std::ranges::replace(grants.statuses, Status::kOk, failed);
    grants.given_up = true;
    return false;
  }
  grants.parent_held = granted.parent_held;
  grants.statuses = std::move(granted.statuses);
  for (size_t i = 0; i < count; ++i) {
    if (grants.statuses[i] != Status::kOk) continue;
    wire::Slot& slot = granted.slots[i];
    grants.items[i].taken = {slot.slot, slot.generation, std::move(slot.extents)};
  }
  return true;
}

void NodeClient::reserve_more(GrantBatch& batch, bool chain, const CallLimits& limits) {
  auto& grants = static_cast<RemoteGrants&>(batch);
  const Nanos began = monotonic_now();
  while (limits.waits && grants.lacks_room() && early_end(limits) == Status::kOk) {
    wire::ReserveMore message{grants.id, chain, timing.call.room_slice,
                              demotion_is_overdue(began, limits.deadline)};
    if (limits.deadline != kNever)
      message.wait_ns = std::min(timing.call.room_slice, limits.deadline - monotonic_now());
    wire::Granted granted;
    // The node may wait for free memory before it replies, so add that wait to the timeout.
    Nanos until = monotonic_now() + timing.call.room_slice + session_->options().timeout;
    if (limits.deadline != kNever) until = later(limits.deadline, 2 * timing.call.room_slice);
    const Io io = session_->ask(message, &granted, {until, limits.cancelled}, true);
    const bool more = granted.more;
    if (!take_granted(grants, io, std::move(granted)) || !more) return;
  }
}

PutOutcome DataPath::write_and_commit(RemoteGrants& grants, const Memories& blocks,
                                      const CallLimits& limits) {
  const Status written = write(grants, blocks, {}, limits);
  if (limits.is_cancelled()) return client_.commit_by(limits, grants, 0, Status::kCancelled);
  const size_t kept = grants.num_kept(written);
  if (kept == 0 && written == Status::kTimedOut)
    return client_.finish_put(grants, 0, Io::kTimedOut, {});
  return client_.commit_by(limits, grants, kept, written);
}

wire::Commit commit_message(const GrantBatch& grants, size_t end, Status otherwise) {
  wire::Commit message;
  message.attempt = grants.id;
  message.end = static_cast<uint32_t>(end);
  message.otherwise = otherwise;
  message.parts.resize(end);
  for (size_t i = 0; i < end; ++i) {
    if (grants.statuses[i] == Status::kOk) message.parts[i] = grants.items[i].written();
  }
  return message;
}

// Asks the node to make the first `end` blocks of a put visible to readers. If no reply arrives,
// the client reports kOutcomeUnknown instead of committing a second time.
PutOutcome NodeClient::commit_by(const CallLimits& limits, RemoteGrants& grants, size_t end,
                                 Status otherwise) {
  if (grants.given_up) return finish_put(grants, 0, Io::kDone, {});
  Deadline wait = end == 0 ? session_->cleanup_wait() : session_->default_wait();
  const Nanos deadline = limits.for_chunk().deadline;
  if (deadline < wait.deadline) {
    wait.deadline = std::max(deadline, monotonic_now()) + timing.call.late_commit;
  } else if (end > 0 && deadline != kNever) {
    // The caller allows more time than the default timeout, so wait until the caller's deadline.
    wait = reply_wait(limits);
  }
  wire::PutDone done;
  const Io io = session_->ask(commit_message(grants, end, otherwise), &done, wait, false);
  return finish_put(grants, end, io, std::move(done));
}

PutOutcome NodeClient::finish_put(RemoteGrants& grants, size_t end, Io io, wire::PutDone done) {
  PutOutcome outcome{grants.statuses, grants.parent_held, false, {}};
  if (std::exchange(grants.given_up, true)) {
    if (std::ranges::count(grants.statuses, Status::kUnavailable) > 0)
      outcome.message = session_->last_error();
    return outcome;
  }
  if (io != Io::kDone) {
    session_->queue_abort(grants.id, grants.incarnation);
    std::ranges::replace(outcome.statuses, Status::kOk,
                         end == 0 ? status_of(io) : Status::kOutcomeUnknown);
    outcome.message = io == Io::kTimedOut ? kPutTimedOut : session_->last_error();
  } else if (!done.known || done.statuses.size() != grants.items.size()) {
    std::ranges::replace(outcome.statuses, Status::kOk, Status::kUnavailable);
    outcome.message = "the node no longer knows this put: it was restarted, or has aborted the put";
  } else {
    for (size_t i = 0; i < done.statuses.size(); ++i) {
      // A partly written block has no checksums, so it looks corrupt to the node. In fact its write
      // was cancelled, so correct the status.
      if (done.statuses[i] == Status::kCorrupt && grants.items[i].written().empty())
        done.statuses[i] = Status::kCancelled;
    }
    outcome = outcome_of(std::move(done), grants.incarnation);
  }
  grants.statuses = outcome.statuses;
  return outcome;
}

PutOutcome NodeClient::outcome_of(wire::PutDone done, uint64_t incarnation) {
  session_->saw_version(done.namespace_version, incarnation);
  has_put_.store(true, std::memory_order_relaxed);
  if (!done.visible) unreported_put_at_.store(monotonic_now(), std::memory_order_relaxed);
  PutOutcome outcome{std::move(done.statuses), done.parent_held, done.stale,
                     shown(std::move(done.message)), done.visible};
  outcome.load = done.load;
  return outcome;
}

// ---- get: lookup → read → release --------------------------------------------------------------

Matched NodeClient::match(std::span<const BlockKey> keys, size_t skip, uint16_t ranks) {
  wire::Match message{{keys.begin(), keys.end()},
                      static_cast<uint32_t>(skip),
                      ranks,
                      session_->block_tokens.load()};
  uint64_t incarnation = 0;
  const auto matched = request<wire::Matched>(message, true, match_timeout(), &incarnation);
  session_->saw_version(matched.namespace_version, incarnation);
  const size_t blocks = std::min<size_t>(matched.blocks, keys.size() - skip);
  return {blocks, std::min<size_t>(matched.on_disk, blocks), {}};
}

wire::GroupsMatched NodeClient::match_groups(const wire::MatchGroups& question) {
  if (session_->wire_version() < 4 || !fits_message(question.keys, question.groups))
    return match_groups_by_keys(*this, question);
  wire::MatchGroups message = question;
  message.block_tokens = session_->block_tokens.load();
  uint64_t incarnation = 0;
  auto matched = request<wire::GroupsMatched>(message, true, match_timeout(), &incarnation);
  if (!answers(matched.writers, question)) fail(Io::kLost);
  session_->saw_version(matched.namespace_version, incarnation);
  return matched;
}

std::vector<bool> NodeClient::exists(std::span<const BlockKey> keys) {
  return exists(keys, session_->default_wait(match_timeout()));
}

std::vector<bool> NodeClient::exists(KeySpan keys, const Deadline& wait) {
  wire::Held answer;
  const Io io = session_->ask(wire::Exists{{keys.begin(), keys.end()}}, &answer, wait, true);
  if (io != Io::kDone) fail(io);
  if (answer.held.size() != keys.size()) fail(Io::kLost);
  return {answer.held.begin(), answer.held.end()};
}

// Returns which of the keys exist. An Exists reply lacks the namespace's current version, so an
// empty Match request fetches that version in the same round trip.
std::vector<bool> NodeClient::match_each(std::span<const BlockKey> keys) {
  wire::Held held;
  wire::Matched matched;
  Exchange exchange(*session_, session_->default_wait(match_timeout()));
  do {
    exchange.send(wire::Exists{{keys.begin(), keys.end()}});
    exchange.send(wire::Match{});
    if (exchange.receive(&held) && held.held.size() != keys.size()) exchange.fail();
    exchange.receive(&matched);
  } while (exchange.fail_over());
  if (!exchange.ok()) fail(exchange.finish());
  session_->saw_version(matched.namespace_version, exchange.incarnation());
  return {held.held.begin(), held.held.end()};
}

GetOutcome NodeClient::get(KeySpan keys, const Memories& blocks, ByteRange range,
                           const CallLimits& limits, NodeClient* near) {
  if (near != nullptr && gpu_of(blocks) != nullptr) near->use_gpu(gpu_of(blocks)->device());
  const bool staged = must_stage(blocks, range);
  const auto slices = [&](const Memories& into, const CallLimits& own) {
    return path().slices(into, staged || near != nullptr, own);
  };
  const auto fetch = [&](KeySpan asked, const Memories& into, const CallLimits& own) {
    const auto get_alone = [&](KeySpan left, const Memories& targets) {
      return get_slice(left, targets, range, staged, own);
    };
    return near == nullptr ? get_alone(asked, into)
                           : get_shared(*this, *near, asked, into, range, own, get_alone);
  };
  // A failed touch is ignored, because it affects only the eviction order.
  const auto make_touch = [this] {
    return [session = session_](KeySpan all, const CallLimits& own, bool waits) {
      wire::Apply message{static_cast<uint8_t>(KeyOperation::kTouch), {all.begin(), all.end()}};
      const Nanos until = std::min(own.for_chunk().deadline, session->default_wait().deadline);
      Exchange exchange(*session, {until, own.cancelled});
      // The version is read only now, since taking a connection may have begun a new session.
      message.quiet = !waits && session->wire_version() >= 6;
      wire::Applied applied;
      message.quiet ? exchange.send(message) : exchange.call(message, &applied, true);
    };
  };
  const auto get = [&](KeySpan asked, const Memories& into, const CallLimits& own) {
    return get_in_steps({slices, fetch, make_touch, copier_->window(), *this}, asked, into, own);
  };
  return gpu_of(blocks) == nullptr || staged ? get(keys, blocks, limits)
                                             : get_to_gpu(keys, blocks, limits, get);
}

GetOutcome NodeClient::get_slice(KeySpan keys, const Memories& blocks, ByteRange range, bool staged,
                                 const CallLimits& limits) {
  const auto get = [&](const Memories& into) {
    return path_for(into).get(keys, into, range, limits);
  };
  return staged ? fill_staged(blocks, get) : get(blocks);
}

GetOutcome NodeClient::read(LeaseBatch& leases, size_t first, const Memories& blocks,
                            ByteRange range, const CallLimits& limits) {
  const bool staged = must_stage(blocks, range);
  const Slicing slicing = path().slices(blocks, staged, limits);
  if (const auto too_small =
          slicing.next ? find_too_small(leases, first, blocks, range) : std::nullopt) {
    GetOutcome none = GetOutcome::all(blocks.size(), Status::kMiss);
    none.too_small = too_small;
    return none;
  }
  const auto fetch = [&](size_t from, const Memories& some, const CallLimits& own) {
    const auto read = [&](const Memories& into) {
      return path_for(into).read(static_cast<RemoteLeases&>(leases), first + from, into, range,
                                 own);
    };
    return staged ? fill_staged(some, read) : read(some);
  };
  return noted(get_in_slices(copier_->window(), slicing, blocks, limits, fetch));
}

// The copy threads move the slices of shared memory, so these need no further lanes.
Slicing DataPath::slices(const Memories& blocks, bool staged, const CallLimits& limits) {
  if (!staged) return even_slices(lengths_of(blocks), 1, slice_bytes_max(blocks, limits));
  return even_slices(lengths_of(blocks), std::max<size_t>(kStagedLanes, client_.copier().threads()),
                     kSliceBytesMax);
}

GetOutcome DataPath::get(std::span<const BlockKey> keys, const Memories& blocks, ByteRange range,
                         const CallLimits& limits) {
  Io io = Io::kDone;
  const auto leases = client_.lease_for_load(keys, limits, &io);
  if (leases->items.size() != keys.size())
    return GetOutcome::all(keys.size(), io == Io::kDone ? Status::kUnavailable : status_of(io));
  const auto read_some = [&](size_t first, const Memories& into, ByteRange some) {
    return read(*leases, first, into, some, limits);
  };
  GetOutcome outcome = read_range(*leases, blocks, range, reads_strides(*leases, range), read_some);
  for (const uint32_t item : leases->deferred) outcome.fail(item, kDeferred);
  if (leases->id != 0) session_.send_release(leases->id, leases->incarnation);
  return outcome;
}

std::shared_ptr<RemoteLeases> NodeClient::leases_of(wire::Leased answer, uint64_t incarnation) {
  if (!std::ranges::all_of(answer.blocks, has_parts)) answer.blocks.clear();
  auto leases = std::make_shared<RemoteLeases>();
  leases->id = answer.lease;
  leases->incarnation = incarnation;
  leases->mapping = session_->mapping(incarnation);
  if (answer.view) {
    leases->kind = LeaseKind::kView;
    views_.fetch_add(1);
  }
  leases->items.resize(answer.blocks.size());
  leases->parts.resize(answer.blocks.size());
  leases->deferred = std::move(answer.deferred);
  std::erase_if(leases->deferred, [&](uint32_t item) { return item >= leases->items.size(); });
  for (size_t i = 0; i < answer.blocks.size(); ++i) {
    wire::LeasedBlock& block = answer.blocks[i];
    if (!block.held) continue;
    leases->parts[i] = std::move(block.parts);
    Found& found = leases->items[i].emplace();
    found.slot = block.slot.slot;
    found.generation = block.slot.generation;
    found.length = block.length;
    found.part_bytes = block.part_bytes;
    found.parts = leases->parts[i];
    found.extents = std::move(block.slot.extents);
    leases->bytes += block.length;
  }
  return leases;
}

std::shared_ptr<RemoteLeases> NodeClient::lease(std::span<const BlockKey> keys, size_t skip,
                                                bool run, const Deadline& wait, Io* failed,
                                                bool view, uint64_t ssd_bytes_max, bool counts) {
  wire::Lookup message{{keys.begin(), keys.end()},
                       static_cast<uint32_t>(skip),
                       run,
                       view,
                       ssd_wait(wait),
                       counts ? session_->options().reader : 0,
                       session_->hands_over.load(),
                       ssd_bytes_max};
  wire::Leased answer;
  uint64_t incarnation = 0;
  *failed = session_->ask(message, &answer, wait, true, &incarnation);
  const size_t most = keys.size() - skip;
  if (*failed != Io::kDone || answer.blocks.size() > most || (!run && answer.blocks.size() < most))
    answer = {};
  session_->saw_version(answer.namespace_version, incarnation);
  return leases_of(std::move(answer), incarnation);
}

std::shared_ptr<RemoteLeases> NodeClient::lease_for_load(std::span<const BlockKey> keys,
                                                         const CallLimits& limits, Io* failed,
                                                         bool counts) {
  std::shared_ptr<RemoteLeases> leases;
  do {
    leases = lease(keys, 0, false, reply_wait(limits), failed, false, limits.ssd_bytes_max, counts);
  } while (waits_again(*failed, limits));
  return leases;
}

std::shared_ptr<LeaseBatch> NodeClient::lookup(std::span<const BlockKey> keys, size_t skip,
                                               bool run) {
  // There are no keys to look up, so skip the request to the node.
  if (skip == keys.size()) return leases_of({}, 0);
  Io failed = Io::kDone;
  // Errors are ignored: if the node does not answer, the caller sees a cache miss.
  return lease(keys, skip, run, session_->default_wait(), &failed, run && views_likely_.load());
}

Released NodeClient::release(LeaseBatch& batch) {
  auto& leases = static_cast<RemoteLeases&>(batch);
  if (std::exchange(leases.ended, true))
    return leases.revoked ? Released::kRevoked : Released::kHeld;
  if (const std::optional<bool> held = path().still_held(leases)) {
    leases.revoked = !*held;
    if (leases.id != 0) session_->send_release(leases.id, leases.incarnation);
  } else if (leases.id != 0) {
    const wire::Release message{leases.id, false};
    wire::Released answer{false};
    if (leases.incarnation == session_->incarnation() &&
        session_->ask(message, &answer, session_->cleanup_wait(), true) != Io::kDone)
      session_->queue_release(leases.id, leases.incarnation);
    leases.revoked = !answer.held;
  }
  if (leases.kind == LeaseKind::kView) {
    if (!leases.viewed) views_likely_.store(false);
    if (views_.fetch_sub(1) == 1 && ended_.load()) session_->end();
  }
  return leases.revoked ? Released::kRevoked : Released::kHeld;
}

bool NodeClient::make_view(LeaseBatch& batch) {
  auto& leases = static_cast<RemoteLeases&>(batch);
  if (leases.ended || leases.incarnation != session_->incarnation() || !path().can_view(leases))
    return false;
  views_likely_.store(true);
  leases.viewed = true;
  if (leases.kind == LeaseKind::kView) return true;
  if (!request<wire::ViewMade>(wire::MakeView{leases.id}, true).made) return false;
  leases.kind = LeaseKind::kView;
  views_.fetch_add(1);
  return true;
}

std::vector<std::span<uint8_t>> NodeClient::view(const LeaseBatch& leases, size_t item) {
  if (!leases.items[item]) return {};
  return leases.items[item]->pieces(static_cast<const RemoteLeases&>(leases).mapping->for_views());
}

std::vector<Status> NodeClient::verify(LeaseBatch& batch) {
  const auto& leases = static_cast<RemoteLeases&>(batch);
  std::vector<Status> statuses(leases.items.size(), Status::kUnavailable);
  if (leases.items.empty() || leases.incarnation != session_->incarnation()) return statuses;
  auto verified = request<wire::Verified>(wire::Verify{leases.id}, true, scan_timeout());
  return verified.statuses.size() == statuses.size() ? verified.statuses : statuses;
}

Id NodeClient::ticket(LeaseBatch& batch, const Id& name) {
  const auto& leases = static_cast<RemoteLeases&>(batch);
  // If the client has started a new session since it took the leases, they are no longer valid.
  if (leases.incarnation != session_->incarnation()) return {};
  return request<wire::TicketIs>(wire::Ticket{{leases.id}, name}, true).ticket;
}

std::shared_ptr<LeaseBatch> NodeClient::redeem(const Id& ticket) {
  uint64_t incarnation = 0;
  auto answer = request<wire::Leased>(wire::Redeem{ticket}, true, 0, &incarnation);
  return answer.lease == 0 ? nullptr : leases_of(std::move(answer), incarnation);
}

// Reports a corrupt block without waiting for a reply. If the report is lost, the node's background
// scrub still finds the block.
void NodeClient::complain(const RemoteLeases& leases, size_t item) {
  Exchange(*session_, session_->default_wait())
      .send(wire::Complain{leases.id, static_cast<uint32_t>(item)});
}

// ---- pins, removals and administration ---------------------------------------------------------

size_t NodeClient::apply(KeyOperation operation, std::span<const BlockKey> keys) {
  if (operation == KeyOperation::kRemove) return remove(keys).count;
  if (operation == KeyOperation::kPin) return pin_for(keys, {});
  // Nodes older than wire version 5 cannot throttle a background prefetch from SSD. For such a
  // node, skip the prefetch and just return how many of the blocks exist.
  if (operation == KeyOperation::kPrefetchLater && session_->wire_version() < 5)
    return static_cast<size_t>(std::ranges::count(exists(keys), true));
  if (operation != KeyOperation::kUnpin && operation != KeyOperation::kUnpinOwn)
    return try_apply(operation, keys).count;
  const SessionPins::Unpinned own = pins_.end(keys);
  if (operation == KeyOperation::kUnpinOwn || own.others.empty()) return own.count;
  const wire::Applied applied = try_apply(operation, own.others);
  if (!applied.lasts) {
    throw std::system_error(std::make_error_code(std::errc::not_connected),
                            session_->address().text() +
                                " has yet to restore the pins from before its restart; call again "
                                "when a master has answered it");
  }
  return own.count + applied.count;
}

size_t NodeClient::pin_for(KeySpan keys, PinLimit limit) {
  size_t count = 0;
  const SessionPins::Pinned pinned = pin(keys, &count, limit);
  pins_.add(keys, {&pinned, 1}, limit);
  return count;
}

SessionPins::Pinned NodeClient::pin(KeySpan keys, size_t* count, PinLimit limit) {
  if (limit.ttl > 0 && session_->wire_version() < 5) {
    throw std::system_error(
        std::make_error_code(std::errc::operation_not_supported),
        "ttl_s needs kvstore 0.5 or later on the node " + session_->address().text());
  }
  SessionPins::Pinned pinned{{session_}, {}};
  const wire::Applied applied =
      try_apply(KeyOperation::kPin, keys, &pinned.place.incarnation, limit);
  if (limit.ttl > 0) pinned.place = {session_, 0, pin_owner_};
  if (count != nullptr) *count = applied.count;
  if (applied.results.size() == keys.size()) {
    for (const uint8_t result : applied.results) pinned.done.push_back(result != 0);
  } else if (applied.count == 0 || applied.count == keys.size()) {
    pinned.done.assign(keys.size(), applied.count > 0);
  } else {
    // Nodes older than wire version 5 do not say which keys they pinned, so ask which keys exist.
    pinned.done = exists(keys);
  }
  return pinned;
}

Removed NodeClient::remove(KeySpan keys) {
  wire::Applied applied = try_apply(KeyOperation::kRemove, keys);
  pins_.forget(keys);
  if (!applied.lasts) throw NotJournaled();
  return {applied.count, std::move(applied.results), 0, std::move(applied.soft_ttls_ns)};
}

wire::Applied NodeClient::try_apply(KeyOperation operation, KeySpan keys, uint64_t* incarnation,
                                    PinLimit limit) {
  // A retry could apply the operation twice. That is harmless for a touch, but not for a pin, unpin
  // or removal.
  const bool retry = operation == KeyOperation::kTouch;
  // A put that has timed out must not land after a removal, nor a queued unpin after a later
  // pin or unpin.
  if (operation == KeyOperation::kRemove || operation == KeyOperation::kPin ||
      operation == KeyOperation::kUnpin) {
    if (const Io io = session_->send_pending_changes(); io != Io::kDone) fail(io);
  }
  wire::Apply message{static_cast<uint8_t>(operation), {keys.begin(), keys.end()}};
  message.wait_ns = ssd_wait(session_->default_wait());
  message.ttl_ns = limit.ttl;
  message.soft = limit.soft;
  message.owner = pin_owner_;
  const bool reads_disk = operation == KeyOperation::kPrefetch;
  return request<wire::Applied>(message, retry, reads_disk ? scan_timeout() : 0, incarnation);
}

size_t NodeClient::touch(std::span<const BlockKey> keys, const CallLimits& limits) {
  const wire::Apply message{static_cast<uint8_t>(KeyOperation::kTouch),
                            {keys.begin(), keys.end()},
                            static_cast<uint8_t>(session_->options().replicas),
                            session_->hands_over.load()};
  wire::Applied applied;
  return session_->ask(message, &applied, reply_wait(limits), true) == Io::kDone ? applied.count
                                                                                 : 0;
}

uint32_t NodeClient::clear(uint32_t to) {
  uint64_t incarnation = 0;
  const auto cleared = request<wire::Cleared>(wire::Clear{to}, false, scan_timeout(), &incarnation);
  const uint32_t version = cleared.namespace_version;
  session_->saw_version(version, incarnation);
  pins_.forget_all();
  if (!cleared.lasts) throw NotJournaled();
  return version;
}

uint32_t NodeClient::raise_upsert_counter(uint32_t to) {
  const auto cleared = request<wire::Cleared>(wire::Clear{to, true}, true);
  if (!cleared.lasts) throw NotJournaled();
  return cleared.namespace_version;
}

std::vector<Listed> NodeClient::list() {
  auto answer = request<wire::Listed>(wire::List{}, true, scan_timeout());
  if (!answer.all) {
    throw std::system_error(std::make_error_code(std::errc::message_size),
                            "the namespace has more blocks than one message can list");
  }
  std::vector<Listed> blocks;
  blocks.reserve(answer.blocks.size());
  for (auto& block : answer.blocks)
    blocks.push_back({block.key, block.length, std::move(block.text), block.pinned, block.kept});
  return blocks;
}

UsageReport NodeClient::usage() {
  auto answer = request<wire::UsageIs>(wire::Usage{}, true);
  UsageReport report;
  for (auto& count : answer.counts)
    report.counts.emplace_back(shown(std::move(count.name)), count.value);
  report.pages = shown(std::move(answer.pages));
  return report;
}

wire::Explained NodeClient::explain(KeySpan keys, uint16_t ranks) {
  return ask_wire3<wire::Explained>(*session_, wire::Explain{{keys.begin(), keys.end()}, ranks});
}

wire::Watched NodeClient::watch(KeySpan keys) {
  static const uint64_t host = host_id(machine_name());
  auto watched = ask_wire3<wire::Watched>(
      *session_, wire::Watch{{keys.begin(), keys.end()}, host, watch_seen_.load()});
  watch_seen_.store(watched.number);
  watched.tiers.resize(keys.size());
  return watched;
}

wire::HitStatsReply ask_hit_stats(NodeSession& session) {
  session.send_counters(session.default_wait());
  return ask_wire3<wire::HitStatsReply>(session, wire::AskHitStats{});
}

wire::HitStatsReply NodeClient::hit_stats() { return ask_hit_stats(*session_); }

std::string NodeClient::audit() {
  return shown(request<wire::AuditIs>(wire::Audit{}, true, scan_timeout()).problem);
}

bool NodeClient::settle(Nanos deadline) {
  while (true) {
    const Nanos left = deadline - monotonic_now();
    if (request<wire::Settled>(wire::Settle{std::clamp<Nanos>(left, 0, timing.call.room_slice)},
                               true)
            .settled)
      return true;
    if (left <= timing.call.room_slice) return false;
  }
}

}  // namespace kvstore
