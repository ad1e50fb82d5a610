// The node is another process.
//
// Every call but put, get, write and read is one message and its answer (transport_remote.cc). How
// bytes move depends on the node's first answer: where its memory is mapped here, the client copies
// by itself, or looks without a copy (transport_shm.cc); else they go through sockets
// (transport_tcp.cc). Calls without limits of their own wait as long as RemoteOptions::timeout;
// those whose result has no room for "could not ask" throw system_error.
#pragma once

#include <memory>
#include <mutex>
#include <string>
#include <vector>

#include "client/remote.h"
#include "memory/copier.h"
#include "node/transport.h"

namespace kvstore {

// What a node has granted or leased over a wire, and in which of its lives.
struct RemoteGrants : GrantBatch {
  uint64_t incarnation = 0;
  std::shared_ptr<Transport> home;  // in a cluster: the node that has granted
};
struct RemoteLeases : LeaseBatch {
  uint64_t incarnation = 0;
  std::vector<std::vector<uint32_t>> parts;  // what the items' `parts` point to
  std::shared_ptr<Mapping> mapping;          // shm: where the blocks are
  bool looked_at = false;                    // without a copy
};

// Memory on a device that cards reach (GPUDirect).
struct DirectMemory {
  std::unique_ptr<DeviceMemory> memory;
  std::unique_ptr<Fabric::Region> region;  // ends before the memory does
  bool used = false;
};

class RemoteTransport final : public Transport,
                              public std::enable_shared_from_this<RemoteTransport> {
 public:
  RemoteTransport(std::shared_ptr<Remote> remote, unsigned copy_threads);
  ~RemoteTransport() override;

  const char* name() const override {
    if (!remote_->met()) return "none yet";
    return shares() ? "shm" : reads_memory() ? "ucx" : "tcp";
  }
  std::string reason() const override;
  bool local() const override { return false; }
  bool answers() const { return remote_->answers(); }
  bool nobody_there() const { return remote_->nobody_there(); }
  uint32_t version() override { return remote_->version(); }
  uint64_t pool_bytes() override { return remote_->pool_bytes(); }
  uint64_t view_bytes_max() override { return remote_->view_bytes_max(); }
  Loans& loans() override { return loans_; }
  std::shared_ptr<const DeviceMemory> direct(const Device& device) override;

  PutOutcome put(const PutRequest& request, const std::vector<BlockMemory>& blocks,
                 const CallLimits& limits) override;
  std::shared_ptr<GrantBatch> reserve(const PutRequest& request, const CallLimits& limits) override;
  bool reserve_more(GrantBatch& grants, bool chain, const CallLimits& limits) override;
  Status write(GrantBatch& grants, const std::vector<BlockMemory>& blocks, ByteRange range,
               const CallLimits& limits) override;
  PutOutcome commit(GrantBatch& grants, size_t end, Status otherwise) override;

  GetOutcome get(std::span<const BlockKey> keys, const std::vector<BlockMemory>& blocks,
                 const CallLimits& limits) override;
  Matched match(std::span<const BlockKey> keys, size_t skip, uint16_t ranks) override;
  std::vector<bool> exists(std::span<const BlockKey> keys) override;
  std::vector<bool> match_each(std::span<const BlockKey> keys) override;
  std::shared_ptr<LeaseBatch> lookup(std::span<const BlockKey> keys, size_t skip,
                                     bool run) override;
  GetOutcome read(LeaseBatch& leases, size_t first, const std::vector<BlockMemory>& blocks,
                  ByteRange range, const CallLimits& limits) override;
  Released release(LeaseBatch& leases) override;
  bool make_view(LeaseBatch& leases) override;
  std::vector<std::span<uint8_t>> view(const LeaseBatch& leases, size_t item) override;
  std::vector<Status> verify(LeaseBatch& leases) override;
  Id ticket(LeaseBatch& leases) override;
  std::shared_ptr<LeaseBatch> redeem(const Id& ticket) override;

  size_t apply(KeyOperation operation, std::span<const BlockKey> keys) override;
  uint32_t clear(uint32_t to) override;
  std::vector<Listed> list() override;
  UsageReport usage() override;
  std::string audit() override;
  bool settle(Nanos deadline) override;
  std::vector<BlockKey> take_evicted() override { return {}; }

  void wake() override {}  // waits look at `cancelled` every few milliseconds
  void end() override;

 private:
  bool shares() const { return remote_->shares_memory(); }
  bool reads_memory() const { return remote_->options().way == Way::kUcx; }  // over UCX
  // Throws system_error where the node cannot be asked.
  template <class Answer, class Message>
  Answer asked(const Message& message, bool again, uint64_t* incarnation = nullptr,
               Nanos wait = 0) {
    Patience patience = remote_->patience();
    if (wait > 0) patience.deadline = monotonic_now() + wait;
    Answer answer;
    const Io io = remote_->ask(message, &answer, patience, again, incarnation);
    if (io != Io::kDone) fail(io);
    return answer;
  }
  // The same for a match, which nobody waits long for.
  template <class Answer, class Message>
  Answer located(const Message& message, uint64_t* incarnation = nullptr) {
    if (remote_->silent()) fail(Io::kLost);
    return asked<Answer>(message, true, incarnation, remote_->options().locate);
  }
  static constexpr const char* kLateWords =
      "not all bytes had gone to the node in time; a longer timeout= helps where the network is "
      "slow";
  Nanos long_wait() const;  // for what walks through the whole table
  [[noreturn]] void fail(Io io) const;
  // A call told not to wait, or whose time is over, still moves what it was granted; not for ever.
  Patience patience_of(const CallLimits& limits) const;
  // What the node may take of it for a disk: the answer needs the rest.
  static Nanos for_disk(const Patience& patience) {
    return std::max<Nanos>(0, patience.deadline - monotonic_now()) / 4 * 3;
  }
  // For what moves few bytes, or none: without a deadline as long as any call.
  Patience patience_to_ask(const CallLimits& limits) const {
    Patience patience = patience_of(limits);
    if (limits.deadline == kNever) patience.deadline = remote_->patience().deadline;
    return patience;
  }

  // ---- memory on a GPU
  std::unique_ptr<DirectMemory> make_direct(const Device& device, Window& window);
  const DirectMemory* direct_at(const std::vector<BlockMemory>& blocks) const;

  // ---- put
  uint64_t put_step(const CallLimits& limits) const;
  void zero_held(std::span<const BlockKey> keys, std::span<uint64_t> to_send,
                 const CallLimits& limits);
  PutOutcome put_at_once(const PutRequest& request, const std::vector<BlockMemory>& blocks,
                         const CallLimits& limits);
  PutOutcome put_in_steps(const PutRequest& request, const std::vector<BlockMemory>& blocks,
                          const CallLimits& limits);
  PutOutcome put_inline(const PutRequest& request, const std::vector<BlockMemory>& blocks,
                        const CallLimits& limits);
  PutOutcome write_and_commit(GrantBatch& grants, const std::vector<BlockMemory>& blocks,
                              const CallLimits& limits);
  PutOutcome commit_by(Nanos deadline, GrantBatch& grants, size_t end, Status otherwise);
  wire::Commit commit_message(const GrantBatch& grants, size_t end, Status otherwise) const;
  PutOutcome finish_put(GrantBatch& grants, size_t end, Io io, wire::PutDone done);
  PutOutcome outcome_of(wire::PutDone done, uint64_t incarnation);
  bool take_granted(GrantBatch& grants, Io io, wire::Granted granted) const;
  Status send(GrantBatch& grants, const std::vector<BlockMemory>& blocks, ByteRange range,
              const CallLimits& limits);
  Io send_items(Link& link, GrantBatch& grants, std::span<const uint32_t> items,
                const std::vector<BlockMemory>& blocks, ByteRange range, const Patience& patience);

  Status offer(GrantBatch& grants, const std::vector<BlockMemory>& blocks, ByteRange range,
               const CallLimits& limits);
  struct Pass;
  Status offer_direct(Window& window, const DirectMemory& memory, GrantBatch& grants,
                      const std::vector<BlockMemory>& blocks, const CallLimits& limits);
  Status offer_some(Window& window, GrantBatch& grants, const Pass& pass,
                    const std::vector<BlockMemory>& blocks, const CallLimits& limits);

  // ---- get
  GetOutcome look(const RemoteLeases& leases, size_t first, const std::vector<BlockMemory>& blocks,
                  ByteRange range, const CallLimits& limits);
  void look_direct(const RemoteLeases& leases, size_t first, const std::vector<BlockMemory>& blocks,
                   ByteRange range, const CallLimits& limits, GetOutcome* outcome);
  void look_at_some(const RemoteLeases& leases, size_t first, const Pass& pass,
                    const std::vector<BlockMemory>& blocks, const CallLimits& limits,
                    GetOutcome* outcome);
  std::shared_ptr<RemoteLeases> lease(std::span<const BlockKey> keys, size_t skip, bool run,
                                      const Patience& patience, Io* failed, bool view = false);
  std::shared_ptr<RemoteLeases> leases_of(wire::Leased answer, uint64_t incarnation);
  void complain(const RemoteLeases& leases, size_t item);
  void look_back(const RemoteLeases& leases, size_t leased, bool moved, const BlockMemory& block,
                 size_t i, GetOutcome* outcome);
  GetOutcome fetch_keys(std::span<const BlockKey> keys, const std::vector<BlockMemory>& blocks,
                        const CallLimits& limits);
  GetOutcome fetch_leased(const RemoteLeases& leases, size_t first,
                          const std::vector<BlockMemory>& blocks, ByteRange range,
                          const CallLimits& limits);
  using TooSmall = std::optional<std::pair<size_t, uint64_t>>;
  // Asks for blocks [first, first + count) of the caller's, by `message`, and fills their memory.
  template <class Message>
  void fetch(const Message& message, size_t first, size_t count,
             const std::vector<BlockMemory>& blocks, ByteRange range, const CallLimits& limits,
             const Patience& patience, GetOutcome* outcome, TooSmall* too_small);
  template <class Work>
  GetOutcome in_lanes(const std::vector<BlockMemory>& blocks, Work&& work);
  // How many connections share so much work, each of at least a few MiB.
  size_t num_lanes(uint64_t bytes, size_t items) const;

  const std::shared_ptr<Remote> remote_;
  mutable std::mutex mutex_;
  std::vector<std::unique_ptr<DirectMemory>> directs_;  // guarded by mutex_
  Copier copier_;
  Loans loans_;
  std::atomic<uint64_t> put_rate_{0};  // bytes a second that puts went with; zero: not yet known
  std::atomic<uint64_t> views_{0};     // view leases not released
  // Whether the last hits were looked at without a copy: then the next ask for that at once, and a
  // view costs one trip.
  std::atomic<bool> views_likely_{false};
  std::atomic<bool> ended_{false};
};

Status status_of(Io io);
wire::Reserve reserve_message(const PutRequest& request);

}  // namespace kvstore
