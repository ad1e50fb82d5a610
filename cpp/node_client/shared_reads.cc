#include "node_client/shared_reads.h"

#include "transfer/copy_blocks.h"
#include "transfer/get_in_steps.h"
#include "transfer/gpu_staging.h"
#include "values/crc32c.h"
#include "wire/wire_shared_reads.h"

namespace kvstore {
namespace {

BlockKey shared_name(BlockKey key, const Found& found) {
  const std::array<uint32_t, 2> content{content_id_of(found.parts),
                                        static_cast<uint32_t>(found.length)};
  const auto bytes = std::as_bytes(std::span(content));
  for (size_t i = 0; i < bytes.size(); ++i) key.bytes[i] ^= static_cast<uint8_t>(bytes[i]);
  return key;
}

// Describes a granted slot as a target for a read. Returns nullopt if it is not within the pool.
std::optional<BlockMemory> memory_of_slot(Mapping& mapping, const GrantBatch::Item& item) {
  const auto runs = std::make_shared<BlockMemory::Runs>();
  uint64_t left = item.length;
  for (const Extent& extent : item.taken.extents) {
    if (!mapping.contains(extent)) return std::nullopt;
    const uint64_t bytes = std::min(left, extent.bytes);
    append_run(runs.get(), {extent.offset, bytes, {}});
    left -= bytes;
  }
  if (left > 0) return std::nullopt;
  return BlockMemory(reinterpret_cast<uintptr_t>(mapping.memory()), runs);
}

// A SharedSlice brings the blocks that one slice has leased into the local node's shared memory.
class SharedSlice {
 public:
  using Items = std::vector<size_t>;
  SharedSlice(NodeClient& far, NodeClient& near, KeySpan keys, const RemoteLeases& leases,
              const CallLimits& limits)
      : far_(far), near_(near), leases_(leases), limits_(limits), names_(keys.size()) {
    copies.incarnation = near.session().incarnation();
    copies.mapping = near.session().mapping(copies.incarnation);
    copies.items.resize(keys.size());
    fetched = GetOutcome::all(keys.size(), Status::kMiss);
    for (size_t i = 0; i < keys.size(); ++i) {
      if (leases.items[i]) names_[i] = shared_name(keys[i], *leases.items[i]);
    }
  }
  // Tells the node that this rank has read the copies. If the message is lost, they expire.
  void leave() {
    wire::Share message{wire::Share::Action::kLeave, {}};
    for (size_t i = 0; i < names_.size(); ++i) {
      if (copies.items[i]) message.names.push_back(names_[i]);
    }
    if (!message.names.empty())
      Exchange(near_.session(), near_.session().cleanup_wait()).send(message);
  }

  void gather() {
    Items wanted;
    for (size_t i = 0; copies.mapping != nullptr && i < names_.size(); ++i) {
      if (leases_.items[i]) wanted.push_back(i);
    }
    Nanos until = end_of_patience();
    while (!wanted.empty() && !limits_.stopped()) {
      // A waiting request holds a connection, which another slice may need in order to publish.
      const Nanos wait = std::clamp<Nanos>(until - monotonic_now(), 0, timing.call.share_slice);
      wire::Share message{wire::Share::Action::kAsk, pick<BlockKey>(names_, wanted),
                          limits_.sharing.readers, wait};
      const std::vector<wire::SharedBlock> answers = ask(message);
      Items own, coming;
      for (size_t i = 0; i < answers.size(); ++i) {
        using enum wire::SharedBlock::State;
        const wire::Slot& slot = answers[i].slot;
        if (answers[i].state == kYours) own.push_back(wanted[i]);
        if (answers[i].state == kComing) coming.push_back(wanted[i]);
        if (answers[i].state == kReady) add(wanted[i], {slot.slot, slot.generation, slot.extents});
      }
      if (!own.empty()) {
        fetch(own);
        until = end_of_patience();
      } else if (monotonic_now() >= until) {
        return;  // The blocks that are still coming have not come in time.
      }
      wanted = std::move(coming);
    }
  }

  // `copies` has an item for each block that is ready in the local node.
  RemoteLeases copies;
  // `fetched` has the remote node's status for each block that this rank has asked it for.
  GetOutcome fetched;

 private:
  Nanos time_left() const {
    return std::max<Nanos>(0, near_.copy_wait(limits_).deadline - monotonic_now());
  }
  // A stalled rank or local node must leave the time to read alone.
  Nanos end_of_patience() const { return monotonic_now() + time_left() / 3; }
  Deadline local_wait() const {
    // A cancelled load must still give back the blocks that it was to fetch, since others wait.
    if (limits_.stopped()) return {monotonic_now() + timing.call.late_commit, nullptr, nullptr};
    return {monotonic_now() + std::max(time_left() / 2, timing.call.late_commit),
            limits_.cancelled};
  }

  // Returns nothing if the local node does not answer.
  std::vector<wire::SharedBlock> ask(const wire::Share& message) {
    wire::Shared reply;
    uint64_t incarnation = 0;
    const Io io = near_.session().ask(message, &reply, local_wait(), false, &incarnation);
    if (io != Io::kDone || incarnation != copies.incarnation ||
        reply.blocks.size() != message.names.size())
      return {};
    return std::move(reply.blocks);
  }

  void add(size_t item, const Pool::Taken& taken) {
    Found& found = copies.items[item].emplace(*leases_.items[item]);
    found.slot = taken.slot;
    found.generation = taken.generation;
    found.extents = taken.extents;
  }

  // Receives these blocks into new slots of the local node, and publishes those that have arrived.
  void fetch(const Items& items) {
    wire::Share message{wire::Share::Action::kPublish, pick<BlockKey>(names_, items)};
    std::vector<uint64_t> lengths;
    for (const size_t item : items) lengths.push_back(leases_.items[item]->length);
    const auto grants = std::static_pointer_cast<RemoteGrants>(near_.reserve(
        {message.names, 0, lengths, {}, 0, false}, {local_wait().deadline, limits_.cancelled}));
    const auto target_of = [&](size_t i) {
      const bool has_slot =
          grants->statuses[i] == Status::kOk && grants->incarnation == copies.incarnation;
      return has_slot ? memory_of_slot(*copies.mapping, grants->items[i]) : std::nullopt;
    };
    for (size_t first = 0; first < items.size();) {
      Memories run;
      for (size_t i = first; i < items.size() && items[i] == items[first] + run.size(); ++i) {
        if (auto target = target_of(i)) run.push_back(std::move(*target));
      }
      if (!run.empty())
        fetched.merge(items[first], far_.path().read(leases_, items[first], run, {}, limits_));
      first += std::max<size_t>(1, run.size());
    }
    message.attempt = grants->id;
    for (const size_t item : items)
      message.arrived.push_back(fetched.statuses[item] == Status::kOk ? 1 : 0);
    const std::vector<wire::SharedBlock> answers = ask(message);
    if (answers.empty()) near_.session().queue_abort(grants->id, grants->incarnation);
    for (size_t i = 0; i < answers.size(); ++i) {
      if (answers[i].state == wire::SharedBlock::State::kReady)
        add(items[i], grants->items[i].taken);
    }
  }

  NodeClient& far_;
  NodeClient& near_;
  const RemoteLeases& leases_;
  const CallLimits& limits_;
  std::vector<BlockKey> names_;
};

// Returns whether the node that holds these copies has exited.
bool has_ended(const RemoteLeases& copies) {
  return copies.mapping != nullptr && copies.mapping->node_ended();
}

GetOutcome read_copies(NodeClient& near, const RemoteLeases& copies, const Memories& blocks,
                       ByteRange range, const CallLimits& limits) {
  GetOutcome outcome =
      read_range(copies, blocks, range, true, [&](size_t first, auto& into, ByteRange some) {
        return near.shm_path().read(copies, first, into, some, limits);
      });
  // A node's successor takes over its pool without the copies, and may reuse their slots unseen.
  const bool are_void = has_ended(copies);
  for (size_t i = 0; are_void && i < blocks.size(); ++i) {
    if (outcome.statuses[i] == Status::kOk) wipe(blocks[i]);
    outcome.fail(i, Status::kUnavailable);
  }
  outcome.revoked = false;
  return outcome;
}

}  // namespace

GetOutcome get_shared(NodeClient& far, NodeClient& near, KeySpan keys, const Memories& blocks,
                      ByteRange range, const CallLimits& limits,
                      const std::function<GetOutcome(KeySpan, const Memories&)>& get_alone) {
  if (!near.session().answers()) return get_alone(keys, blocks);
  Io io = Io::kDone;
  const auto leases = far.lease_for_load(keys, limits, &io, limits.sharing.reader == 0);
  if (leases->items.size() != keys.size())
    return GetOutcome::all(keys.size(), io == Io::kDone ? Status::kUnavailable : status_of(io));
  GetOutcome outcome = GetOutcome::all(keys.size(), Status::kMiss);
  outcome.too_small = find_too_small(*leases, 0, blocks, range);
  std::vector<size_t> left;
  if (!outcome.too_small) {
    SharedSlice shared(far, near, keys, *leases, limits);
    shared.gather();
    outcome = read_copies(near, shared.copies, blocks, range, limits);
    shared.leave();
    // A dead node's memory is freed at once, so blocks that were arriving there look corrupt.
    const bool blames_far = !has_ended(shared.copies);
    for (size_t i = 0; i < keys.size(); ++i) {
      if (!leases->items[i]) {
        outcome.fail(i, Status::kMiss);
      } else if (blames_far && shared.fetched.statuses[i] > Status::kMiss) {
        outcome.merge(i, shared.fetched, i);  // Asking the remote node again would fail again.
      } else if (outcome.statuses[i] != Status::kOk) {
        left.push_back(i);
      }
    }
  }
  for (const uint32_t item : leases->deferred) outcome.fail(item, kDeferred);
  if (leases->id != 0) far.session().send_release(leases->id, leases->incarnation);
  if (left.empty()) return outcome;
  // A request that is sent after the deadline would make the remote node look unresponsive.
  const Status early = early_end(limits);
  const GetOutcome alone = early == Status::kOk
                               ? get_alone(pick(keys, left), pick(std::span(blocks), left))
                               : GetOutcome::all(left.size(), early);
  for (size_t i = 0; i < left.size(); ++i) outcome.merge(left[i], alone, i);
  return outcome;
}

}  // namespace kvstore
