#include "client/transport_remote.h"

#include <algorithm>
#include <system_error>

#include "client/client.h"
#include "client/transport_cluster.h"

namespace kvstore {
namespace {

// So few bytes go through the socket quicker than by two messages, though the memory is mapped.
constexpr uint64_t kMappedInlineBytes = uint64_t{16} << 10;
constexpr Nanos kWaitSlice = 50 * kMillisecond;  // for room; then `cancelled` is looked at
constexpr Nanos kLong = 10'000 * kMillisecond;
constexpr Nanos kCopyPatience = 30'000 * kMillisecond;

}  // namespace

wire::Reserve reserve_message(const PutRequest& request) {
  wire::Reserve message;
  message.keys.assign(request.keys.begin(), request.keys.end());
  message.skip = static_cast<uint32_t>(request.skip);
  message.lengths.assign(request.lengths.begin(), request.lengths.end());
  message.texts.assign(request.texts.begin(), request.texts.end());
  message.version = request.version;
  message.chain = request.chain;
  return message;
}

std::unique_ptr<Transport> connect(const RemoteOptions& options, unsigned copy_threads, Io* failed,
                                   std::string* error) {
  auto remote = Remote::connect(options, failed, error);
  if (remote == nullptr) return nullptr;
  if (remote->master())
    return std::make_unique<ClusterTransport>(std::move(remote), options, copy_threads);
  return std::make_unique<RemoteTransport>(std::move(remote), copy_threads);
}

Status status_of(Io io) {
  if (io == Io::kDone) return Status::kOk;
  if (io == Io::kTimedOut) return Status::kTimedOut;
  return io == Io::kCancelled ? Status::kCancelled : Status::kUnavailable;
}

RemoteTransport::RemoteTransport(std::shared_ptr<Remote> remote, unsigned copy_threads)
    : remote_(std::move(remote)), copier_(copy_threads) {}

RemoteTransport::~RemoteTransport() { remote_->end(); }

void RemoteTransport::end() {
  if (ended_.exchange(true)) return;
  remote_->leave(views_.load() > 0);
  if (views_.load() == 0) remote_->end();  // else the last view's end does
}

void RemoteTransport::fail(Io io) const {
  const std::string place = remote_->options().address.text();
  if (io == Io::kTimedOut)
    throw std::system_error(std::make_error_code(std::errc::timed_out),
                            place + ": no answer in time");
  if (io == Io::kCancelled)
    throw std::system_error(std::make_error_code(std::errc::operation_canceled),
                            place + ": the store was closed meanwhile");
  const std::errc why =
      remote_->refused() ? std::errc::permission_denied : std::errc::not_connected;
  throw std::system_error(std::make_error_code(why), remote_->last_error());
}

Nanos RemoteTransport::long_wait() const { return std::max(kLong, remote_->options().timeout); }

Patience RemoteTransport::patience_of(const CallLimits& limits) const {
  const Nanos most = monotonic_now() + std::max(kCopyPatience, remote_->options().timeout);
  return {std::min(limits.deadline, most), limits.cancelled};
}

// ---- put: reserve → write → commit | abort -----------------------------------------------------

PutOutcome RemoteTransport::put_at_once(const PutRequest& request,
                                        const std::vector<BlockMemory>& blocks,
                                        const CallLimits& limits) {
  uint64_t bytes = 0;
  for (const BlockMemory& block : blocks) bytes += block.bytes();
  if (bytes > (shares() ? kMappedInlineBytes : wire::kInlineBytesMax) || direct_at(blocks))
    return put_in_steps(request, blocks, limits);
  PutOutcome outcome = put_inline(request, blocks, limits);
  const bool lacks_room = std::ranges::count(outcome.statuses, Status::kOutOfSpace) > 0;
  if (!lacks_room || !limits.waits) return outcome;
  // The first ones are there; the rest waits for room.
  const auto left = std::ranges::find(outcome.statuses, Status::kOutOfSpace);
  const auto done = left - outcome.statuses.begin();
  PutRequest rest = request;
  rest.skip += static_cast<size_t>(done);
  rest.lengths = rest.lengths.subspan(static_cast<size_t>(done));
  const PutOutcome later = put_in_steps(rest, {blocks.begin() + done, blocks.end()}, limits);
  for (size_t i = 0; i < later.statuses.size(); ++i) {
    Status& status = left[static_cast<ptrdiff_t>(i)];
    if (status != Status::kOk || later.statuses[i] != Status::kExists) status = later.statuses[i];
  }
  outcome.stale |= later.stale;
  outcome.message = later.message;
  return outcome;
}

PutOutcome RemoteTransport::put_in_steps(const PutRequest& request,
                                         const std::vector<BlockMemory>& blocks,
                                         const CallLimits& limits) {
  const auto grants = reserve(request, limits);
  if (limits.waits) reserve_more(*grants, request.chain, limits);
  PutOutcome outcome = write_and_commit(*grants, blocks, limits.for_copy());
  if (limits.stopped()) outcome.cancel_rest();
  return outcome;
}

std::shared_ptr<GrantBatch> RemoteTransport::reserve(const PutRequest& request,
                                                     const CallLimits& limits) {
  auto grants = std::make_shared<RemoteGrants>();
  grants->id = random_id();
  grants->version = request.version;
  grants->parent_held = request.skip == 0;
  grants->part_bytes = remote_->options().part_bytes;
  grants->items.resize(request.lengths.size());
  for (size_t i = 0; i < grants->items.size(); ++i) {
    grants->items[i].key = request.keys[request.skip + i];
    grants->items[i].length = request.lengths[i];
    grants->items[i].parts.resize((request.lengths[i] + grants->part_bytes - 1) /
                                  grants->part_bytes);
  }
  grants->statuses.assign(grants->items.size(), Status::kOutOfSpace);
  wire::Reserve message = reserve_message(request);
  message.attempt = grants->id;
  wire::Granted granted;
  const Io io =
      remote_->ask(message, &granted, patience_to_ask(limits), false, &grants->incarnation);
  take_granted(*grants, io, std::move(granted));
  return grants;
}

// False: the put ends without any of it, as what the node has granted is not known here.
bool RemoteTransport::take_granted(GrantBatch& grants, Io io, wire::Granted granted) const {
  const size_t count = grants.items.size();
  if (io != Io::kDone || granted.statuses.size() != count || granted.slots.size() != count) {
    const uint64_t asked_in = static_cast<RemoteGrants&>(grants).incarnation;
    if (asked_in != 0) remote_->owe_abort(grants.id, asked_in);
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

bool RemoteTransport::reserve_more(GrantBatch& grants, bool chain, const CallLimits& limits) {
  const Nanos began = monotonic_now();
  while (grants.lacks_room()) {
    if (limits.stopped() || limits.passed()) return limits.passed();
    wire::ReserveMore message{grants.id, chain, kWaitSlice, disk_is_late(began, limits.deadline)};
    if (limits.deadline != kNever)
      message.wait_ns = std::min(kWaitSlice, limits.deadline - monotonic_now());
    wire::Granted granted;
    // The node answers after the slice at the latest; a little longer for the way there and back.
    Nanos until = monotonic_now() + kWaitSlice + remote_->options().timeout;
    if (limits.deadline != kNever) until = std::min(until, limits.deadline + 2 * kWaitSlice);
    const Io io = remote_->ask(message, &granted, {until, limits.cancelled}, true);
    const bool more = granted.more;
    if (!take_granted(grants, io, std::move(granted)) || !more) return false;
  }
  return false;
}

wire::Commit RemoteTransport::commit_message(const GrantBatch& grants, size_t end,
                                             Status otherwise) const {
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

PutOutcome RemoteTransport::commit(GrantBatch& grants, size_t end, Status otherwise) {
  return commit_by(kNever, grants, end, otherwise);
}

// A commit is asked once: without an answer nobody knows.
PutOutcome RemoteTransport::commit_by(Nanos deadline, GrantBatch& grants, size_t end,
                                      Status otherwise) {
  if (grants.given_up) return finish_put(grants, 0, Io::kDone, {});
  Patience patience = end == 0 ? remote_->patience_to_give_back() : remote_->patience();
  if (deadline < patience.deadline)
    patience.deadline = std::max(deadline, monotonic_now()) + CallLimits::kLate;
  wire::PutDone done;
  const Io io = remote_->ask(commit_message(grants, end, otherwise), &done, patience, false);
  return finish_put(grants, end, io, std::move(done));
}

PutOutcome RemoteTransport::finish_put(GrantBatch& grants, size_t end, Io io, wire::PutDone done) {
  PutOutcome outcome;
  outcome.statuses = grants.statuses;
  outcome.parent_held = grants.parent_held;
  const bool again = grants.given_up;
  grants.given_up = true;
  if (again) {
    if (std::ranges::count(grants.statuses, Status::kUnavailable) > 0)
      outcome.message = remote_->last_error();
    return outcome;
  }
  const uint64_t incarnation = static_cast<RemoteGrants&>(grants).incarnation;
  if (io != Io::kDone) {
    remote_->owe_abort(grants.id, incarnation);
    std::ranges::replace(outcome.statuses, Status::kOk,
                         end == 0 ? status_of(io) : Status::kOutcomeUnknown);
    outcome.message = io == Io::kTimedOut ? kLateWords : remote_->last_error();
  } else if (!done.known || done.statuses.size() != grants.items.size()) {
    std::ranges::replace(outcome.statuses, Status::kOk, Status::kUnavailable);
    outcome.message = "the node no longer knows this put: it was restarted, or gave it up";
  } else {
    for (size_t i = 0; i < done.statuses.size(); ++i) {
      // Not damaged, but never written.
      if (done.statuses[i] == Status::kCorrupt && grants.items[i].written().empty())
        done.statuses[i] = Status::kCancelled;
    }
    outcome = outcome_of(std::move(done), incarnation);
  }
  grants.statuses = outcome.statuses;
  return outcome;
}

PutOutcome RemoteTransport::outcome_of(wire::PutDone done, uint64_t incarnation) {
  remote_->saw_version(done.namespace_version, incarnation);
  return {std::move(done.statuses), done.parent_held, done.stale, shown(std::move(done.message)),
          done.visible};
}

// ---- get: lookup → read → release --------------------------------------------------------------

Matched RemoteTransport::match(std::span<const BlockKey> keys, size_t skip, uint16_t ranks) {
  wire::Match message{{keys.begin(), keys.end()}, static_cast<uint32_t>(skip), ranks};
  uint64_t incarnation = 0;
  const auto matched = located<wire::Matched>(message, &incarnation);
  remote_->saw_version(matched.namespace_version, incarnation);
  const size_t blocks = std::min<size_t>(matched.blocks, keys.size() - skip);
  return {blocks, std::min<size_t>(matched.on_disk, blocks), {}};
}

std::vector<bool> RemoteTransport::exists(std::span<const BlockKey> keys) {
  const auto held = located<wire::Held>(wire::Exists{{keys.begin(), keys.end()}}).held;
  if (held.size() != keys.size()) fail(Io::kLost);
  return {held.begin(), held.end()};
}

// The reply to Exists carries no version, so an empty Match follows it in the same round trip.
std::vector<bool> RemoteTransport::match_each(std::span<const BlockKey> keys) {
  if (remote_->silent()) fail(Io::kLost);
  Patience patience = remote_->patience();
  patience.deadline = monotonic_now() + remote_->options().locate;
  wire::Held held;
  wire::Matched matched;
  Io io = Io::kDone;
  Remote::Line line = remote_->take(patience, &io);
  if (line) io = line.link->say(wire::Exists{{keys.begin(), keys.end()}}, patience);
  if (io == Io::kDone) io = line.link->say(wire::Match{}, patience);
  if (io == Io::kDone) io = line.link->hear(&held, patience);
  if (io == Io::kDone) io = line.link->hear(&matched, patience);
  const uint64_t incarnation = line.incarnation;
  remote_->give(std::move(line), io == Io::kDone);
  if (io != Io::kDone || held.held.size() != keys.size()) fail(io);
  remote_->saw_version(matched.namespace_version, incarnation);
  return {held.held.begin(), held.held.end()};
}

namespace {

// What follows counts on parts of some bytes each.
bool has_parts(const wire::LeasedBlock& block) {
  return !block.held || (block.length > 0 && block.part_bytes > 0 &&
                         block.parts.size() == (block.length - 1) / block.part_bytes + 1);
}

}  // namespace

std::shared_ptr<RemoteLeases> RemoteTransport::leases_of(wire::Leased answer,
                                                         uint64_t incarnation) {
  if (!std::ranges::all_of(answer.blocks, has_parts)) answer.blocks.clear();
  auto leases = std::make_shared<RemoteLeases>();
  leases->id = answer.lease;
  leases->incarnation = incarnation;
  leases->mapping = remote_->mapping(incarnation);
  if (answer.view) {
    leases->kind = LeaseKind::kView;
    views_.fetch_add(1);
  }
  leases->items.resize(answer.blocks.size());
  leases->parts.resize(answer.blocks.size());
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

std::shared_ptr<RemoteLeases> RemoteTransport::lease(std::span<const BlockKey> keys, size_t skip,
                                                     bool run, const Patience& patience, Io* failed,
                                                     bool view) {
  wire::Lookup message{
      {keys.begin(), keys.end()}, static_cast<uint32_t>(skip), run, view, for_disk(patience)};
  wire::Leased answer;
  uint64_t incarnation = 0;
  *failed = remote_->ask(message, &answer, patience, true, &incarnation);
  const size_t most = keys.size() - skip;
  if (*failed != Io::kDone || answer.blocks.size() > most || (!run && answer.blocks.size() < most))
    answer = {};
  remote_->saw_version(answer.namespace_version, incarnation);
  return leases_of(std::move(answer), incarnation);
}

std::shared_ptr<LeaseBatch> RemoteTransport::lookup(std::span<const BlockKey> keys, size_t skip,
                                                    bool run) {
  if (skip == keys.size()) return leases_of({}, 0);  // after a miss
  Io failed = Io::kDone;
  // None, if it cannot be asked.
  return lease(keys, skip, run, remote_->patience(), &failed, run && views_likely_.load());
}

std::vector<Status> RemoteTransport::verify(LeaseBatch& batch) {
  const auto& leases = static_cast<RemoteLeases&>(batch);
  std::vector<Status> statuses(leases.items.size(), Status::kUnavailable);
  if (leases.items.empty() || leases.incarnation != remote_->incarnation()) return statuses;
  auto verified = asked<wire::Verified>(wire::Verify{leases.id}, true, nullptr, long_wait());
  return verified.statuses.size() == statuses.size() ? verified.statuses : statuses;
}

Id RemoteTransport::ticket(LeaseBatch& batch) {
  const auto& leases = static_cast<RemoteLeases&>(batch);
  if (leases.incarnation != remote_->incarnation()) return {};  // as of a lease that has ended
  return asked<wire::TicketIs>(wire::Ticket{leases.id}, true).ticket;
}

std::shared_ptr<LeaseBatch> RemoteTransport::redeem(const Id& ticket) {
  uint64_t incarnation = 0;
  auto answer = asked<wire::Leased>(wire::Redeem{ticket}, true, &incarnation);
  return answer.lease == 0 ? nullptr : leases_of(std::move(answer), incarnation);
}

void RemoteTransport::complain(const RemoteLeases& leases, size_t item) {
  Io io = Io::kDone;
  const Patience patience = remote_->patience();
  Remote::Line line = remote_->take(patience, &io);
  if (!line) return;  // a node that cannot be told checks by itself, in the background
  io = line.link->say(wire::Complain{leases.id, static_cast<uint32_t>(item)}, patience);
  remote_->give(std::move(line), io == Io::kDone);
}

// ---- the rest ----------------------------------------------------------------------------------

size_t RemoteTransport::apply(KeyOperation operation, std::span<const BlockKey> keys) {
  // A pin, an unpin or a removal whose answer was lost is not asked again: it may count twice.
  const bool again = operation == KeyOperation::kTouch;
  const wire::Apply message{static_cast<uint8_t>(operation), {keys.begin(), keys.end()}};
  const bool reads_disk = operation == KeyOperation::kPrefetch;
  const auto applied = asked<wire::Applied>(message, again, nullptr, reads_disk ? long_wait() : 0);
  if (!applied.lasts) throw NotJournaled();
  return applied.count;
}

uint32_t RemoteTransport::clear(uint32_t to) {
  uint64_t incarnation = 0;
  const auto cleared = asked<wire::Cleared>(wire::Clear{to}, false, &incarnation, long_wait());
  const uint32_t version = cleared.namespace_version;
  remote_->saw_version(version, incarnation);
  if (!cleared.lasts) throw NotJournaled();
  return version;
}

std::vector<Listed> RemoteTransport::list() {
  auto answer = asked<wire::Listed>(wire::List{}, true, nullptr, long_wait());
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

UsageReport RemoteTransport::usage() {
  auto answer = asked<wire::UsageIs>(wire::Usage{}, true);
  UsageReport report;
  for (auto& count : answer.counts)
    report.counts.emplace_back(shown(std::move(count.name)), count.value);
  report.pages = shown(std::move(answer.pages));
  return report;
}

std::string RemoteTransport::audit() {
  return shown(asked<wire::AuditIs>(wire::Audit{}, true, nullptr, long_wait()).problem);
}

bool RemoteTransport::settle(Nanos deadline) {
  while (true) {
    const Nanos left = deadline - monotonic_now();
    if (asked<wire::Settled>(wire::Settle{std::clamp<Nanos>(left, 0, kWaitSlice)}, true).settled)
      return true;
    if (left <= kWaitSlice) return false;
  }
}

}  // namespace kvstore
