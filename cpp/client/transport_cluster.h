// The node is many: a master knows which of them holds what, and each is asked as if it were alone.
//
//   put: to a node on this machine, else on any; a hash of the chain's first new key chooses among
//        several. What fails there goes to the next. Again, until `replicas` nodes have it.
//   get: from a node that holds the block: this machine's, else the least busy; then the next.
//
// The master is asked where blocks are, and no longer than kLocate: without it the nodes are asked.
// Where a block was last seen is remembered; a memory that is wrong costs a miss at that node, and
// the master is asked.
// Threads: any.
// Owns: a session with the master, and one with each node that was needed.
#pragma once

#include <atomic>
#include <functional>
#include <map>
#include <memory>
#include <mutex>
#include <string>
#include <system_error>
#include <vector>

#include "client/transport_remote.h"
#include "wire/wire_cluster.h"

namespace kvstore {

class ClusterTransport final : public Transport {
 public:
  ClusterTransport(std::shared_ptr<Remote> master, const RemoteOptions& options,
                   unsigned copy_threads);
  ~ClusterTransport() override { end(); }

  const char* name() const override { return "cluster"; }
  bool local() const override { return false; }
  uint32_t version() override { return 0; }  // each node knows its own
  uint64_t pool_bytes() override;            // of the largest node
  uint64_t view_bytes_max() override;
  Loans& loans() override { return loans_; }

  PutOutcome put(const PutRequest& request, const std::vector<BlockMemory>& blocks,
                 const CallLimits& limits) override;
  // A put in parts stays with the node that has granted it.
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
  // REQUIRES: run. The leases are of as many nodes as the run is spread over.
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

  void wake() override {}
  void end() override;

 private:
  // One life of a node. `number` and what else it said of itself are constant.
  struct Member {
    wire::ClusterNode node;
    std::atomic<bool> suspect{false};
    std::atomic<uint32_t> busy{0};  // calls of this client that are under way there
    std::mutex mutex;
    std::shared_ptr<RemoteTransport> store;  // guarded by mutex; null until needed
  };
  using MemberPtr = std::shared_ptr<Member>;
  using Members = std::vector<MemberPtr>;
  // Blocks one after the other that the same nodes hold.
  struct Run {
    size_t blocks = 0;
    Members holders;
    Members on_disk;  // of these, those that have to read it first
  };
  // Counts as busy while one lives.
  struct Use {
    explicit Use(Member& at) : member(at) { member.busy.fetch_add(1); }
    ~Use() { member.busy.fetch_sub(1); }
    Use(const Use&) = delete;
    Use& operator=(const Use&) = delete;
    Member& member;
  };
  struct Part;

  std::shared_ptr<const Members> members() const;
  void refresh() { locate({}, true); }  // who is in
  void take_map(const wire::Located& located);
  MemberPtr member(uint32_t number) const;
  static bool is_dead(Member& member);
  std::shared_ptr<RemoteTransport> store_of(Member& member, Nanos until = kNever);
  template <class Call>
  void at_each(Call&& call) {  // that answers
    refresh();
    for (const MemberPtr& member : *members()) {
      const auto store = store_of(*member);
      try {
        if (store != nullptr) call(*store);
      } catch (const std::system_error&) {
        if (store->answers()) throw;  // else it has gone meanwhile
      }
    }
  }

  // All of them, side by side; throws system_error naming those that do not answer in time.
  void at_every(const char* otherwise, const std::function<void(RemoteTransport&)>& call);

  // ---- where blocks are
  // `counted`: a match, for whoever wants to know how much is found.
  std::vector<Run> locate(std::span<const BlockKey> keys, bool run, bool counted = false);
  std::vector<Run> ask_nodes(std::span<const BlockKey> keys, bool run, Nanos until);
  MemberPtr choose(const Run& run, const Members& but, const MemberPtr& like) const;
  void note(std::span<const BlockKey> keys, const std::vector<Run>& runs) const;
  // Where a block was last seen: a node's number, kNobody, or zero where nothing is known.
  static constexpr uint32_t kNobody = (1U << 24) - 1;
  std::atomic<uint64_t>& place_of(const BlockKey& key) const;
  void remember(const BlockKey& key, uint32_t number) const;
  uint32_t remembered(const BlockKey& key) const;

  // ---- put
  Members targets(const BlockKey& key) const;
  std::vector<size_t> not_held(std::span<const BlockKey> keys, bool chain);
  std::vector<bool> held_at(const MemberPtr& member, std::span<const BlockKey> keys);
  bool settle_members(const CallLimits& limits);
  PutOutcome put_once(const PutRequest& request, const std::vector<BlockMemory>& blocks,
                      std::vector<size_t> items, const CallLimits& limits, Members* order);

  // ---- get
  struct Plan {
    std::map<MemberPtr, std::vector<size_t>> by_node;
    std::vector<size_t> unknown;  // where they are
    bool others = false;          // could be asked, if that fails
  };
  Plan plan(std::span<const BlockKey> keys, const std::vector<size_t>& left,
            const std::vector<Members>& asked, bool from_memory);
  MemberPtr holder_of(std::span<const BlockKey> keys, size_t at, bool from_memory,
                      const Members& but, size_t* end);
  void read_elsewhere(std::span<const BlockKey> keys, size_t first,
                      const std::vector<BlockMemory>& blocks, const CallLimits& limits,
                      GetOutcome* outcome);
  GetOutcome get_from(Member& member, std::span<const BlockKey> keys,
                      const std::vector<BlockMemory>& blocks, const std::vector<size_t>& items,
                      const CallLimits& limits);

  const std::shared_ptr<Remote> master_;
  const RemoteOptions options_;  // of the sessions with nodes
  const unsigned copy_threads_;
  const std::string machine_;
  Loans loans_;
  std::atomic<bool> ended_{false};
  mutable std::mutex mutex_;
  // Guarded by mutex_.
  std::shared_ptr<const Members> members_;
  uint64_t map_version_ = 0;
  bool settled_ = true;  // else the master does not know all of them yet
  // 40 bits of a key, 24 of a node's number; later ones overwrite.
  static constexpr size_t kPlaces = size_t{1} << 16;
  const std::unique_ptr<std::atomic<uint64_t>[]> places_;
};

}  // namespace kvstore
