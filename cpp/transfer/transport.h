// The calls of a store, whether its node is in this process, in another one, or is a cluster.
//
//   put: reserve → write → commit | abort          get: lookup → read → release
//
// A Transport is five interfaces. Code that needs only one of them takes that one.
// No virtual method has a default, so a transport that lacks a new call does not compile.
// Threads: any. A call blocks while it copies, and a put also waits for room until its deadline.
//   No call needs the GIL.
// Owns: a session at the node. end() ends it once the calls under way have returned.
// REQUIRES (all calls): keys.size() <= kBatchBlocksMax; blocks.size() == keys.size() - skip.
#pragma once

#include <algorithm>
#include <atomic>
#include <cstdint>
#include <functional>
#include <memory>
#include <optional>
#include <span>
#include <string>
#include <system_error>
#include <utility>
#include <vector>

#include "gpu/device.h"
#include "memory/block_memory.h"
#include "memory/loans.h"
#include "transfer/batches.h"
#include "transfer/read_counts.h"
#include "values/interrupt.h"
#include "wire/wire_chains.h"
#include "wire/wire_hit_stats.h"

namespace kvstore {

using Memories = std::vector<BlockMemory>;  // the caller's memory of each block of a call

// What the background transfers of one store know of each other.
struct Traffic {
  std::atomic<uint32_t> loads{0};         // queued or running
  std::atomic<uint32_t> urgent_saves{0};  // unfinished saves that a thread has waited for
  std::atomic<Nanos> last_progress{0};    // when any transfer last finished a chunk
};

class WholeGet;  // (get_in_steps.h)

// The deadline and the cancellation of one call.
struct CallLimits {
  Nanos deadline = kNever;
  const std::atomic<bool>* cancelled = nullptr;
  bool waits = true;           // A put waits for room until the deadline.
  Traffic* traffic = nullptr;  // REQUIRES: it is set if one of the next two is.
  Nanos yield_until = 0;       // A save pauses for loads until then.
  Nanos idle_timeout = 0;      // If set, the deadline is this long after the last progress.
  // If it is set, a get defers the blocks on SSD when they exceed it or find no DRAM (get_in_steps.h).
  uint64_t ssd_bytes_max = 0;
  WholeGet* whole_get = nullptr;  // A user's get sets it for all its chunks and nodes.

  // Returns the limits for copying: blocks that were granted by the deadline get timing.call.late_commit more.
  CallLimits for_copy() const;
  // Returns the limits of a chunk that begins now. Its own deadline is fixed.
  CallLimits for_chunk() const;
  bool must_yield() const {
    return yield_until != 0 && traffic->loads.load(std::memory_order_relaxed) > 0 &&
           traffic->urgent_saves.load(std::memory_order_relaxed) == 0 &&
           monotonic_now() < yield_until;
  }
  bool defers() const { return ssd_bytes_max != 0 && waits; }
  void yield_to_loads() const;
  void note_progress() const;  // It moves the deadline of every transfer with an idle timeout.
  bool passed() const {
    return deadline != kNever && monotonic_now() > deadline &&
           (idle_timeout == 0 || for_chunk().passed());
  }
  // A put then commits nothing more, since its caller may have changed the bytes already.
  bool is_cancelled() const { return cancelled != nullptr && cancelled->load(); }
  bool stopped() const { return is_cancelled() || Interrupt::look(); }
};

// Returns kCancelled or kTimedOut if the call is over, else kOk.
inline Status early_end(const CallLimits& limits) {
  if (limits.stopped()) return Status::kCancelled;
  return limits.passed() ? Status::kTimedOut : Status::kOk;
}

// A put waits a quarter of its time for a tier that is behind. Then it evicts without demoting.
inline bool disk_is_late(Nanos began, Nanos deadline) {
  return monotonic_now() >= began + (std::max(deadline, began) - began) / 4;
}

// Bytes [first, first + bytes) of each block: all of it, or some parts. With a stride, it is those
// bytes of every whole stride of the block, one range after the other; only reads take a stride.
struct ByteRange {
  uint64_t first = 0;
  uint64_t bytes = UINT64_MAX;  // to the end of the block
  uint64_t stride = 0;          // REQUIRES: it is zero, or at least first + bytes.
  // REQUIRES: the block is longer than `first`.
  uint64_t end(uint64_t length) const { return bytes >= length - first ? length : first + bytes; }
  uint64_t num_ranges(uint64_t length) const { return stride == 0 ? 1 : length / stride; }
  ByteRange nth(uint64_t range) const { return {first + range * stride, bytes}; }
  // Returns how many bytes of a block of this length it names.
  uint64_t size(uint64_t length) const {
    return stride == 0 ? end(length) - first : length / stride * bytes;
  }
  // Checksums are of whole parts.
  bool cuts_parts(uint64_t length, uint64_t part_bytes) const {
    return first % part_bytes != 0 || stride % part_bytes != 0 ||
           (first < length && end(length) != length && bytes % part_bytes != 0);
  }
};

inline constexpr const char* kPutTimedOut =
    "not all bytes had gone to the node in time; a longer timeout= helps where the network is slow";

struct PutOutcome {
  static PutOutcome all(size_t blocks, Status status, std::string message = {}) {
    return {std::vector(blocks, status), true, false, std::move(message)};
  }
  std::vector<Status> statuses;
  bool parent_held = true;
  bool stale = false;
  std::string message;
  bool visible = true;         // A match on any host finds the blocks now.
  uint32_t replicas = 1;       // nodes that hold each of them, at least
  std::string device_error{};  // It is set if the blocks' GPU failed.
  std::string node{};          // in a cluster: the address of the node that took the first copy
  NodeLoad load{};             // of a node in another process, after the put
  // Marks the blocks that were waiting for room as cancelled.
  void cancel_rest() {
    std::ranges::replace(statuses, Status::kOutOfSpace, Status::kCancelled);
    message.clear();
  }
};

struct GetOutcome {
  static GetOutcome all(size_t blocks, Status status, bool revoked = false) {
    return {std::vector(blocks, status), std::vector<uint64_t>(blocks), {}, revoked};
  }
  std::vector<Status> statuses;
  std::vector<uint64_t> bytes;
  // If an item's memory is too small, nothing is read; this is the item and its block's length.
  std::optional<std::pair<size_t, uint64_t>> too_small;
  bool revoked = false;  // The lease had ended before the read. The node may well be healthy.
  std::string device_error{};
  void fail(size_t block, Status status) {
    statuses[block] = status;
    bytes[block] = 0;
  }
  // Takes over the outcome of the blocks from `first` on.
  void merge(size_t first, const GetOutcome& part);
  // Takes over the outcome of one block, which is `item` of the part.
  void merge(size_t block, const GetOutcome& part, size_t item);
};

struct Matched {
  size_t blocks = 0;                                    // of the leading run
  size_t on_disk = 0;                                   // of these, in the SSD tier
  std::vector<std::pair<std::string, size_t>> by_node;  // in a cluster: how far each node holds it
};

// kUnkeep, of wire 4, ends only the pin that belongs to no session. kUnpinOwn, of wire 5, ends only
// one of the caller's session. kPrefetchLater, of wire 5, leaves the blocks to node/prefetcher.h.
enum class KeyOperation : uint8_t {
  kRemove,
  kTouch,
  kPin,
  kUnpin,
  kKeep,
  kPrefetch,
  kUnkeep,
  kUnpinOwn,
  kPrefetchLater
};

// The time limit of a pin (node/timed_pins.h).
struct PinLimit {
  Nanos ttl = 0;  // Zero stands for a pin without a limit.
  bool soft = false;
};

struct Removed {
  size_t count = 0;
  std::vector<uint8_t> results{};  // as in wire::Applied; nodes before wire 4 give none
  uint64_t reached =
      0;  // In a cluster it is the sum of the epochs of the nodes that have applied it.
};
class AllNodes;  // (client/all_nodes.h)

struct Listed {
  BlockKey key;
  uint64_t length;
  std::string text;
  bool pinned;
  bool kept;  // Its pin belongs to no session.
};

// A node's counters, under the names that Python's `Usage` has.
struct UsageReport {
  std::vector<std::pair<std::string, uint64_t>> counts;
  std::string pages;
};

// One network path to a node that has several, as `kvstore.NetworkPath` describes it.
struct PathReport {
  std::string node, address, nic, state, near;
  uint64_t sent_bytes = 0, received_bytes = 0, failures = 0;
};

// What is known of the connection to a node, and how it ends.
class Endpoint {
 public:
  virtual ~Endpoint() = default;
  virtual const char* name() const = 0;
  virtual std::string reason() const = 0;  // why the node's memory is not shared
  virtual bool local() const = 0;          // The node is in this process.
  virtual bool quick() const = 0;          // A call without a copy never blocks.
  virtual uint32_t version() = 0;          // the namespace's newest that is known here
  virtual uint64_t pool_bytes() = 0;
  virtual uint64_t view_bytes_max() = 0;
  virtual Loans& loans() = 0;
  // Says that blocks on this GPU will come, so that pools on this host are pinned ahead of them.
  // All calls take such blocks (BlockMemory::gpu). REQUIRES: the device is prepared.
  virtual void use_gpu(const Device& device) = 0;
  virtual std::string gpu_path() = 0;  // Describes how they move; it is empty before use_gpu().
  virtual std::vector<PathReport> paths() = 0;
  // Says that from now on another client is about to read the chains that this one gets or puts.
  virtual void begin_handovers() = 0;
  // Says that its chains are of use only together, so the adaptive policy leaves them to LRU. That
  // holds for the nodes and masters before this wire version.
  virtual void evict_by_lru(uint16_t before_wire) = 0;
  virtual void set_block_tokens(uint32_t tokens) = 0;  // that a matched key stands for
  virtual void wake() = 0;  // Makes sleeping calls check `cancelled` again.
  virtual void end() = 0;
};

class PutCalls {
 public:
  virtual ~PutCalls() = default;
  // Does all steps. A version of 0 stands for the one that the node has.
  virtual PutOutcome put(const PutRequest& request, const Memories& blocks,
                         const CallLimits& limits) = 0;
  virtual std::shared_ptr<GrantBatch> reserve(const PutRequest& request,
                                              const CallLimits& limits) = 0;
  // Tries again for items that found no room, until the deadline if the call waits.
  virtual void reserve_more(GrantBatch& grants, bool chain, const CallLimits& limits) = 0;
  // Writes the range of every granted item. REQUIRES: the range consists of whole parts.
  virtual Status write(GrantBatch& grants, const Memories& blocks, ByteRange range,
                       const CallLimits& limits) = 0;
  // Commits the granted items before `end`, and aborts the others with the status `otherwise`.
  virtual PutOutcome commit(GrantBatch& grants, size_t end, Status otherwise) = 0;
  // Writes whole blocks and commits what was written. A transport may overlap the two steps.
  virtual PutOutcome write_and_commit(GrantBatch& grants, const Memories& blocks,
                                      const CallLimits& limits) = 0;

  // These two implement put() and write_and_commit() by the single steps above.
  PutOutcome put_in_steps(const PutRequest& request, const Memories& blocks,
                          const CallLimits& limits);
  PutOutcome write_then_commit(GrantBatch& grants, const Memories& blocks,
                               const CallLimits& limits);
};

class GetCalls {
 public:
  virtual ~GetCalls() = default;
  // Does all steps. REQUIRES: the range is the whole block, or has a stride.
  virtual GetOutcome get(KeySpan keys, const Memories& blocks, ByteRange range,
                         const CallLimits& limits) = 0;
  virtual std::shared_ptr<LeaseBatch> lookup(KeySpan keys, size_t skip, bool run) = 0;
  // Fills items [first, first + blocks.size()). REQUIRES: the range has no stride.
  virtual GetOutcome read(LeaseBatch& leases, size_t first, const Memories& blocks, ByteRange range,
                          const CallLimits& limits) = 0;
  virtual Released release(LeaseBatch& leases) = 0;
  // Turns the leases into views. It fails if views hold too much already, or the leases have ended.
  virtual bool make_view(LeaseBatch& leases) = 0;
  virtual std::vector<std::span<uint8_t>> view(const LeaseBatch& leases, size_t item) = 0;
  virtual std::vector<Status> verify(LeaseBatch& leases) = 0;  // Checks each block's checksums.
  virtual Id ticket(LeaseBatch& leases) = 0;
  virtual std::shared_ptr<LeaseBatch> redeem(const Id& ticket) = 0;
};

// The calls that name blocks and move none of the caller's bytes.
class KeyCalls {
 public:
  virtual ~KeyCalls() = default;
  // Counts the leading run after `skip` and touches nothing. With several ranks, a block counts if
  // all its shards are stored.
  virtual Matched match(KeySpan keys, size_t skip, uint16_t ranks) = 0;
  virtual std::vector<bool> exists(KeySpan keys) = 0;
  // Answers as `exists` does, for a scheduler that uses it in place of `match`: it also refreshes
  // version(), and it throws system_error if nobody could be asked.
  virtual std::vector<bool> match_each(KeySpan keys) = 0;
  // Matches all KV groups, ranks and tensor-parallel sizes (group_match.h). It throws as match_each.
  virtual wire::GroupsMatched match_groups(const wire::MatchGroups& question) = 0;
  // Adds to the hit counts, without waiting for the server. One before wire 4 is told nothing.
  virtual void add_client_counters(wire::ClientCounters client_counters) = 0;
  // Says where the leading run ends, and why. Unlike a match, it is not counted.
  virtual wire::Explained explain(KeySpan keys, uint16_t ranks) = 0;
  // Returns the keys' tiers on this host, and the keys whose tier there has changed since the last
  // call. REQUIRES: one caller at a time.
  virtual wire::Watched watch(KeySpan keys) = 0;
  virtual size_t apply(KeyOperation operation, KeySpan keys) = 0;  // Returns how many were stored.
  virtual size_t pin_for(KeySpan keys, PinLimit limit) = 0;  // Returns how many it has pinned.
  virtual Removed remove(KeySpan keys) = 0;
  virtual AllNodes* all_nodes() = 0;  // Returns null unless the store is a cluster.
  // Has a cluster copy the blocks to the node at this address, or without one until they have their
  // replicas, and waits until the deadline. Returns how many are there then.
  virtual size_t replicate(KeySpan keys, const std::string& node, const CallLimits& limits) = 0;
};

// A single node answers replicate() with this error.
[[noreturn]] void throw_not_a_cluster();

// The calls about a whole namespace or node.
class AdminCalls {
 public:
  virtual ~AdminCalls() = default;
  // Raises the namespace's version by one, or to `to` if that is not zero. Returns the version.
  virtual uint32_t clear(uint32_t to) = 0;
  virtual std::vector<Listed> list() = 0;
  virtual UsageReport usage() = 0;
  virtual wire::HitStatsReply hit_stats() = 0;
  virtual std::string audit() = 0;
  virtual bool settle(Nanos deadline) = 0;
  virtual std::vector<BlockKey> take_evicted() = 0;  // Only an embedded store logs evictions.
};

class Transport : public Endpoint,
                  public PutCalls,
                  public GetCalls,
                  public KeyCalls,
                  public AdminCalls {
 public:
  ReadCounts read_counts{*this};  // Whoever makes a user's calls tells it of them.
};

// ---- calls in chunks

// A call with an idle timeout makes progress each time this much host memory has moved.
inline constexpr uint64_t kProgressBytes = uint64_t{16} << 20;

// Returns the end of the longest run of blocks from `first` on that has at most `bytes_max`; the
// run has at least one block.
size_t chunk_end(std::span<const uint64_t> lengths, size_t first, uint64_t bytes_max);
std::vector<uint64_t> lengths_of(const Memories& blocks);
uint64_t total_bytes(const Memories& blocks);

template <class T>
std::vector<T> slice(const std::vector<T>& all, size_t first, size_t end) {
  return {all.begin() + static_cast<ptrdiff_t>(first), all.begin() + static_cast<ptrdiff_t>(end)};
}
template <class T>
std::vector<T> pick(std::span<const T> all, std::span<const size_t> wanted) {
  std::vector<T> picked;
  picked.reserve(wanted.size());
  for (const size_t i : wanted) picked.push_back(all[i]);
  return picked;
}
// Returns the put of blocks [first, end); it names all keys before them as skipped.
PutRequest slice(const PutRequest& request, size_t first, size_t end);

// Puts one chunk after the other, each as a put of its own, so that a deadline cuts off only the
// last. `end_of` says where the chunk that begins at `first` ends. The blocks behind a chunk that
// failed are not tried and get its status.
using ChunkEnd = std::function<size_t(size_t first)>;
using PutChunk =
    std::function<PutOutcome(const PutRequest& chunk, size_t first, size_t end, const CallLimits&)>;
PutOutcome put_in_chunks(const PutRequest& request, const CallLimits& limits,
                         const ChunkEnd& end_of, const PutChunk& put_chunk);

// Fills the blocks of a call from `first` on, as GetCalls::get or read do.
using Fetch = std::function<GetOutcome(size_t first, const Memories& blocks, const CallLimits&)>;

// Gets one chunk after the other, until the call is over.
using GetChunk = std::function<GetOutcome(size_t first, size_t end, const CallLimits&)>;
GetOutcome get_in_chunks(size_t num_blocks, const CallLimits& limits, const ChunkEnd& end_of,
                         const GetChunk& get_chunk);

// Thrown by a removal or a clear that a restart of the node would undo.
struct NotJournaled : std::system_error {
  explicit NotJournaled(const std::string& nodes = "")
      : std::system_error(
            std::make_error_code(std::errc::io_error),
            "the blocks are gone for now, but the SSD tier's journal cannot be written" +
                (nodes.empty() ? "" : " at " + nodes) +
                " and a restart may bring them back; call again when the disk works, or start the "
                "node without that disk") {}
};

}  // namespace kvstore
