// This file handles two requests. Another node sends Pull to copy blocks from this node. An
// operator sends Drain to have this node's blocks copied elsewhere before it stops.
#include <algorithm>
#include <utility>

#include "server/replies.h"
#include "values/timing.h"

namespace kvstore {
namespace {

// While another node copies blocks from this node, a Lending object protects them from eviction.
struct Lending {
  explicit Lending(std::shared_ptr<LocalTransport> from)
      : store(std::move(from)), change(store->node()) {}
  ~Lending() {
    for (const LentBlock& block : blocks) store->node().blocks().replicas.end_loan(block);
    store->node().room_freed();
  }
  Lending(const Lending&) = delete;
  Lending& operator=(const Lending&) = delete;

  // Reads blocks from the SSD into temporary buffers. Loading them into the DRAM cache would evict
  // other blocks.
  void read_ssd(Nanos deadline) {
    std::vector<TierBlock> wanted;
    std::vector<size_t> whose;
    from_ssd.resize(blocks.size());
    for (size_t i = 0; i < blocks.size(); ++i) {
      if (const std::optional<TierBlock>& found = blocks[i].demoted) {
        wanted.push_back(*found);
        whose.push_back(i);
      }
    }
    if (wanted.empty()) return;
    const auto take = [&](size_t i, std::span<const uint8_t> bytes, Checksums parts) {
      blocks[whose[i]].about.parts = std::move(parts);
      from_ssd[whose[i]].assign(bytes.begin(), bytes.end());
    };
    store->node().promoter().read(wanted, deadline, take);
  }

  const std::shared_ptr<LocalTransport> store;
  const RoomChange change;
  std::vector<LentBlock> blocks;
  // from_ssd[i] has the bytes of blocks[i]. It is empty if the block is in DRAM or its read failed.
  std::vector<std::vector<uint8_t>> from_ssd;
};

Outcome lend(const RequestContext& context, const wire::Pull& message) {
  Node& node = context.store->node();
  const auto lending = std::make_shared<Lending>(context.store);
  const Nanos now = monotonic_now();
  const uint64_t bytes_max =
      std::clamp<uint64_t>(message.bytes_max, 1, node.replication().pull_bytes());
  wire::Pulled pulled;
  uint64_t bytes = 0;
  for (size_t counted = 0; pulled.keys < message.keys.size() && bytes < bytes_max;) {
    node.blocks().replicas.lend(message.keys[pulled.keys++], now, &lending->blocks);
    while (counted < lending->blocks.size()) bytes += lending->blocks[counted++].about.length;
  }
  lending->read_ssd(now + timing.copies.pull_ssd);
  std::vector<std::span<const uint8_t>> payload;
  for (size_t i = 0; i < lending->blocks.size(); ++i) {
    const LentBlock& block = lending->blocks[i];
    const uint64_t length = block.about.length;
    if (block.demoted && lending->from_ssd[i].size() != length) continue;
    pulled.blocks.push_back(block.about);
    if (block.demoted) payload.emplace_back(lending->from_ssd[i]);
    for_each_piece(node.segment().data(), block.extents, 0, length, length,
                   [&](uint64_t, std::span<uint8_t> piece, bool) { payload.emplace_back(piece); });
  }
  pulled.pause = node.replication().pace(bytes, now);
  const bool by_rdma =
      message.confirms && message.by_rdma && reads_pool_directly(context) && !payload.empty() &&
      std::ranges::none_of(lending->blocks, [](auto& block) { return block.demoted.has_value(); });
  if (by_rdma) {
    for (const auto piece : std::exchange(payload, {}))
      pulled.extents.push_back(
          {static_cast<uint64_t>(piece.data() - node.segment().data()), piece.size()});
  }
  Reply reply = reply_with(pulled);
  reply.lent = message.confirms;
  reply.payload = std::move(payload);
  reply.sent = [held = lending]() mutable { held.reset(); };
  return answer(std::move(reply));
}

}  // namespace

Outcome serve_pull(const RequestContext& context, wire::Pull message) {
  if (message.keys.size() > wire::kOrderKeysMax) return refused("a Pull has too many keys");
  if (context.store->quick()) return lend(context, message);
  return on_another_thread(
      [context, message = std::move(message)] { return lend(context, message); });
}

Outcome serve_drain(const RequestContext& context, const wire::Drain& message) {
  Node& node = context.store->node();
  if (!node.replication().joined())
    return answer_with(wire::Draining{{wire::DrainStage::kNoMaster}});
  if (message.dry_run) {
    if (message.action == wire::Drain::Action::kBegin) node.replication().begin_dry_run();
    node.report_rounds().wake();
    const ReplicationState::DryRun dry_run = node.replication().dry_run();
    return answer_with(wire::Draining{{dry_run.stage}, dry_run.result});
  }
  if (message.action == wire::Drain::Action::kBegin)
    node.replication().begin_drain(Replicas::Scope::kAll);
  if (message.action == wire::Drain::Action::kCancel) node.replication().cancel_drain();
  node.report_rounds().wake();
  return answer_with(wire::Draining{node.replication().drain().progress});
}

}  // namespace kvstore
