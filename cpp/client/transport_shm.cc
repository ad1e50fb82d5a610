// The node's memory is mapped here: the client copies by itself, or looks without a copy.
//
// put: reserve → copy with checksum into the granted slots → commit. get: lookup → copy and check →
//   has the slot moved meanwhile? → release, one way. A granted slot stays out of use until commit,
//   abort or this process's death; a lease that was revoked shows in the slot's generation.
#include <algorithm>

#include "client/transport_remote.h"
#include "node/copy_blocks.h"

namespace kvstore {
namespace {

// What the node says of where a block is, is believed only inside the mapping.
bool lies_in(const Mapping& mapping, const std::vector<Extent>& extents, uint64_t length) {
  uint64_t bytes = 0;
  for (const Extent& extent : extents) {
    if (!mapping.contains(extent) || extent.bytes == 0) return false;
    bytes += extent.bytes;
  }
  return bytes >= length;
}

bool readable(const RemoteLeases& leases, const Found& found) {
  return leases.mapping != nullptr && lies_in(*leases.mapping, found.extents, found.length);
}

// Nothing has taken the block's memory since it was leased.
bool unmoved(const RemoteLeases& leases, const Found& found) {
  return leases.mapping->generation(found.slot) == found.generation;
}

}  // namespace

// ---- put ---------------------------------------------------------------------------------------

Status RemoteTransport::write(GrantBatch& grants, const std::vector<BlockMemory>& blocks,
                              ByteRange range, const CallLimits& limits) {
  if (reads_memory()) return offer(grants, blocks, range, limits);
  if (!shares()) return send(grants, blocks, range, limits);
  if (std::ranges::count(grants.statuses, Status::kOk) == 0) return Status::kOk;
  const auto mapping = remote_->mapping(static_cast<RemoteGrants&>(grants).incarnation);
  if (mapping == nullptr) return Status::kUnavailable;  // the node they were granted by is gone
  const bool first_put = !mapping->has_writable();
  uint8_t* const memory = mapping->writable();
  if (memory == nullptr) return Status::kUnavailable;
  if (first_put) remote_->wake_keeper();
  for (size_t i = 0; i < grants.items.size(); ++i) {
    const auto& item = grants.items[i];
    if (grants.statuses[i] == Status::kOk && !lies_in(*mapping, item.taken.extents, item.length))
      return Status::kUnavailable;
  }
  return write_blocks(memory, copier_, grants.part_bytes, grants, blocks, range, limits);
}

// ---- get ---------------------------------------------------------------------------------------

GetOutcome RemoteTransport::get(std::span<const BlockKey> keys,
                                const std::vector<BlockMemory>& blocks, const CallLimits& limits) {
  if (!shares() && !reads_memory()) return fetch_keys(keys, blocks, limits);
  Io failed = Io::kDone;
  const auto leases = lease(keys, 0, false, patience_to_ask(limits), &failed);
  if (leases->items.size() != keys.size())
    return GetOutcome::all(keys.size(),
                           failed == Io::kDone ? Status::kUnavailable : status_of(failed));
  GetOutcome outcome = read(*leases, 0, blocks, {}, limits);
  if (leases->id != 0) remote_->tell_release(leases->id, leases->incarnation);
  return outcome;
}

GetOutcome RemoteTransport::read(LeaseBatch& batch, size_t first,
                                 const std::vector<BlockMemory>& blocks, ByteRange range,
                                 const CallLimits& limits) {
  const auto& leases = static_cast<RemoteLeases&>(batch);
  if (reads_memory()) return look(leases, first, blocks, range, limits);
  if (!shares()) return fetch_leased(leases, first, blocks, range, limits);
  GetOutcome outcome = GetOutcome::all(blocks.size(), Status::kUnavailable, true);
  if (leases.ended) return outcome;
  const auto held = std::span(leases.items).subspan(first, blocks.size());
  for (const auto& item : held) {
    if (item && !readable(leases, *item)) return outcome;
  }
  uint8_t* const memory = leases.mapping == nullptr ? nullptr : leases.mapping->readable();
  outcome = read_blocks(memory, copier_, leases, first, blocks, range, limits);
  if (outcome.too_small) return outcome;
  for (size_t i = 0; i < blocks.size(); ++i) {
    if (held[i]) look_back(leases, first + i, !unmoved(leases, *held[i]), blocks[i], i, &outcome);
  }
  return outcome;
}

// After item `leased` was copied as block i: if it has `moved` meanwhile, its lease was revoked,
// and what came may be another block's.
void RemoteTransport::look_back(const RemoteLeases& leases, size_t leased, bool moved,
                                const BlockMemory& block, size_t i, GetOutcome* outcome) {
  if (moved) {
    zero(block);
    outcome->statuses[i] = Status::kUnavailable;
    outcome->bytes[i] = 0;
    outcome->revoked = true;
  } else if (outcome->statuses[i] == Status::kCorrupt) {
    complain(leases, leased);
  }
}

Released RemoteTransport::release(LeaseBatch& batch) {
  auto& leases = static_cast<RemoteLeases&>(batch);
  if (leases.ended) return leases.revoked ? Released::kRevoked : Released::kHeld;
  leases.ended = true;
  if (shares()) {  // whether it was held until now is seen here; the node need not answer
    leases.revoked = !std::ranges::all_of(leases.items, [&](const auto& item) {
      return !item || (leases.mapping != nullptr && unmoved(leases, *item));
    });
    if (leases.id != 0) remote_->tell_release(leases.id, leases.incarnation);
  } else if (leases.id != 0) {
    wire::Released answer{false};
    if (leases.incarnation == remote_->incarnation() &&
        remote_->ask(wire::Release{leases.id, false}, &answer, remote_->patience_to_give_back(),
                     true) != Io::kDone)
      remote_->owe_release(leases.id, leases.incarnation);
    leases.revoked = !answer.held;
  }
  if (leases.kind == LeaseKind::kView) {
    if (!leases.looked_at) views_likely_.store(false);
    if (views_.fetch_sub(1) == 1 && ended_.load()) remote_->end();
  }
  return leases.revoked ? Released::kRevoked : Released::kHeld;
}

bool RemoteTransport::make_view(LeaseBatch& batch) {
  if (!shares()) return false;
  auto& leases = static_cast<RemoteLeases&>(batch);
  views_likely_.store(true);
  if (leases.ended || leases.incarnation != remote_->incarnation()) return false;
  for (const auto& item : leases.items) {
    if (item && !readable(leases, *item)) return false;
  }
  leases.looked_at = true;
  if (leases.kind == LeaseKind::kView) return true;
  wire::ViewMade answer;
  const Io io = remote_->ask(wire::MakeView{leases.id}, &answer, remote_->patience(), true);
  if (io != Io::kDone) fail(io);
  if (!answer.made) return false;
  leases.kind = LeaseKind::kView;
  views_.fetch_add(1);
  return true;
}

std::vector<std::span<uint8_t>> RemoteTransport::view(const LeaseBatch& batch, size_t item) {
  const auto& leases = static_cast<const RemoteLeases&>(batch);
  if (!leases.items[item]) return {};
  return leases.items[item]->pieces(leases.mapping->readable());
}

}  // namespace kvstore
