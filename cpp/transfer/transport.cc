#include "transfer/transport.h"

#include <chrono>
#include <thread>
#include "values/timing.h"

namespace kvstore {
namespace {

constexpr std::chrono::microseconds kYieldPoll{500};

void append(PutOutcome chunk, PutOutcome* all) {
  if (all->statuses.empty()) {
    *all = std::move(chunk);
    return;
  }
  all->statuses.insert(all->statuses.end(), chunk.statuses.begin(), chunk.statuses.end());
  all->stale |= chunk.stale;
  all->visible &= chunk.visible;
  all->replicas = std::min(all->replicas, chunk.replicas);
  if (all->message.empty()) all->message = std::move(chunk.message);
  if (chunk.load.known) all->load = chunk.load;
  if (!chunk.node.empty()) all->node = std::move(chunk.node);
}

}  // namespace

Checksums GrantBatch::Item::written() const {
  Checksums sums;
  sums.reserve(parts.size());
  for (const auto& part : parts) {
    if (!part) return {};
    sums.push_back(*part);
  }
  return sums;
}

size_t GrantBatch::num_kept(Status written) const {
  if (written == Status::kOk) return items.size();
  size_t end = 0;
  while (written == Status::kTimedOut && end < items.size() &&
         (statuses[end] != Status::kOk || !items[end].written().empty()))
    ++end;
  return end;
}

std::vector<std::span<uint8_t>> Found::pieces(uint8_t* segment) const {
  std::vector<std::span<uint8_t>> pieces;
  for_each_piece(segment, extents, 0, length, length,
                 [&](uint64_t, std::span<uint8_t> piece, bool) { pieces.push_back(piece); });
  return pieces;
}

CallLimits CallLimits::for_copy() const {
  CallLimits limits = *this;
  if (passed()) limits.deadline = for_chunk().deadline + timing.call.late_commit;
  return limits;
}

CallLimits CallLimits::for_chunk() const {
  CallLimits limits = *this;
  if (std::exchange(limits.idle_timeout, 0) != 0)
    limits.deadline = std::max(deadline, later(traffic->last_progress.load(), idle_timeout));
  return limits;
}

void CallLimits::note_progress() const {
  if (traffic != nullptr) traffic->last_progress.store(monotonic_now());
}

void CallLimits::yield_to_loads() const {
  while (must_yield() && !stopped()) std::this_thread::sleep_for(kYieldPoll);
}

void GetOutcome::merge(size_t first, const GetOutcome& part) {
  std::ranges::copy(part.statuses, statuses.begin() + static_cast<ptrdiff_t>(first));
  std::ranges::copy(part.bytes, bytes.begin() + static_cast<ptrdiff_t>(first));
  revoked |= part.revoked;
  left_on_ssd |= part.left_on_ssd;
  if (part.too_small && !too_small)
    too_small = {first + part.too_small->first, part.too_small->second};
}

void GetOutcome::merge(size_t block, const GetOutcome& part, size_t item) {
  statuses[block] = part.statuses[item];
  bytes[block] = part.bytes[item];
  revoked |= part.revoked;
  left_on_ssd |= part.left_on_ssd;
  if (part.too_small && part.too_small->first == item) too_small = {block, part.too_small->second};
}

// ---- put: reserve → write → commit | abort -----------------------------------------------------

PutOutcome PutCalls::put_in_steps(const PutRequest& request, const Memories& blocks,
                                  const CallLimits& limits) {
  const CallLimits for_room = limits.for_chunk();
  const auto grants = reserve(request, for_room);
  reserve_more(*grants, request.chain, for_room);
  PutOutcome outcome = write_and_commit(*grants, blocks, limits.for_copy());
  if (limits.stopped()) outcome.cancel_rest();
  return outcome;
}

PutOutcome PutCalls::write_then_commit(GrantBatch& grants, const Memories& blocks,
                                       const CallLimits& limits) {
  const Status written = write(grants, blocks, {}, limits);
  if (limits.is_cancelled()) return commit(grants, 0, Status::kCancelled);
  return commit(grants, grants.num_kept(written), written);
}

void throw_not_a_cluster() {
  throw std::system_error(std::make_error_code(std::errc::operation_not_supported),
                          "only a cluster replicates; connect to the address of a kvstore master");
}

// ---- calls in chunks ---------------------------------------------------------------------------

size_t chunk_end(std::span<const uint64_t> lengths, size_t first, uint64_t bytes_max) {
  uint64_t bytes = lengths[first];
  size_t end = first + 1;
  while (end < lengths.size() && bytes + lengths[end] <= bytes_max) bytes += lengths[end++];
  return end;
}

std::vector<uint64_t> lengths_of(const Memories& blocks) {
  std::vector<uint64_t> lengths;
  lengths.reserve(blocks.size());
  for (const BlockMemory& block : blocks) lengths.push_back(block.bytes());
  return lengths;
}

uint64_t total_bytes(const Memories& blocks) {
  uint64_t bytes = 0;
  for (const BlockMemory& block : blocks) bytes += block.bytes();
  return bytes;
}

PutRequest slice(const PutRequest& request, size_t first, size_t end) {
  PutRequest part = request;
  part.keys = request.keys.first(request.skip + end);
  part.skip = request.skip + first;
  if (first > 0) part.after.reset();
  part.lengths = request.lengths.subspan(first, end - first);
  if (!request.texts.empty()) part.texts = request.texts.first(part.keys.size());
  return part;
}

PutOutcome put_in_chunks(const PutRequest& request, const CallLimits& limits,
                         const ChunkEnd& end_of, const PutChunk& put_chunk) {
  const size_t count = request.lengths.size();
  PutOutcome all;
  CallLimits left = limits;
  for (size_t first = 0, end = 0; first < count; first = end) {
    end = end_of(first);
    PutRequest chunk = slice(request, first, end);
    // In a cluster, each chunk prefers the node that took the previous one.
    if (chunk.node.empty()) chunk.node = all.node;
    const CallLimits own = left.for_chunk();
    PutOutcome done = put_chunk(chunk, first, end, own);
    Status rest = done.statuses.back();
    // Stop if the node has already evicted this put's previous chunk. That means that the prompt is
    // too large for the node's memory.
    if (request.chain && first > 0 && !done.parent_held && rest <= Status::kExists)
      rest = Status::kOutOfSpace;
    append(std::move(done), &all);
    // kOk, kExists and kMiss all show that the node is answering, so restart the idle timeout.
    if (rest <= Status::kMiss) limits.note_progress();
    if (rest == Status::kOutOfSpace && !request.chain) {
      left.deadline = limits.for_chunk().for_copy().deadline;
      // The node is full. These blocks do not form a prefix, so the later ones are still worth
      // storing. Try them without waiting for space.
      left.waits = false;
      continue;
    }
    if (rest <= Status::kExists || rest == Status::kCorrupt) {
      rest = early_end(left.for_chunk());
    } else if (rest == Status::kOutcomeUnknown) {
      // The reply was lost, so this chunk may or may not be stored. The remaining blocks were never
      // sent, so report a definite failure for them.
      rest = own.passed() ? Status::kTimedOut : Status::kUnavailable;
    }
    if (rest == Status::kOk) continue;
    if (rest == Status::kTimedOut && end < count) all.message = kPutTimedOut;
    all.statuses.resize(count, rest);
    break;
  }
  return all;
}

}  // namespace kvstore
