// NodeClient is the Transport to one node in another process. It sends the protocol's messages, and
// a DataPath moves the block bytes.
//
// Most methods without CallLimits time out after ClientOptions::timeout. If the node does not
// answer and the return type cannot express that, the method throws system_error.
// Threads: all methods are thread-safe.
#pragma once

#include <memory>
#include <optional>
#include <string>
#include <vector>

#include "connection/exchange.h"
#include "memory/copier.h"
#include "node_client/failure_history.h"
#include "node_client/session_pins.h"
#include "transfer/slices.h"

namespace kvstore {

class NodeClient;

// Reservations and leases are valid only in the session that created them. In the two structs
// below, `incarnation` identifies that session.
struct RemoteGrants : GrantBatch {
  uint64_t incarnation = 0;
};
struct RemoteLeases : LeaseBatch {
  uint64_t incarnation = 0;
  std::vector<Checksums> parts;      // This vector owns the checksums of the leased blocks.
  std::shared_ptr<Mapping> mapping;  // The mapping is null unless memory is shared.
  bool viewed = false;
};

// A DataPath moves blocks between the caller's memory and a node, over shared memory, TCP or UCX.
// Subclasses must implement write() and read(), and may override other methods with faster
// versions. See Transport for what the methods of the same name do.
class DataPath {
 public:
  explicit DataPath(NodeClient& client);
  virtual ~DataPath() = default;
  virtual const char* name() const = 0;
  virtual std::string reason() const { return session_.reason(); }

  // Returns whether the blocks are small enough to be sent inside one Put message.
  virtual bool inlines(const Memories& blocks) const {
    return total_bytes(blocks) <= wire::kInlineBytesMax;
  }
  virtual PutOutcome put(const PutRequest& request, const Memories& blocks,
                         const CallLimits& limits);
  // Sends the blocks without first waiting for the node to reserve space, which saves a round trip.
  // Returns nullopt if the caller must do a normal put instead.
  virtual std::optional<PutOutcome> put_without_grant(const PutRequest&, const Memories&,
                                                      const CallLimits&) {
    return std::nullopt;
  }
  virtual PutOutcome write_and_commit(RemoteGrants& grants, const Memories& blocks,
                                      const CallLimits& limits);
  virtual Status write(RemoteGrants& grants, const Memories& blocks, ByteRange range,
                       const CallLimits& limits) = 0;

  // Cuts a get or read into slices, each of which is one call of the two methods below. If `staged`
  // is set, each slice passes through a buffer in host memory.
  virtual Slicing slices(const Memories& blocks, bool staged, const CallLimits& limits);
  virtual GetOutcome get(std::span<const BlockKey> keys, const Memories& blocks, ByteRange range,
                         const CallLimits& limits);
  virtual GetOutcome read(const RemoteLeases& leases, size_t first, const Memories& blocks,
                          ByteRange range, const CallLimits& limits) = 0;
  // Returns whether a single read() can fetch several evenly spaced pieces of a block.
  // REQUIRES: the pieces are aligned to the block's checksum boundaries.
  virtual bool reads_strides(const RemoteLeases&, ByteRange) const { return false; }
  // Checks in shared memory whether the leased blocks are still in place. Returns nullopt if memory
  // is not shared; the caller must then ask the node.
  virtual std::optional<bool> still_held(const RemoteLeases&) const { return std::nullopt; }
  virtual bool can_view(const RemoteLeases&) const { return false; }
  // Returns whether write(), get() and read() accept blocks on this GPU. If not, the caller stages
  // them in host memory.
  virtual bool takes_gpu(const Device&, ByteRange) { return false; }
  virtual std::string gpu_path(const Device& device) const {
    return device.describe("through pinned buffers, reordered on the GPU");
  }

 protected:
  NodeClient& client_;
  NodeSession& session_;
};

std::unique_ptr<DataPath> make_shm_path(NodeClient& client);
std::unique_ptr<DataPath> make_tcp_path(NodeClient& client);
std::unique_ptr<DataPath> make_ucx_path(NodeClient& client);

class NodeClient final : public Transport, public std::enable_shared_from_this<NodeClient> {
 public:
  // A client that uses the node without a master (`is_direct`) tells the node of lasting failures.
  NodeClient(std::shared_ptr<NodeSession> session, std::shared_ptr<Copier> copier,
             bool is_direct = false);
  ~NodeClient() override { session_->end(); }

  const char* name() const override {
    return session_->handshake_done() ? path().name() : "none yet";
  }
  std::string reason() const override { return path().reason(); }
  bool local() const override { return false; }
  bool quick() const override { return false; }
  // There is nothing to do here, because a blocked call notices its cancellation by polling.
  void wake() override {}
  uint32_t version() override { return session_->version(); }
  uint64_t pool_bytes() override { return session_->pool_bytes(); }
  uint64_t view_bytes_max() override { return session_->view_bytes_max(); }
  Loans& loans() override { return loans_; }
  void use_gpu(const Device& device) override { session_->use_gpu(device); }
  void begin_handovers() override { session_->hands_over.store(true); }
  void evict_by_lru(uint16_t before_wire) override { session_->evict_by_lru(before_wire); }
  void set_block_tokens(uint32_t tokens) override { session_->block_tokens.store(tokens); }
  std::string gpu_path() override {
    return session_->gpu() == nullptr ? "" : path().gpu_path(*session_->gpu());
  }
  std::vector<PathReport> paths() override { return session_->paths(); }

  PutOutcome put(const PutRequest& request, const Memories& blocks,
                 const CallLimits& limits) override;
  std::shared_ptr<GrantBatch> reserve(const PutRequest& request, const CallLimits& limits) override;
  void reserve_more(GrantBatch& grants, bool chain, const CallLimits& limits) override;
  Status write(GrantBatch& grants, const Memories& blocks, ByteRange range,
               const CallLimits& limits) override;
  PutOutcome commit(GrantBatch& grants, size_t end, Status otherwise) override {
    return commit_by({}, static_cast<RemoteGrants&>(grants), end, otherwise);
  }
  PutOutcome write_and_commit(GrantBatch& grants, const Memories& blocks,
                              const CallLimits& limits) override {
    return path_for(blocks).write_and_commit(static_cast<RemoteGrants&>(grants), blocks, limits);
  }

  GetOutcome get(std::span<const BlockKey> keys, const Memories& blocks, ByteRange range,
                 const CallLimits& limits) override {
    return noted(get(keys, blocks, range, limits, nullptr));
  }
  // If `near` is not null, the blocks pass through that node of this host (shared_reads.h).
  GetOutcome get(KeySpan keys, const Memories& blocks, ByteRange range, const CallLimits& limits,
                 NodeClient* near);
  Matched match(std::span<const BlockKey> keys, size_t skip, uint16_t ranks) override;
  wire::GroupsMatched match_groups(const wire::MatchGroups& question) override;
  wire::Explained explain(KeySpan keys, uint16_t ranks) override;
  wire::Watched watch(KeySpan keys) override;
  std::vector<bool> exists(std::span<const BlockKey> keys) override;
  // Unlike the call above, this one may wait longer than a prefix match.
  std::vector<bool> exists(KeySpan keys, const Deadline& wait);
  std::vector<bool> match_each(std::span<const BlockKey> keys) override;
  std::shared_ptr<LeaseBatch> lookup(std::span<const BlockKey> keys, size_t skip,
                                     bool run) override;
  GetOutcome read(LeaseBatch& leases, size_t first, const Memories& blocks, ByteRange range,
                  const CallLimits& limits) override;
  Released release(LeaseBatch& leases) override;
  bool make_view(LeaseBatch& leases) override;
  std::vector<std::span<uint8_t>> view(const LeaseBatch& leases, size_t item) override;
  std::vector<Status> verify(LeaseBatch& leases) override;
  Id ticket(LeaseBatch& leases) override { return ticket(leases, {}); }
  // Returns an id (a ticket) with which another process can use these leases. From wire version 2
  // on, the caller can suggest the id by passing `name`.
  Id ticket(LeaseBatch& leases, const Id& name);
  std::shared_ptr<LeaseBatch> redeem(const Id& ticket) override;

  size_t apply(KeyOperation operation, std::span<const BlockKey> keys) override;
  Removed remove(KeySpan keys) override;
  AllNodes* all_nodes() override {
    require_handshake();
    return nullptr;
  }
  size_t replicate(KeySpan, const std::string&, const CallLimits&) override {
    require_handshake();
    throw_not_a_cluster();
  }
  // Asks the node to apply an operation, such as a removal, to the keys. The caller must check the
  // reply's `lasts` flag. If that flag is false, a node restart could undo the operation.
  wire::Applied try_apply(KeyOperation operation, KeySpan keys, uint64_t* incarnation = nullptr,
                          PinLimit limit = {});
  size_t pin_for(KeySpan keys, PinLimit limit) override;
  // Pins blocks on the node. The caller must add the result to its SessionPins, so that a later
  // unpin can find these pins.
  SessionPins::Pinned pin(KeySpan keys, size_t* count, PinLimit limit);
  // Marks the blocks as used, and returns how many the node holds, or zero if it does not answer.
  size_t touch(std::span<const BlockKey> keys, const CallLimits& limits);
  // Asks the node to mark a prompt's prefix as used and to remember its keys for later puts.
  // Returns an empty reply if the node does not answer.
  wire::Chained chain(wire::Chain message, const CallLimits& limits);
  uint32_t clear(uint32_t to) override;
  // Raises the node's upsert counter to at least `to`, and returns the new value. This counter lets
  // a node detect that values were overwritten while it was offline.
  uint32_t raise_upsert_counter(uint32_t to);
  std::vector<Listed> list() override;
  UsageReport usage() override;
  void add_client_counters(wire::ClientCounters client_counters) override {
    session_->queue_counters(std::move(client_counters), !session_->answers());
  }
  wire::HitStatsReply hit_stats() override;
  std::string audit() override;
  bool settle(Nanos deadline) override;
  std::vector<BlockKey> take_evicted() override { return {}; }
  void end() override;

  bool has_put() const { return has_put_.load(std::memory_order_relaxed); }
  // Returns when the node last answered a put that it could report to no master.
  Nanos unreported_put_at() const { return unreported_put_at_.load(std::memory_order_relaxed); }

  // ---- methods that the data paths call
  NodeSession& session() const { return *session_; }
  Copier& copier() const { return *copier_; }
  // Returns the deadline for transferring blocks. A call without a deadline gets a default one.
  Deadline copy_wait(const CallLimits& limits) const;
  // Returns the deadline for a request with little or no payload.
  Deadline reply_wait(const CallLimits& limits) const;
  // Puts small blocks in one message, and larger ones with separate reserve, write and commit
  // steps.
  PutOutcome put_chunk(const PutRequest& request, const Memories& blocks, const CallLimits& limits);
  // Prepares a put. Returns the put's state, and a Reserve message for the caller to send.
  std::pair<std::shared_ptr<RemoteGrants>, wire::Reserve> begin_put(const PutRequest& request,
                                                                    const CallLimits& limits);
  bool take_granted(RemoteGrants& grants, Io io, wire::Granted granted) const;
  PutOutcome commit_by(const CallLimits& limits, RemoteGrants& grants, size_t end,
                       Status otherwise);
  // Builds a put's outcome from the node's reply to the commit of blocks [0, end).
  PutOutcome finish_put(RemoteGrants& grants, size_t end, Io io, wire::PutDone done);
  // Returns whether a load's request that has ended with `io` should be repeated. That is so if its
  // own wait has timed out, while other slices made progress and the node still answers.
  bool waits_again(Io io, const CallLimits& limits) const {
    return io == Io::kTimedOut && limits.idle_timeout != 0 && !limits.passed() &&
           session_->answers();
  }
  std::shared_ptr<RemoteLeases> lease_for_load(std::span<const BlockKey> keys,
                                               const CallLimits& limits, Io* failed,
                                               bool counts = true);
  // The node copies a block to a host that reads it often. It counts this read if `counts` is set.
  std::shared_ptr<RemoteLeases> lease(std::span<const BlockKey> keys, size_t skip, bool run,
                                      const Deadline& wait, Io* failed, bool view = false,
                                      uint64_t ssd_bytes_max = 0, bool counts = true);
  // Asks the node to check a block whose checksum did not match here.
  void complain(const RemoteLeases& leases, size_t item);
  // Returns the DataPath in use: shared memory or the network. The result can change after a
  // reconnection.
  DataPath& path() const { return session_->shares_memory() ? *shm_path_ : *network_path_; }
  DataPath& shm_path() const { return *shm_path_; }

 private:
  // These two methods record whether a call has failed, and return its outcome.
  PutOutcome noted(PutOutcome outcome);
  GetOutcome noted(GetOutcome outcome);
  DataPath& path_for(const Memories& blocks) const;
  bool must_stage(const Memories& blocks, ByteRange range);
  GetOutcome get_slice(KeySpan keys, const Memories& blocks, ByteRange range, bool staged,
                       const CallLimits& limits);
  template <class Answer, class Message>
  Answer request(const Message& message, bool retry, Nanos timeout = 0,
                 uint64_t* incarnation = nullptr);
  // Connects to the server if the client has never done so. After that, the client knows whether
  // the server is a node or a master. Throws if the server does not answer.
  void require_handshake() {
    if (!session_->handshake_done()) usage();
  }
  Nanos match_timeout() const;
  Nanos scan_timeout() const;
  [[noreturn]] void fail(Io io) const;
  wire::Reserve reserve_message(const PutRequest& request, const CallLimits& limits);
  PutOutcome put_inline(const PutRequest& request, const Memories& blocks,
                        const CallLimits& limits);
  PutOutcome outcome_of(wire::PutDone done, uint64_t incarnation);
  std::shared_ptr<RemoteLeases> leases_of(wire::Leased answer, uint64_t incarnation);

  const std::shared_ptr<NodeSession> session_;
  const std::shared_ptr<Copier> copier_;  // The clients of all nodes in a cluster share one copier.
  const std::unique_ptr<DataPath> shm_path_;
  const std::unique_ptr<DataPath> network_path_;
  const bool is_direct_;
  FailureHistory failed_puts_, failed_loads_;
  Loans loans_;
  // The client tags its time-limited pins with this random id, so that it can still release them
  // after reconnecting.
  const uint64_t pin_owner_ = random_id().low | 1;
  std::atomic<uint64_t> num_inline_puts_{0};
  std::atomic<bool> has_put_{false};
  std::atomic<Nanos> unreported_put_at_{kLongAgo};
  SessionPins pins_;  // In a cluster, pins_ stays empty because ClusterClient tracks the pins.
  std::atomic<uint64_t> views_{0};  // views_ counts the open leases of zero-copy views.
  // views_likely_ is true if the caller's last read was zero-copy. The next lookup then requests
  // zero-copy access in advance, to save a round trip.
  std::atomic<bool> views_likely_{false};
  std::atomic<uint64_t> watch_seen_{0};
  std::atomic<bool> ended_{false};
};

// Sends a request that needs wire version 3 or later. Throws system_error on failure.
template <class Answer>
Answer ask_wire3(NodeSession& session, const auto& message) {
  if (session.handshake_done() && session.wire_version() < 3) {
    throw std::system_error(
        std::make_error_code(std::errc::operation_not_supported),
        "this node or master is older than 0.3, and does not support this call; upgrade it");
  }
  Answer answer;
  if (!session.handshake_done() ||
      session.ask(message, &answer, session.default_wait(), true) != Io::kDone) {
    throw std::system_error(std::make_error_code(std::errc::not_connected),
                            "nobody answers: " + session.last_error());
  }
  return answer;
}

// Fetches the hit statistics, after sending this client's pending counters so that they are
// included.
wire::HitStatsReply ask_hit_stats(NodeSession& session);

Status status_of(Io io);
wire::Commit commit_message(const GrantBatch& grants, size_t end, Status otherwise);
// Returns how long a node may wait for its SSD. The SSD gets 75% of the time until the deadline,
// and the rest is left for sending the reply.
inline Nanos ssd_wait(const Deadline& wait) {
  return std::max<Nanos>(0, wait.deadline - monotonic_now()) / 4 * 3;
}

}  // namespace kvstore
