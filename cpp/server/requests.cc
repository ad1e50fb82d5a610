#include "server/requests.h"

#include <algorithm>
#include <array>
#include <functional>
#include <stdexcept>
#include <type_traits>
#include <utility>

#include "server/replies.h"
#include "server/requests_hit_stats.h"
#include "transfer/get_in_steps.h"
#include "transfer/group_match.h"
#include "values/crc32c.h"
#include "values/placement.h"
#include "values/timing.h"

namespace kvstore {
namespace {

// Buffers smaller than this are copied into the socket, because that is faster than a zero-copy
// send.
constexpr uint64_t kSendfileBytesMin = uint64_t{64} << 10;
constexpr uint64_t kAnswerPartsMax = wire::kBodyBytesMax / 8;

// ---- get: lookup → read → release --------------------------------------------------------------

// Returns true if the blocks' checksums fit in one reply. They may not fit if, for example, a
// request repeats one key many times.
bool checksums_fit_in_reply(const LeaseBatch& leases) {
  uint64_t parts = 0;
  for (const auto& item : leases.items) parts += item ? item->parts.size() : 0;
  return parts <= kAnswerPartsMax;
}

Outcome too_many_parts() {
  return refused("more parts than one answer holds; ask for fewer blocks at once");
}

// Tracks how often each remote host reads a block. A frequent reader may get its own replica.
void count_reads(Node& node, std::span<const BlockKey> keys, const LeaseBatch& leases,
                 uint64_t reader) {
  if (!node.replication().is_remote(reader)) return;
  const Nanos now = monotonic_now();
  for (size_t i = 0; i < leases.items.size(); ++i) {
    if (const auto& item = leases.items[i])
      node.replication().count_read(keys[i], item->length, reader, now);
  }
}

Reply leased(const RequestContext& context, const LeaseBatch& leases) {
  wire::Leased message;
  message.lease = leases.id;
  message.namespace_version = context.store->version();
  message.view = leases.kind == LeaseKind::kView;
  message.deferred = leases.deferred;
  message.blocks.resize(leases.items.size());
  for (size_t i = 0; i < leases.items.size(); ++i) {
    const auto& item = leases.items[i];
    if (!item) continue;
    wire::LeasedBlock& block = message.blocks[i];
    block.held = true;
    block.length = item->length;
    block.part_bytes = item->part_bytes;
    block.slot = {item->slot, item->generation, {}};
    if (reads_pool_directly(context)) block.slot.extents = item->extents;
    block.parts.assign(item->parts.begin(), item->parts.end());
  }
  Reply reply = reply_with(message);
  // Release the leases if the client never receives this reply, since the client then cannot
  // release them.
  reply.unheard = [context, id = leases.id] {
    if (const auto unknown = context.store->session().leases(id)) context.store->release(*unknown);
  };
  return reply;
}

// Builds the reply that gives `leases` to the client. Refuses the request if the client has too
// many leases, or if the reply would be too large.
Outcome reply_with_leases(const RequestContext& context, LeaseBatch& leases, bool view) {
  LocalTransport& store = *context.store;
  if (store.session().num_asked() > context.leases_max) {
    store.release(leases);
    return answer(refuse(wire::Why::kTooMany, "this session leases more blocks than it may"));
  }
  if (!checksums_fit_in_reply(leases)) {
    store.release(leases);
    return too_many_parts();
  }
  if (view && context.maps_memory) store.session().make_view(leases, true);
  return answer(leased(context, leases));
}

Outcome lookup_until(const RequestContext& context, const wire::Lookup& message, Nanos deadline) {
  if (message.hands_over) context.store->begin_handovers();
  const auto leases =
      context.store->lookup(message.keys, message.skip, message.run,
                            {.deadline = deadline, .ssd_bytes_max = message.ssd_bytes_max});
  // Cache hits are normally counted during the prefix match. In a cluster the master does the
  // matching, so the node counts its hits here instead.
  if (message.run && message.reader != 0) {
    BlockCounters& counters = context.store->node().blocks().table.counters();
    counters.requested.fetch_add(message.keys.size() - message.skip, std::memory_order_relaxed);
    counters.hits.fetch_add(leases->items.size(), std::memory_order_relaxed);
  }
  count_reads(context.store->node(), std::span(message.keys).subspan(message.skip), *leases,
              message.reader);
  return reply_with_leases(context, *leases, message.view);
}

Outcome lookup(const RequestContext& context, wire::Lookup message, const Arrival& arrival) {
  if (message.skip > message.keys.size()) return refused("a Lookup skips more keys than it has");
  const Nanos until = later(arrival.now, std::max<Nanos>(0, message.wait_ns));
  const auto asked = std::span(message.keys).subspan(message.skip);
  // If none of the blocks is on SSD, the lookup is fast enough to run on this thread.
  if (!context.store->any_demoted(asked, message.run))
    return lookup_until(context, message, arrival.now);
  return on_another_thread([context, message = std::move(message), until] {
    return lookup_until(context, message, until);
  });
}

Outcome redeem(const RequestContext& context, const wire::Redeem& message) {
  const auto leases = context.store->redeem(message.ticket);
  if (leases == nullptr) return answer_with(wire::Leased{});
  return reply_with_leases(context, *leases, false);
}

void append_piece(std::span<const uint8_t> piece, std::vector<std::span<const uint8_t>>* pieces) {
  if (pieces->empty() || pieces->back().data() + pieces->back().size() != piece.data()) {
    pieces->push_back(piece);
  } else {
    pieces->back() = {pieces->back().data(), pieces->back().size() + piece.size()};
  }
}

// Builds a reply that carries the data of leased blocks. `room` lists the sizes of the client's
// buffers. The `done` callback runs once the reply no longer needs the blocks' memory.
Reply blocks_of(const RequestContext& context, const LeaseBatch& leases, size_t first_item,
                const std::vector<uint64_t>& room, ByteRange range, bool confirms,
                std::function<void()> done) {
  const Segment& segment = context.store->node().segment();
  uint64_t bytes = 0;
  wire::Blocks message;
  message.blocks.resize(room.size());
  std::vector<std::span<const uint8_t>> payload;
  for (size_t i = 0; i < room.size(); ++i) {
    const auto& item = leases.items[first_item + i];
    if (std::ranges::binary_search(leases.deferred, first_item + i))
      message.blocks[i].status = kDeferred;
    if (!item || range.first >= item->length || range.stride > item->length) continue;
    wire::SentBlock& block = message.blocks[i];
    block.status = Status::kOk;
    block.length = item->length;
    block.part_bytes = item->part_bytes;
    if (range.size(item->length) > room[i] && !message.any_too_small) {
      message.any_too_small = true;
      message.too_small = static_cast<uint32_t>(i);
    }
    bytes += range.size(item->length);
    for (uint64_t k = 0; k < range.num_ranges(item->length); ++k) {
      const ByteRange one = range.nth(k);
      for_each_piece(segment.data(), item->extents, one.first, one.end(item->length),
                     item->part_bytes,
                     [&](uint64_t part, std::span<uint8_t> memory, bool ends_part) {
                       append_piece(memory, &payload);
                       if (ends_part) block.parts.push_back(item->parts[part]);
                     });
    }
  }
  if (message.any_too_small) payload.clear();
  Reply reply = reply_with(message);
  // The kernel does not support zero-copy sends from reserved huge pages.
  reply.lent = confirms && context.trusted && !segment.has_reserved_pages() && !payload.empty() &&
               bytes / payload.size() >= kSendfileBytesMin;
  if (reply.lent) {
    reply.file = segment.data_fd();
    reply.mapped = segment.data();
  }
  reply.payload = std::move(payload);
  reply.sent = std::move(done);
  return reply;
}

Outcome get_until(const RequestContext& context, const wire::Get& message, Nanos deadline) {
  if (message.hands_over) context.store->begin_handovers();
  LocalTransport& store = *context.store;
  const auto leases = store.lookup_to_read(
      message.keys, {.deadline = deadline, .ssd_bytes_max = message.ssd_bytes_max});
  if (!checksums_fit_in_reply(*leases)) {
    store.end_read(*leases);
    store.release(*leases);
    return too_many_parts();
  }
  count_reads(store.node(), message.keys, *leases, message.reader);
  return answer(
      blocks_of(context, *leases, 0, message.room, {}, message.confirms, [context, leases] {
        LocalTransport& own = *context.store;
        own.end_read(*leases);
        own.release(*leases);
      }));
}

Outcome get(const RequestContext& context, wire::Get message, const Arrival& arrival) {
  if (message.room.size() != message.keys.size())
    return refused("a Get needs one buffer size per key");
  const Nanos until = later(arrival.now, std::max<Nanos>(0, message.wait_ns));
  if (!context.store->any_demoted(message.keys, false))
    return get_until(context, message, arrival.now);
  return on_another_thread([context, message = std::move(message), until] {
    return get_until(context, message, until);
  });
}

Outcome read(const RequestContext& context, const wire::Read& message) {
  if (message.stride != 0 && (message.bytes == 0 || message.bytes > message.stride ||
                              message.first > message.stride - message.bytes))
    return refused("a Read's range must lie within its stride");
  LocalTransport& store = *context.store;
  const auto leases = context.store->session().leases(message.lease);
  if (leases != nullptr && (message.first_item > leases->items.size() ||
                            message.room.size() > leases->items.size() - message.first_item))
    return refused("a read of more blocks than are leased");
  if (leases == nullptr || !store.session().begin_read(*leases)) {
    wire::Blocks gone;
    gone.blocks.assign(message.room.size(), {Status::kUnavailable, 0, 0, {}});
    return answer_with(gone);
  }
  const ByteRange range{message.first, message.bytes, message.stride};
  for (size_t i = 0; i < message.room.size(); ++i) {
    const auto& item = leases->items[message.first_item + i];
    if (!item || !range.cuts_parts(item->length, item->part_bytes)) continue;
    store.end_read(*leases);
    return refused("a Read must cover whole parts of a block");
  }
  return answer(blocks_of(context, *leases, message.first_item, message.room, range,
                          message.confirms,
                          [context, leases] { context.store->end_read(*leases); }));
}

Outcome release(const RequestContext& context, const wire::Release& message) {
  const auto leases = context.store->session().leases(message.lease);
  wire::Released answered;
  answered.held = leases != nullptr && context.store->release(*leases) == Released::kHeld;
  Reply reply = reply_with(answered);
  reply.none = message.quiet;
  return answer(std::move(reply));
}

// ---- the rest ----------------------------------------------------------------------------------

Outcome match(const RequestContext& context, const wire::Match& message) {
  if (message.skip > message.keys.size() || message.ranks == 0)
    return refused("a Match skips more keys than it has, or has zero ranks");
  LocalTransport& store = *context.store;
  store.set_block_tokens(message.block_tokens);
  const Matched matched = store.match(message.keys, message.skip, message.ranks);
  return answer_with(wire::Matched{static_cast<uint32_t>(matched.blocks), store.version(),
                                   static_cast<uint32_t>(matched.on_disk)});
}

Outcome match_groups(const RequestContext& context, const wire::MatchGroups& message) {
  if (!fits_message(message.keys, message.groups)) return refused("malformed match of KV groups");
  context.store->set_block_tokens(message.block_tokens);
  wire::GroupsMatched matched = context.store->match_groups(message);
  matched.namespace_version = context.store->version();
  return answer_with(matched);
}

Outcome client_counters(const RequestContext& context, const wire::ClientCounters& message) {
  return context.store->try_add_counters(message) ? answer_with(wire::CountersAdded{})
                                                  : refused("malformed ClientCounters");
}

Outcome chain(const RequestContext& context, const wire::Chain& message, const Arrival& arrival) {
  if (message.depths.size() != message.keys.size())
    return refused("a Chain needs one depth per key");
  if (message.hands_over) context.store->begin_handovers();
  return answer_with(context.store->session().register_prefix(message, arrival.now));
}

Outcome explain(const RequestContext& context, const wire::Explain& message) {
  if (message.ranks == 0) return refused("an Explain needs at least one rank");
  return answer_with(context.store->explain(message.keys, message.ranks));
}

Outcome watch(const RequestContext& context, const wire::Watch& message) {
  static const uint64_t host = host_id(machine_name());
  if (message.host != host)
    return answer_with(
        wire::Watched{std::vector<uint8_t>(message.keys.size()), {}, message.seen != 0});
  wire::Watched watched = context.store->watch(message.keys);
  // A gap in the sequence numbers means that a reply was lost, so the client must resync.
  watched.resync |= watched.number != message.seen + 1;
  return answer_with(watched);
}

Outcome exists(const RequestContext& context, const wire::Exists& message) {
  const std::vector<bool> held = context.store->exists(message.keys);
  return answer_with(wire::Held{{held.begin(), held.end()}});
}

Outcome make_view(const RequestContext& context, const wire::MakeView& message) {
  const auto leases = context.store->session().leases(message.lease);
  return answer_with(wire::ViewMade{context.maps_memory && leases != nullptr &&
                                    context.store->make_view(*leases)});
}

Outcome ticket(const RequestContext& context, const wire::Ticket& message) {
  const auto leases = context.store->session().leases(message.lease);
  if (leases == nullptr) return answer_with(wire::TicketIs{});
  return answer_with(wire::TicketIs{context.store->session().ticket(*leases, message.name)});
}

Outcome complain(const RequestContext& context, const wire::Complain& message) {
  LocalTransport& store = *context.store;
  const auto leases = context.store->session().leases(message.lease);
  if (leases != nullptr && message.item < leases->items.size() && leases->items[message.item] &&
      store.session().begin_read(*leases)) {
    store.node().blocks().scrubber.check(*leases->items[message.item]);
    store.end_read(*leases);
  }
  Reply nothing;
  nothing.none = true;
  return answer(std::move(nothing));
}

// Delays the reply to a removal until the masters know of it, so that the next lookup misses. The
// wait ends at `latest`, because a slow master must not make a removal fail.
template <class Message>
Outcome reply_once_unindexed(const RequestContext& context, Message message, Nanos latest) {
  ReportRounds& rounds = context.store->node().report_rounds();
  const uint64_t round = rounds.report_removal();
  if (!rounds.delays_removal(round)) return answer_with(message);
  const Nanos until = std::min(latest, later(monotonic_now(), timing.server.removal_report));
  Outcome outcome;
  outcome.again = [context, message = std::move(message), round, until]() -> std::optional<Reply> {
    if (context.store->node().report_rounds().delays_removal(round) && monotonic_now() < until)
      return std::nullopt;
    return reply_with(message);
  };
  return outcome;
}

Outcome apply(const RequestContext& context, const wire::Apply& message, const Arrival& arrival) {
  const KeyOperation last = arrival.version < 4   ? KeyOperation::kPrefetch
                            : arrival.version < 5 ? KeyOperation::kUnkeep
                                                  : KeyOperation::kPrefetchLater;
  if (message.operation > static_cast<uint8_t>(last)) return refused("unknown operation in Apply");
  if (message.number != 0 && message.operation != static_cast<uint8_t>(KeyOperation::kUnpinOwn))
    return refused("only an unpin may be numbered");
  if (message.quiet && message.operation != static_cast<uint8_t>(KeyOperation::kTouch))
    return refused("only a touch may be quiet");
  if (message.hands_over) context.store->begin_handovers();
  Blocks& blocks = context.store->node().blocks();
  for (const BlockKey& key : message.replicas > 1 ? KeySpan(message.keys) : KeySpan())
    blocks.table.want(blocks.stripes.name(key, context.store->session().space()), message.replicas);
  if (message.owner != 0) context.store->session().set_pin_owner(message.owner);
  const auto operation = static_cast<KeyOperation>(message.operation);
  const bool unpins = operation == KeyOperation::kUnpin || operation == KeyOperation::kUnkeep;
  // A tenant's pin quota covers the whole cluster, so each node must know how much the others have
  // pinned. Exchange those totals with the master before and after pinning.
  const Tenant* const tenant = context.store->session().space().tenant.load();
  const bool pins_in_quota =
      tenant != nullptr && tenant->pinned.has_quota() &&
      (operation == KeyOperation::kPin || operation == KeyOperation::kKeep ||
       operation == KeyOperation::kUnpin || operation == KeyOperation::kUnpinOwn);
  // Before wire version 4, a client does not say how long it waits, but it allows for a put's wait.
  const Nanos index_wait = arrival.version < 4 ? timing.server.put_report : message.wait_ns / 3;
  auto work = [context, message, operation, unpins, pins_in_quota, version = arrival.version,
               latest = later(arrival.now, index_wait)] {
    Node& node = context.store->node();
    wire::Applied applied;
    // While a restarted node is restoring its old pins, an unpin request may be undone. Tell the
    // client about that risk (wire version 4 and later).
    applied.lasts = !unpins || version < 4 || !node.is_restoring();
    applied.member_records = node.replication().member_records.load();
    const bool by_key =
        unpins || operation == KeyOperation::kRemove ||
        (version >= 5 && (operation == KeyOperation::kPin || operation == KeyOperation::kUnpinOwn));
    auto* const results = by_key ? &applied.results : nullptr;
    try {
      if (pins_in_quota)
        node.report_rounds().exchange_usage(monotonic_now() + timing.server.pin_report);
      const auto run = [&] {
        applied.count = static_cast<uint32_t>(
            context.store->apply(operation, message.keys, message.wait_ns, results,
                                 {message.ttl_ns, message.soft}, &applied.soft_ttls_ns));
      };
      message.number == 0
          ? run()
          : context.store->session().run_once(message.number, message.first_open, run);
      if (pins_in_quota)
        node.report_rounds().exchange_usage(monotonic_now() + timing.server.pin_report);
    } catch (const NotJournaled&) {
      applied.lasts = false;
    }
    // A removal that has found nothing waits too, because another one may have just preceded it.
    if (operation == KeyOperation::kRemove && !message.keys.empty())
      return reply_once_unindexed(context, std::move(applied), latest);
    Reply reply = reply_with(applied);
    reply.none = message.quiet;
    return answer(std::move(reply));
  };
  const bool waits = operation != KeyOperation::kTouch && !unpins && !context.store->quick();
  return waits || pins_in_quota ? on_another_thread(std::move(work)) : work();
}

Reply listed(LocalTransport& store) {
  wire::Listed message;
  uint64_t bytes = 0;
  for (Listed& block : store.list()) {
    bytes += kKeyBytes + 14 + block.text.size();
    message.all = bytes <= wire::kBodyBytesMax - 64;
    if (!message.all) break;
    message.blocks.push_back(
        {block.key, block.length, std::move(block.text), block.pinned, block.kept});
  }
  return reply_with(message);
}

Outcome usage(const RequestContext& context, const wire::Usage&) {
  const UsageReport report = context.store->usage();
  wire::UsageIs message;
  for (const auto& [name, value] : report.counts) message.counts.push_back({name, value});
  message.pages = report.pages;
  message.health = context.store->node().health(monotonic_now());
  return answer_with(message);
}

Outcome settle(const RequestContext& context, const wire::Settle& message, const Arrival& arrival) {
  const Nanos until = later(arrival.now, message.wait_ns);
  Outcome outcome;
  outcome.again = [context, until]() -> std::optional<Reply> {
    const Nanos then = monotonic_now();
    const bool settled = context.store->settle(then);
    if (!settled && then < until) return std::nullopt;
    return reply_with(wire::Settled{settled});
  };
  return outcome;
}

Outcome leave(const RequestContext& context, const wire::Leave&) {
  context.store->end();
  return answer_with(wire::Left{});
}

Outcome verify(const RequestContext& context, const wire::Verify& message) {
  return on_another_thread([context, message] {
    const auto leases = context.store->session().leases(message.lease);
    wire::Verified verified;
    if (leases != nullptr)
      verified.statuses = context.store->verify(*leases, message.first, message.end);
    return answer_with(verified);
  });
}

Outcome clear(const RequestContext& context, const wire::Clear& message) {
  return on_another_thread([context, message] {
    try {
      LocalTransport& store = *context.store;
      if (message.of_counter)
        return answer_with(wire::Cleared{store.raise_upsert_counter(message.to)});
      return reply_once_unindexed(context, wire::Cleared{store.clear(message.to)}, kNever);
    } catch (const NotJournaled&) {
      return answer_with(wire::Cleared{context.store->version(), false});
    }
  });
}

Outcome list(const RequestContext& context, const wire::List&) {
  return on_another_thread([context] { return answer(listed(*context.store)); });
}

Outcome audit(const RequestContext& context, const wire::Audit&) {
  return on_another_thread(
      [context] { return answer_with(wire::AuditIs{context.store->audit()}); });
}

using Handler = std::function<Outcome(const RequestContext& context, std::span<const uint8_t> body,
                                      const Arrival& arrival)>;
// This array maps each message type to its handler. Only requests have handlers.
using Handlers = std::array<Handler, wire::kTypesEnd>;

// Adds `serve_one` to `handlers`. The message type is deduced from its second parameter.
template <class Argument, class... More>
void enter(Handlers& handlers, Outcome (*serve_one)(const RequestContext&, Argument, More...)) {
  using Message = std::remove_cvref_t<Argument>;
  handlers[static_cast<size_t>(Message::kType)] = [serve_one](const auto& context, auto body,
                                                              const Arrival& arrival) {
    std::optional<Message> message = wire::decode<Message>(body, arrival.version);
    if (!message) return refused("malformed message body");
    if constexpr (sizeof...(More) == 0) {
      return serve_one(context, std::move(*message));
    } else {
      return serve_one(context, std::move(*message), arrival);
    }
  };
}

Handlers* handlers_of(auto... serve_one) {
  auto* const handlers = new Handlers;
  (enter(*handlers, serve_one), ...);
  return handlers;
}

// NodeService serves one client's session at a node.
class NodeService final : public Service {
 public:
  NodeService(RequestContext context, const std::string& tenant)
      : context_(std::move(context)),
        hit_stats_(context_.store->node().hit_stats().recorder, tenant,
                   [this] { return context_.store->hit_stats(); }) {
    Node& node = context_.store->node();
    context_.store->session().maps_pool = context_.maps_memory;
    if (context_.maps_memory && node.keeps_pool())
      data_ = node.open_for_client(context_.store->session());
  }
  Outcome serve(const wire::FrameHeader& header, std::span<const uint8_t> body,
                Nanos now) override {
    if (HitStatsRequests::takes(header.type)) return hit_stats_.serve(header, now);
    return kvstore::serve(context_, header, body, now);
  }
  std::vector<int> welcome(wire::Welcome* welcome) const override {
    Node& node = context_.store->node();
    welcome->namespace_version = context_.store->version();
    welcome->lease_ns = static_cast<uint64_t>(node.limits().lease);
    welcome->pool_bytes = node.segment().bytes();
    if (!context_.maps_memory) return {};
    welcome->view_bytes_max = node.limits().view_bytes_max;
    welcome->header_bytes = node.segment().header_bytes();
    return {data_ ? data_.fd() : node.segment().data_fd(), node.segment().header_fd()};
  }
  void lost() override { context_.store->session().end_copying(); }
  bool end_if_idle() override { return context_.store->session().end_all_if_idle(); }
  void end() override {
    context_.store->node().shared_copies().forget(&context_.store->session());
    context_.store->session().end_all();
    context_.store->end();
  }

 private:
  const RequestContext context_;
  HitStatsRequests hit_stats_;
  // `data_` is this client's own descriptor for the pool, and is set only if the pool survives
  // restarts. Its file lock lets a restarted node see that the client still maps the memory.
  Descriptor data_;
};

}  // namespace

OpenService serve_node(const std::shared_ptr<Node>& node, std::shared_ptr<Exposure> exposure) {
  return [node, exposure = std::move(exposure)](const std::string& digest, const wire::Hello& hello,
                                                bool maps_memory) {
    if (!hello.tenant.empty() && hello.record == wire::kAdminToolRecord)
      throw std::length_error("at a node this needs the cluster's token, not a tenant's");
    RequestContext context{std::make_shared<LocalTransport>(node, digest, hello.part_bytes),
                           maps_memory};
    node->blocks().quotas.bind(*node->blocks().namespaces.open(digest),
                               wire::label_in(hello.record));
    node->hit_stats().open(digest, hello.record);
    if (maps_memory && hello.version_max < 3) node->keep_pages_after_death();
    context.trusted = hello.tenant.empty();
    if (exposure != nullptr) context.reader = make_reader(exposure);
    return std::make_unique<NodeService>(std::move(context), hello.tenant);
  };
}

void SinkCursor::advance(uint64_t bytes) {
  while (bytes > 0) {
    const Sink::Piece& piece = sink_.pieces[piece_];
    const uint64_t now = std::min<uint64_t>(bytes, piece.memory.size() - used_);
    if (piece.checksum != nullptr) checksum_ = crc32c(checksum_, piece.memory.data() + used_, now);
    bytes -= now;
    used_ += now;
    if (used_ < piece.memory.size()) return;
    if (piece.ends_part) {
      *piece.checksum = checksum_;
      checksum_ = 0;
    }
    ++piece_;
    used_ = 0;
  }
}

Reply refuse(wire::Why why, const std::string& message) {
  Reply reply = reply_with(wire::Refusal{why, message});
  reply.closes = true;
  return reply;
}

Outcome serve(const RequestContext& context, const wire::FrameHeader& header,
              std::span<const uint8_t> body, Nanos now) {
  // `handlers` is never freed, because other threads may still use it while the process exits.
  static const Handlers& handlers = *handlers_of(
      match, exists, serve_reserve, serve_reserve_more, serve_write, serve_commit, serve_put,
      lookup, redeem, get, read, release, make_view, ticket, verify, complain, apply, clear, list,
      usage, audit, leave, settle, serve_reach, serve_fetch, serve_pull, serve_drain, explain,
      watch, chain, match_groups, client_counters, serve_share);
  const bool carries = header.type == wire::Type::kWrite || header.type == wire::Type::kPut;
  if (!carries && header.payload_bytes > 0) return refused("this message type takes no payload");
  const auto type = static_cast<size_t>(header.type);
  if (type >= handlers.size() || !handlers[type])
    return refused("this message type is not a request to a node");
  // Use plain LRU for old clients. They cannot tell us which blocks a decode engine is about to
  // read, so adaptive eviction might drop those blocks too early.
  if (header.version < 3) context.store->evict_by_lru(UINT16_MAX);
  return handlers[type](context, body, {now, header.payload_bytes, header.version});
}

}  // namespace kvstore
