// Transport is the interface to a store, whether that is a node in this process, a node in another
// process, or a cluster.
//
// A put reserves space, writes the blocks, and then commits or aborts them. A get looks up and
// leases the blocks, reads them, and then releases the leases.
//
// Transport combines five smaller interfaces. Prefer the smallest that fits: for example, code that
// only reads blocks should take a GetCalls. All virtual methods are pure, so the compiler catches a
// transport that lacks one.
//
// Threads: any thread may use a transport, and no call needs the GIL. A call returns only after its
// copies finish. A put may also wait for free space until its deadline.
//
// Ownership: a transport owns a session on the node. end() closes the session after all calls in
// progress have returned.
//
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

using Memories = std::vector<BlockMemory>;  // Each element is the caller's memory for one block.

// The Traffic struct holds the state that all background transfers of one client share.
struct Traffic {
  std::atomic<uint32_t> loads{0};  // `loads` counts the queued and running loads.
  // A save becomes urgent when a caller waits for it. While any save is urgent, loads lose their
  // priority over saves.
  std::atomic<uint32_t> urgent_saves{0};
  std::atomic<Nanos> last_progress{0};  // Every transfer updates this time after each chunk.
};

// Sharing says that several processes, such as the ranks of an MLA model, read the same blocks at
// about the same time. A remote block then crosses the network once (node_client/shared_reads.h).
struct Sharing {
  uint16_t reader = 0, readers = 1;  // This process is the number `reader` of them.
};

class WholeGet;  // get_in_steps.h defines this class.

// CallLimits holds the deadline and the cancellation flag of one call.
struct CallLimits {
  Nanos deadline = kNever;
  const std::atomic<bool>* cancelled = nullptr;
  bool waits = true;  // If set, a put waits for space until the deadline.
  // `traffic` is required if `yield_until` or `idle_timeout` is set.
  Traffic* traffic = nullptr;
  Nanos yield_until = 0;   // Until this time, loads have priority over this save.
  Nanos idle_timeout = 0;  // If not zero, the call times out after this long without progress.
  // One request may load this many bytes from SSD (0 means no limit). If a batch of blocks needs
  // more, the node loads none, and the client retries in smaller batches (get_in_steps.h).
  uint64_t ssd_bytes_max = 0;
  // If this request is part of a larger get, `whole_get` holds all the keys of that get. They are
  // needed to mark the blocks as recently used.
  WholeGet* whole_get = nullptr;
  std::optional<size_t> path{};  // A slice names its network path here (slices.h).
  Sharing sharing{};

  // Returns the limits for copying a put's data. If the put used up its timeout while it waited for
  // space, it gets a little extra time (timing.call.late_commit).
  CallLimits for_copy() const;
  // Returns the limits for the next request of a large transfer. If there is an idle timeout,
  // recent progress extends the deadline.
  CallLimits for_chunk() const;
  bool must_yield() const {
    return yield_until != 0 && traffic->loads.load(std::memory_order_relaxed) > 0 &&
           traffic->urgent_saves.load(std::memory_order_relaxed) == 0 &&
           monotonic_now() < yield_until;
  }
  bool defers() const { return ssd_bytes_max != 0 && waits; }
  void yield_to_loads() const;
  void note_progress() const;  // Restarts the no-progress timeout of all background transfers.
  bool passed() const {
    return deadline != kNever && monotonic_now() > deadline &&
           (idle_timeout == 0 || for_chunk().passed());
  }
  // After cancelling a put, the caller may reuse its buffers. The put must then stop committing.
  bool is_cancelled() const { return cancelled != nullptr && cancelled->load(); }
  bool stopped() const { return is_cancelled() || Interrupt::look(); }
};

// Returns kCancelled or kTimedOut if the call must stop, and kOk otherwise.
inline Status early_end(const CallLimits& limits) {
  if (limits.stopped()) return Status::kCancelled;
  return limits.passed() ? Status::kTimedOut : Status::kOk;
}

// A call may have to wait for DRAM while evicted blocks are written to SSD. This function returns
// true after a quarter of the call's timeout. The node then drops evicted blocks without writing
// them.
inline bool demotion_is_overdue(Nanos began, Nanos deadline) {
  return monotonic_now() >= began + (std::max(deadline, began) - began) / 4;
}

// A ByteRange selects bytes [first, first + bytes) of each block. A read can also repeat the range
// every `stride` bytes. For example, {0, 10, 100} reads the first 10 bytes of every 100, and
// concatenates them.
struct ByteRange {
  uint64_t first = 0;
  uint64_t bytes = UINT64_MAX;  // The default extends to the end of the block.
  // If nonzero, the range repeats every `stride` bytes. A partial stride at the end of the block is
  // ignored. REQUIRES: first + bytes <= stride, unless `stride` is zero.
  uint64_t stride = 0;
  // Returns the offset at which the range ends in a block of `length` bytes.
  // REQUIRES: length > first.
  uint64_t end(uint64_t length) const { return bytes >= length - first ? length : first + bytes; }
  uint64_t num_ranges(uint64_t length) const { return stride == 0 ? 1 : length / stride; }
  ByteRange nth(uint64_t range) const { return {first + range * stride, bytes}; }
  // Returns how many bytes the range selects from a block of this length.
  uint64_t size(uint64_t length) const {
    return stride == 0 ? end(length) - first : length / stride * bytes;
  }
  // Returns whether the range starts or ends inside one of the block's checksummed parts. Such a
  // range cannot be verified on its own.
  bool cuts_parts(uint64_t length, uint64_t part_bytes) const {
    return first % part_bytes != 0 || stride % part_bytes != 0 ||
           (first < length && end(length) != length && bytes % part_bytes != 0);
  }
};

inline constexpr const char* kPutTimedOut =
    "not all bytes were sent to the node in time; a longer timeout= helps where the network is "
    "slow";

struct PutOutcome {
  static PutOutcome all(size_t blocks, Status status, std::string message = {}) {
    return {std::vector(blocks, status), true, false, std::move(message)};
  }
  std::vector<Status> statuses;
  bool parent_held = true;
  bool stale = false;
  std::string message;
  // If true, the stored blocks are already visible to lookups from every host.
  bool visible = true;
  uint32_t replicas = 1;       // At least this many nodes hold each block.
  std::string device_error{};  // This message is empty unless the GPU failed.
  std::string node{};  // In a cluster, `node` is the address of the node with the first replica.
  NodeLoad load{};     // `load` says how full a remote node is after the put.
  // Call this when a put is cancelled. Blocks that were still waiting for free memory get
  // kCancelled instead of kOutOfSpace.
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
  // A get stops if a destination buffer is too small. This field then holds the buffer's index and
  // the required size.
  std::optional<std::pair<size_t, uint64_t>> too_small;
  // If set, the lease ended before the read finished. The node may still be healthy.
  bool revoked = false;
  std::string device_error{};
  // If set, some misses are blocks that the node has on SSD, but did not deliver in time.
  bool left_on_ssd = false;
  void fail(size_t block, Status status) {
    statuses[block] = status;
    bytes[block] = 0;
  }
  // Copies one chunk's results into this outcome, starting at block index `first`.
  void merge(size_t first, const GetOutcome& part);
  // Copies the result at index `item` of `part` to index `block` of this outcome.
  void merge(size_t block, const GetOutcome& part, size_t item);
};

struct Matched {
  size_t blocks = 0;   // `blocks` is the length of the stored prefix.
  size_t on_disk = 0;  // on_disk counts the matched blocks that are on SSD.
  // In a cluster, each entry has a node's address and the number of leading blocks that it holds.
  std::vector<std::pair<std::string, size_t>> by_node;
};

enum class KeyOperation : uint8_t {
  kRemove,
  kTouch,
  kPin,
  kUnpin,
  kKeep,
  kPrefetch,
  // kUnkeep releases a persistent pin, and leaves other pins in place. It needs wire version 4.
  kUnkeep,
  // kUnpinOwn releases only a pin held by the caller's session. It needs wire version 5.
  kUnpinOwn,
  // kPrefetchLater loads blocks from SSD in the background. It needs wire version 5.
  kPrefetchLater
};

// PinLimit gives a pin a time limit (node/timed_pins.h).
struct PinLimit {
  Nanos ttl = 0;  // Zero means that the pin never expires.
  bool soft = false;
};

struct Removed {
  size_t count = 0;
  // Each key has one byte of flags (see wire::Applied). Nodes before wire version 4 return none.
  std::vector<uint8_t> results{};
  // `reached` is a fingerprint of the nodes that handled the request: the sum of their random ids.
  uint64_t reached = 0;
  std::vector<Nanos> soft_ttls_ns{};  // wire::Applied describes this list.
};
class AllNodes;  // cluster_client/all_nodes.h defines this class.

struct Listed {
  BlockKey key;
  uint64_t length;
  std::string text;
  bool pinned;
  bool kept;  // If set, the block has a persistent pin.
};

// A UsageReport holds a node's counters, named as in Python's `Usage`.
struct UsageReport {
  std::vector<std::pair<std::string, uint64_t>> counts;
  std::string pages;
};

// A PathReport describes one of several network paths to a node (see `kvstore.NetworkPath`).
struct PathReport {
  std::string node, address, nic, state, near;
  uint64_t sent_bytes = 0, received_bytes = 0, failures = 0;
};

// Endpoint has the calls that concern the connection to a store: its properties, its settings and
// its shutdown.
class Endpoint {
 public:
  virtual ~Endpoint() = default;
  virtual const char* name() const = 0;
  virtual std::string reason() const = 0;  // Explains why shared memory is not in use.
  virtual bool local() const = 0;          // Returns whether the node is in this process.
  virtual bool quick() const = 0;  // Returns true if metadata calls, such as match(), never block.
  virtual uint32_t version() = 0;  // Returns the newest known version of the namespace.
  virtual uint64_t pool_bytes() = 0;
  virtual uint64_t view_bytes_max() = 0;
  virtual Loans& loans() = 0;
  // Prepares for transfers to and from this GPU by page-locking the pools on this host.
  // REQUIRES: Device::prepare() has succeeded.
  virtual void use_gpu(const Device& device) = 0;
  // Describes how GPU blocks are transferred. The text is empty before use_gpu().
  virtual std::string gpu_path() = 0;
  virtual std::vector<PathReport> paths() = 0;
  // Marks this client as a prefill engine. Whenever the client gets or puts a block, the store then
  // expects a decode engine to read that block soon.
  virtual void begin_handovers() = 0;
  // Asks old servers to evict this client's blocks by LRU. Their adaptive policy could evict one KV
  // group of a prompt, which makes the other groups useless. A server is old if its wire version is
  // below `before_wire`.
  virtual void evict_by_lru(uint16_t before_wire) = 0;
  // Sets the number of tokens per block, for the hit statistics.
  virtual void set_block_tokens(uint32_t tokens) = 0;
  // Wakes the calls that are waiting, so that each can check whether it has been cancelled.
  virtual void wake() = 0;
  virtual void end() = 0;
};

class PutCalls {
 public:
  virtual ~PutCalls() = default;
  // Reserves space for the blocks, writes them and commits them. If `request.version` is 0, the
  // blocks go into the namespace's current version, which changes with each clear().
  virtual PutOutcome put(const PutRequest& request, const Memories& blocks,
                         const CallLimits& limits) = 0;
  virtual std::shared_ptr<GrantBatch> reserve(const PutRequest& request,
                                              const CallLimits& limits) = 0;
  // Retries the blocks that found no space. If limits.waits is set, it tries until the deadline.
  virtual void reserve_more(GrantBatch& grants, bool chain, const CallLimits& limits) = 0;
  // Writes the given byte range of every block that has a reserved slot.
  // REQUIRES: the range is aligned to checksum boundaries.
  virtual Status write(GrantBatch& grants, const Memories& blocks, ByteRange range,
                       const CallLimits& limits) = 0;
  // Makes blocks [0, end) of a put visible to readers, and aborts the rest. The last argument is
  // the status to report for the aborted blocks.
  virtual PutOutcome commit(GrantBatch& grants, size_t end, Status otherwise) = 0;
  // Writes whole blocks and commits what was written. A transport may overlap the two steps.
  virtual PutOutcome write_and_commit(GrantBatch& grants, const Memories& blocks,
                                      const CallLimits& limits) = 0;

  // A transport can use this as its put(). It calls reserve(), reserve_more() and
  // write_and_commit() in turn.
  PutOutcome put_in_steps(const PutRequest& request, const Memories& blocks,
                          const CallLimits& limits);
  // This helper implements write_and_commit() by calling write() and then commit().
  PutOutcome write_then_commit(GrantBatch& grants, const Memories& blocks,
                               const CallLimits& limits);
};

class GetCalls {
 public:
  virtual ~GetCalls() = default;
  // Looks up, reads and releases the blocks.
  // REQUIRES: `range` either covers the whole block or has a nonzero stride.
  virtual GetOutcome get(KeySpan keys, const Memories& blocks, ByteRange range,
                         const CallLimits& limits) = 0;
  virtual std::shared_ptr<LeaseBatch> lookup(KeySpan keys, size_t skip, bool run) = 0;
  // Reads leased blocks [first, first + blocks.size()). REQUIRES: the range has no stride.
  virtual GetOutcome read(LeaseBatch& leases, size_t first, const Memories& blocks, ByteRange range,
                          const CallLimits& limits) = 0;
  virtual Released release(LeaseBatch& leases) = 0;
  // Lets the caller read the leased blocks without copying them. Returns false if the leases have
  // ended, or if zero-copy reads would tie up too much of the node's memory.
  virtual bool make_view(LeaseBatch& leases) = 0;
  virtual std::vector<std::span<uint8_t>> view(const LeaseBatch& leases, size_t item) = 0;
  virtual std::vector<Status> verify(LeaseBatch& leases) = 0;  // Checks each block's checksums.
  virtual Id ticket(LeaseBatch& leases) = 0;
  virtual std::shared_ptr<LeaseBatch> redeem(const Id& ticket) = 0;
};

// KeyCalls has the calls that take keys but transfer no block bytes to or from the caller.
class KeyCalls {
 public:
  virtual ~KeyCalls() = default;
  // Returns how many consecutive blocks are stored, starting at index `skip`. A block counts only
  // if every tensor-parallel rank has stored it. The LRU order does not change.
  virtual Matched match(KeySpan keys, size_t skip, uint16_t ranks) = 0;
  virtual std::vector<bool> exists(KeySpan keys) = 0;
  // Returns whether each key is stored. Unlike exists(), it also detects that the namespace has
  // been cleared. Throws system_error if no server can be reached.
  virtual std::vector<bool> match_each(KeySpan keys) = 0;
  // Finds a prompt's stored blocks in every KV group, and the tensor-parallel size that each block
  // was written with (group_match.h). Throws system_error if no server can be reached.
  virtual wire::GroupsMatched match_groups(const wire::MatchGroups& question) = 0;
  // Sends the client's hit statistics to the server, without waiting for a reply. Does nothing if
  // the server is older than wire version 4.
  virtual void add_client_counters(wire::ClientCounters client_counters) = 0;
  // Reports where the matched prefix ends, and why. The hit statistics do not count this call.
  virtual wire::Explained explain(KeySpan keys, uint16_t ranks) = 0;
  // Returns each key's tier (DRAM or SSD) on this host, and the tier changes since the last call.
  // REQUIRES: one caller at a time.
  virtual wire::Watched watch(KeySpan keys) = 0;
  // Applies the operation to the keys, and returns how many stored blocks it applied to.
  virtual size_t apply(KeyOperation operation, KeySpan keys) = 0;
  // Pins the blocks with a time limit, and returns how many were pinned.
  virtual size_t pin_for(KeySpan keys, PinLimit limit) = 0;
  virtual Removed remove(KeySpan keys) = 0;
  virtual AllNodes* all_nodes() = 0;  // Returns null unless the store is a cluster.
  // Asks a cluster to copy the blocks to the given node. If `node` is empty, the cluster creates
  // any missing replicas instead. Returns how many blocks have the requested copies by the
  // deadline.
  virtual size_t replicate(KeySpan keys, const std::string& node, const CallLimits& limits) = 0;
};

// Throws the error that replicate() gives on a single node.
[[noreturn]] void throw_not_a_cluster();

// AdminCalls has the calls that apply to a whole namespace or node.
class AdminCalls {
 public:
  virtual ~AdminCalls() = default;
  // Drops all the namespace's blocks by raising its version, and returns the new version. The
  // argument is the version to set, or zero for the next one.
  virtual uint32_t clear(uint32_t to) = 0;
  virtual std::vector<Listed> list() = 0;
  virtual UsageReport usage() = 0;
  virtual wire::HitStatsReply hit_stats() = 0;
  virtual std::string audit() = 0;
  virtual bool settle(Nanos deadline) = 0;
  // Returns the keys that were evicted since the last call. Only a store inside this process can
  // log them, so a remote store returns none.
  virtual std::vector<BlockKey> take_evicted() = 0;
};

class Transport : public Endpoint,
                  public PutCalls,
                  public GetCalls,
                  public KeyCalls,
                  public AdminCalls {
 public:
  // read_counts collects the client's hit statistics. The transport's callers must update it after
  // each lookup or read.
  ReadCounts read_counts{*this};
};

// ---- calls in chunks

// A transfer without a GPU restarts its idle timeout after every chunk of this size.
inline constexpr uint64_t kProgressBytes = uint64_t{16} << 20;

// Returns the end index of the chunk that starts at block `first`. The chunk has as many blocks as
// fit into `bytes_max`, but at least one.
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
// Returns a put request for blocks [first, end) only. The keys of the earlier blocks stay in the
// request, to identify the prefix.
PutRequest slice(const PutRequest& request, size_t first, size_t end);

// A large put is split into chunks of consecutive blocks. Given the index of a chunk's first
// block, a ChunkEnd callback returns the index after its last.
using ChunkEnd = std::function<size_t(size_t first)>;
using PutChunk =
    std::function<PutOutcome(const PutRequest& chunk, size_t first, size_t end, const CallLimits&)>;
// Splits a large put into several smaller puts, so that a timeout does not lose the blocks that
// were already sent. If an error ends the put early, the unsent blocks are reported as failed too.
PutOutcome put_in_chunks(const PutRequest& request, const CallLimits& limits,
                         const ChunkEnd& end_of, const PutChunk& put_chunk);

// This callback reads consecutive blocks from the store into `blocks`, starting at index `first`.
using Fetch = std::function<GetOutcome(size_t first, const Memories& blocks, const CallLimits&)>;

// NotJournaled is thrown when a node has removed blocks but could not persist the removal, so a
// restart could bring them back.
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
