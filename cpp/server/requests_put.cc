// This file handles the requests of a put at a node:
//   1. Reserve grants slots, which readers cannot see yet.
//   2. The client fills them through shared memory, by Write (TCP) or by Fetch (RDMA).
//   3. Commit checks the checksums and makes the blocks visible, or aborts the put.
//   4. In a cluster, the reply waits until the masters have acknowledged the new blocks.
#include <algorithm>
#include <functional>
#include <numeric>
#include <utility>

#include "server/replies.h"
#include "values/timing.h"

namespace kvstore {
namespace {

// Returns true if all block lengths are valid. A block must not be larger than the DRAM pool.
bool lengths_fit(const std::vector<uint64_t>& lengths, uint64_t pool_bytes) {
  return std::ranges::all_of(lengths, [&](uint64_t length) {
    return length > 0 && length <= std::min(pool_bytes, kBlockBytesMax) &&
           shape_bytes(shape_of(length)) <= pool_bytes;
  });
}

// Returns true if the blocks' checksums fit in one Commit message. Without this limit, a tiny
// `part_bytes` could fill the node's memory with checksums.
bool parts_fit(const std::vector<uint64_t>& lengths, uint64_t part_bytes) {
  uint64_t parts = 0;
  for (const uint64_t length : lengths) parts += (length - 1) / part_bytes + 1;
  return parts <= wire::kBodyBytesMax / sizeof(uint32_t);
}

bool well_formed(const wire::Reserve& message, uint64_t pool_bytes, uint64_t part_bytes) {
  return message.skip <= message.keys.size() &&
         message.omitted <= kBatchBlocksMax - message.keys.size() &&
         message.lengths.size() == message.keys.size() - message.skip &&
         (message.texts.empty() || message.texts.size() == message.keys.size()) &&
         lengths_fit(message.lengths, pool_bytes) && parts_fit(message.lengths, part_bytes);
}

PutRequest put_request(const wire::Reserve& message, LocalTransport& store) {
  if (message.hands_over) store.begin_handovers();
  if (message.by_lru) store.evict_by_lru(UINT16_MAX);
  return {message.keys,
          message.skip,
          message.lengths,
          message.texts,
          message.version == 0 ? store.version() : message.version,
          message.chain,
          message.attempt,
          {},
          message.replicas,
          message.omitted,
          message.omitted > 0 ? std::optional(message.after) : std::nullopt,
          {},
          message.of_upsert};
}

uint64_t sum(std::span<const Sink::Piece> pieces) {
  uint64_t bytes = 0;
  for (const Sink::Piece& piece : pieces) bytes += piece.memory.size();
  return bytes;
}

Reply granted(const RequestContext& context, const GrantBatch& grants, bool more) {
  wire::Granted message;
  message.attempt = grants.id;
  message.statuses = grants.statuses;
  message.parent_held = grants.parent_held;
  message.more = more;
  message.slots.resize(grants.items.size());
  for (size_t i = 0; i < grants.items.size(); ++i) {
    if (grants.statuses[i] != Status::kOk) continue;
    message.slots[i].slot = grants.items[i].taken.slot;
    message.slots[i].generation = grants.items[i].taken.generation;
    if (context.maps_memory) message.slots[i].extents = grants.items[i].taken.extents;
  }
  const auto lacking = std::ranges::find(grants.statuses, Status::kOutOfSpace);
  if (lacking != grants.statuses.end()) {
    const auto item = static_cast<size_t>(lacking - grants.statuses.begin());
    message.message = context.store->node().describe_shortage(grants.items[item].length);
  }
  return reply_with(message);
}

// Waits up to `wait_ns` for every block to get a slot, and then replies. It replies early if no
// more space can be freed.
Outcome granted_in_time(const RequestContext& context, const std::shared_ptr<GrantBatch>& grants,
                        bool chain, int64_t wait_ns, Nanos now, bool unwritten = false) {
  if (!grants->lacks_room() || wait_ns <= 0) return answer(granted(context, *grants, true));
  Outcome outcome;
  outcome.again =
      [context, grants, chain, unwritten, until = later(now, wait_ns),
       room = std::make_shared<RoomWait>(context.store->node())]() -> std::optional<Reply> {
    const Nanos then = monotonic_now();
    room->attempt();
    if (context.store->try_more(*grants, chain, unwritten)) return granted(context, *grants, true);
    if (room->useless(grants->num_granted())) return granted(context, *grants, false);
    if (then >= until) return granted(context, *grants, true);
    return std::nullopt;
  };
  return outcome;
}

}  // namespace

Outcome serve_reserve(const RequestContext& context, const wire::Reserve& message,
                      const Arrival& arrival) {
  LocalTransport& store = *context.store;
  if (!well_formed(message, store.pool_bytes(), store.session().part_bytes()))
    return refused("malformed Reserve");
  if (message.attempt == Id{}) return refused("a Reserve needs an attempt id");
  auto grants = store.reserve(put_request(message, store), {});
  if (grants == nullptr) return refused("the put's attempt id is in use or was aborted");
  return granted_in_time(context, grants, message.chain, message.wait_ns, arrival.now);
}

Outcome serve_reserve_more(const RequestContext& context, const wire::ReserveMore& message,
                           const Arrival& arrival) {
  auto grants = context.store->session().grants(message.attempt);
  if (grants == nullptr) return answer_with(wire::Granted{});
  return granted_in_time(context, grants, message.chain, message.wait_ns, arrival.now,
                         message.unwritten);
}

namespace {

// Discards the data of an unwanted block by receiving it into a scratch buffer.
void add_discard_buffers(uint64_t bytes, std::vector<Sink::Piece>* pieces) {
  thread_local std::vector<uint8_t> memory(wire::kInlineBytesMax);
  for (; bytes > 0; bytes -= pieces->back().memory.size())
    pieces->push_back({std::span(memory).first(std::min(bytes, memory.size())), nullptr, false});
}

void add_block(LocalTransport& store, GrantBatch& grants, size_t item, ByteRange range,
               std::vector<Sink::Piece>* pieces) {
  GrantBatch::Item& block = grants.items[item];
  for_each_piece(store.node().segment().data(), block.taken.extents, range.first,
                 range.end(block.length), grants.part_bytes,
                 [&](uint64_t part, std::span<uint8_t> memory, bool ends_part) {
                   // These bytes are about to be overwritten, so forget any earlier checksum.
                   block.parts[part].reset();
                   pieces->push_back({memory, &block.parts[part], ends_part});
                 });
}

}  // namespace

Outcome begin_write(const RequestContext& context, const wire::Write& message,
                    std::optional<uint64_t> payload_bytes) {
  LocalTransport& store = *context.store;
  const auto grants = context.store->session().grants(message.attempt);
  const auto add_length = [](uint64_t bytes, const auto& item) { return bytes + item.length; };
  if (grants != nullptr && message.unasked &&
      std::accumulate(grants->items.begin(), grants->items.end(), uint64_t{0}, add_length) >
          wire::kEagerWriteBytesMax)
    return refused("a Write this large must wait for the reply to its Reserve");
  if (grants == nullptr || !store.session().begin_write(*grants))
    return refused("a Write arrived for a put that has ended");
  Outcome outcome;
  Sink& sink = outcome.sink.emplace();
  const ByteRange range{message.first, message.bytes};
  // The item indices must be strictly increasing, so that no block is written twice.
  bool valid =
      std::ranges::adjacent_find(message.items, std::greater_equal()) == message.items.end();
  for (const uint32_t item : message.items) {
    valid = valid && item < grants->items.size() &&
            (grants->statuses[item] == Status::kOk || message.unasked) &&
            range.first < grants->items[item].length &&
            !range.cuts_parts(grants->items[item].length, grants->part_bytes);
    if (!valid) break;
    if (grants->statuses[item] == Status::kOk) {
      add_block(store, *grants, item, range, &sink.pieces);
    } else {
      add_discard_buffers(range.size(grants->items[item].length), &sink.pieces);
    }
  }
  if (!valid || sum(sink.pieces) != payload_bytes.value_or(sum(sink.pieces))) {
    store.end_write(*grants);
    return refused("a Write does not match the reserved blocks");
  }
  sink.full = [context, grants] {
    context.store->end_write(*grants);
    return answer_with(wire::Written{Status::kOk});
  };
  sink.broken = [context, grants] { context.store->end_write(*grants); };
  return outcome;
}

Outcome serve_write(const RequestContext& context, const wire::Write& message,
                    const Arrival& arrival) {
  return begin_write(context, message, arrival.payload_bytes);
}

namespace {

// Compares the client's checksums with the server's, and returns the indices of the blocks that
// fail. The server computes no checksums for a shared-memory client, so it trusts that client's
// values.
std::vector<size_t> verify_client_checksums(GrantBatch& grants, size_t end, bool maps_memory,
                                            const std::vector<Checksums>& parts) {
  std::vector<size_t> damaged;
  for (size_t i = 0; i < std::min(grants.items.size(), end); ++i) {
    if (grants.statuses[i] != Status::kOk) continue;
    auto& own = grants.items[i].parts;
    bool good = i < parts.size() && parts[i].size() == own.size();
    for (size_t part = 0; good && part < own.size(); ++part) {
      if (maps_memory) own[part] = parts[i][part];
      good = own[part] == parts[i][part];
    }
    if (good) continue;
    damaged.push_back(i);
    std::ranges::fill(own, std::nullopt);
  }
  return damaged;
}

// Delays the reply to a put until the masters know the new blocks, so that the next prefix match
// finds them. If a master times out, later puts do not wait for it until it recovers.
Outcome reply_once_indexed(const RequestContext& context, wire::PutDone message) {
  ReportRounds& rounds = context.store->node().report_rounds();
  const bool any = std::ranges::any_of(message.statuses, [](Status status) {
    return status == Status::kOk || status == Status::kExists;
  });
  message.visible = !any || rounds.state() != ReportRounds::State::kAway;
  if (!any || rounds.state() != ReportRounds::State::kAnswers) return answer_with(message);
  Outcome outcome;
  outcome.again = [context, message = std::move(message), round = rounds.next(),
                   until = monotonic_now() + rounds.put_wait()]() mutable -> std::optional<Reply> {
    ReportRounds& reports = context.store->node().report_rounds();
    message.visible = reports.done(round);
    if (!message.visible && monotonic_now() < until) return std::nullopt;
    if (!message.visible) message.visible = reports.give_up(round);
    // The node's spare space may have changed while we waited for the masters, so measure it again.
    message.load = context.store->node().load(monotonic_now());
    return reply_with(message);
  };
  return outcome;
}

Outcome put_done(const RequestContext& context, GrantBatch& grants, size_t end, Status otherwise,
                 const std::vector<size_t>& damaged) {
  LocalTransport& store = *context.store;
  PutOutcome outcome = store.commit(grants, end, otherwise);
  for (const size_t item : damaged) outcome.statuses[item] = Status::kCorrupt;
  wire::PutDone message;
  message.statuses = std::move(outcome.statuses);
  message.parent_held = outcome.parent_held;
  message.stale = outcome.stale;
  message.namespace_version = store.version();
  message.message = std::move(outcome.message);
  message.load = store.node().load(monotonic_now());
  return reply_once_indexed(context, std::move(message));
}

Outcome commit_attempt(const RequestContext& context, const wire::Commit& message) {
  const std::shared_lock committing(context.store->session().commit_mutex);
  wire::PutDone unknown;
  unknown.known = false;
  bool written = false;
  const auto grants = context.store->session().close(message.attempt, &written);
  if (grants == nullptr) return answer_with(unknown);
  std::vector<size_t> damaged;
  if (written)
    damaged = verify_client_checksums(*grants, message.end, context.maps_memory, message.parts);
  return put_done(context, *grants, message.end, message.otherwise, damaged);
}

}  // namespace

Outcome serve_commit(const RequestContext& context, const wire::Commit& message) {
  Outcome outcome = commit_attempt(context, message);
  // This is an abort, and another thread may still be committing the same put.
  if (message.end == 0) const std::lock_guard commits_ended(context.store->session().commit_mutex);
  return outcome;
}

// Handles a small put that arrives in a single message. If the node is full, the put fails without
// waiting. The client then retries with a Reserve request, which can wait.
Outcome serve_put(const RequestContext& context, wire::Put message, const Arrival& arrival) {
  const uint64_t payload_bytes = arrival.payload_bytes;
  LocalTransport& store = *context.store;
  uint64_t total = 0;
  for (const uint64_t length : message.lengths) total += std::min(length, payload_bytes + 1);
  if (!well_formed(message, store.pool_bytes(), store.session().part_bytes()) ||
      total != payload_bytes || payload_bytes > wire::kInlineBytesMax ||
      message.parts.size() != message.lengths.size())
    return refused("malformed Put");
  const auto grants = store.reserve(put_request(message, store), {});
  if (grants == nullptr) return refused("the put's attempt id is in use or was aborted");
  if (!store.session().begin_write(*grants)) return refused("the put's session has ended");
  Outcome outcome;
  Sink& sink = outcome.sink.emplace();
  for (size_t i = 0; i < grants->items.size(); ++i) {
    if (grants->statuses[i] == Status::kOk) {
      add_block(store, *grants, i, {}, &sink.pieces);
    } else {
      add_discard_buffers(message.lengths[i], &sink.pieces);
    }
  }
  sink.full = [context, grants, parts = std::move(message.parts)] {
    LocalTransport& own = *context.store;
    const std::shared_lock committing(own.session().commit_mutex);
    own.end_write(*grants);
    const auto damaged = verify_client_checksums(*grants, grants->items.size(), false, parts);
    return put_done(context, *grants, grants->items.size(), Status::kOk, damaged);
  };
  sink.broken = [context, grants] {
    LocalTransport& own = *context.store;
    own.end_write(*grants);
    own.commit(*grants, 0, Status::kCancelled);
  };
  return outcome;
}

}  // namespace kvstore
