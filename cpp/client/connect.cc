// Which client an address gets (client.h): that of a node, or that of a cluster.
#include <algorithm>
#include <mutex>
#include <set>
#include <system_error>

#include "client/client.h"
#include "client/cluster_client.h"
#include "values/notices.h"

namespace kvstore {
namespace {

// A put's `node` is only a wish, so a slip in it would go unnoticed. This warns once of each name.
class CheckedClusterClient final : public ClusterClient {
 public:
  using ClusterClient::ClusterClient;
  PutOutcome put(const PutRequest& request, const Memories& blocks,
                 const CallLimits& limits) override {
    check_node(request, limits);
    return ClusterClient::put(request, blocks, limits);
  }
  std::shared_ptr<GrantBatch> reserve(const PutRequest& request,
                                      const CallLimits& limits) override {
    check_node(request, limits);
    return ClusterClient::reserve(request, limits);
  }

 private:
  static constexpr size_t kWarningsMax = 64;
  void check_node(const PutRequest& request, const CallLimits& limits) {
    const auto is_listed = [&] {
      return std::ranges::any_of(map().members(), [&](const MemberPtr& member) {
        return member->node.address == request.node;
      });
    };
    if (request.node.empty() || is_listed() || !map().master().answers()) return;
    const std::string name = shown(std::string(request.node).substr(0, 256));
    std::unique_lock lock(mutex_);
    if (warned_.size() == kWarningsMax || warned_.contains(name)) return;
    lock.unlock();
    map().refresh(map().wait_of(limits));  // It may have joined just now.
    if (is_listed() || !map().settled()) return;
    lock.lock();
    if (warned_.size() == kWarningsMax || !warned_.insert(name).second) return;
    add_notice("warning", "node=\"" + name +
                              "\" is no node of this cluster, so the blocks go to another; kvstore "
                              "stat lists the nodes' addresses");
  }

  std::mutex mutex_;
  std::set<std::string> warned_;  // guarded by mutex_
};

// Nobody has answered at the address yet, so it is not known whether a node or a master will. It
// acts as a node's client until the first handshake says otherwise.
class LateClient final : public Transport {
 public:
  LateClient(const std::shared_ptr<NodeSession>& session, std::shared_ptr<Keeper> keeper,
             const std::shared_ptr<Copier>& copier)
      : session_(session), node_(session, copier), cluster_(session, std::move(keeper), copier) {}
  ~LateClient() override { end(); }

 private:
  Transport& client() { return session_->master() ? static_cast<Transport&>(cluster_) : node_; }
  PutCalls& client(GrantBatch& grants) {
    return static_cast<RemoteGrants&>(grants).of_cluster ? static_cast<Transport&>(cluster_)
                                                         : node_;
  }
  // A call whose own handshake has met a master has moved nothing, and is made again.
  template <class Call, class... Arguments>
  std::invoke_result_t<Call, Transport&, Arguments&...> route(Call call, Arguments&... arguments) {
    try {
      if (!session_->master()) {
        auto result = (node_.*call)(arguments...);
        if (!session_->master()) return result;
      }
    } catch (const std::system_error&) {
      if (!session_->master()) throw;
    }
    return (cluster_.*call)(arguments...);
  }

 public:
  const char* name() const override { return session_->master() ? cluster_.name() : node_.name(); }
  std::string reason() const override { return session_->master() ? "" : node_.reason(); }
  bool local() const override { return false; }
  uint32_t version() override { return client().version(); }
  uint64_t pool_bytes() override { return client().pool_bytes(); }
  uint64_t view_bytes_max() override { return client().view_bytes_max(); }
  Loans& loans() override { return node_.loans(); }
  void use_gpu(const Device& device) override { client().use_gpu(device); }
  std::string gpu_path() override { return client().gpu_path(); }
  std::vector<PathReport> paths() override { return client().paths(); }
  void begin_handovers() override { node_.begin_handovers(); }
  void evict_by_lru(uint16_t before_wire) override { node_.evict_by_lru(before_wire); }
  void set_block_tokens(uint32_t tokens) override { node_.set_block_tokens(tokens); }

  PutOutcome put(const PutRequest& request, const Memories& blocks,
                 const CallLimits& limits) override {
    return route(&Transport::put, request, blocks, limits);
  }
  std::shared_ptr<GrantBatch> reserve(const PutRequest& request,
                                      const CallLimits& limits) override {
    return route(&Transport::reserve, request, limits);
  }
  void reserve_more(GrantBatch& grants, bool chain, const CallLimits& limits) override {
    client(grants).reserve_more(grants, chain, limits);
  }
  Status write(GrantBatch& grants, const Memories& blocks, ByteRange range,
               const CallLimits& limits) override {
    return client(grants).write(grants, blocks, range, limits);
  }
  PutOutcome commit(GrantBatch& grants, size_t end, Status otherwise) override {
    return client(grants).commit(grants, end, otherwise);
  }
  PutOutcome write_and_commit(GrantBatch& grants, const Memories& blocks,
                              const CallLimits& limits) override {
    return client(grants).write_and_commit(grants, blocks, limits);
  }

  GetOutcome get(KeySpan keys, const Memories& blocks, ByteRange range,
                 const CallLimits& limits) override {
    return route(&Transport::get, keys, blocks, range, limits);
  }
  Matched match(KeySpan keys, size_t skip, uint16_t ranks) override {
    return route(&Transport::match, keys, skip, ranks);
  }
  wire::GroupsMatched match_groups(const wire::MatchGroups& question) override {
    return route(&Transport::match_groups, question);
  }
  void tally(wire::Tally tally) override { client().tally(std::move(tally)); }
  wire::Explained explain(KeySpan keys, uint16_t ranks) override {
    return route(&Transport::explain, keys, ranks);
  }
  wire::Watched watch(KeySpan keys) override { return route(&Transport::watch, keys); }
  std::vector<bool> exists(KeySpan keys) override { return route(&Transport::exists, keys); }
  std::vector<bool> match_each(KeySpan keys) override {
    return route(&Transport::match_each, keys);
  }
  std::shared_ptr<LeaseBatch> lookup(KeySpan keys, size_t skip, bool run) override {
    return route(&Transport::lookup, keys, skip, run);
  }
  GetOutcome read(LeaseBatch& leases, size_t first, const Memories& blocks, ByteRange range,
                  const CallLimits& limits) override {
    return client().read(leases, first, blocks, range, limits);
  }
  Released release(LeaseBatch& leases) override { return client().release(leases); }
  bool make_view(LeaseBatch& leases) override { return client().make_view(leases); }
  std::vector<std::span<uint8_t>> view(const LeaseBatch& leases, size_t item) override {
    return client().view(leases, item);
  }
  std::vector<Status> verify(LeaseBatch& leases) override { return client().verify(leases); }
  Id ticket(LeaseBatch& leases) override { return client().ticket(leases); }
  std::shared_ptr<LeaseBatch> redeem(const Id& ticket) override {
    return route(&Transport::redeem, ticket);
  }

  size_t apply(KeyOperation operation, KeySpan keys) override {
    return route(&Transport::apply, operation, keys);
  }
  size_t pin_for(KeySpan keys, PinLimit limit) override {
    return route(&Transport::pin_for, keys, limit);
  }
  Removed remove(KeySpan keys) override { return route(&Transport::remove, keys); }
  AllNodes* all_nodes() override {
    if (!session_->handshake_done()) usage();  // It throws while nobody answers.
    return client().all_nodes();
  }
  size_t replicate(KeySpan keys, const std::string& node, const CallLimits& limits) override {
    if (!session_->handshake_done()) usage();  // It throws while nobody answers.
    return client().replicate(keys, node, limits);
  }
  uint32_t clear(uint32_t version) override { return route(&Transport::clear, version); }
  std::vector<Listed> list() override { return route(&Transport::list); }
  UsageReport usage() override { return route(&Transport::usage); }
  wire::DemandIs demand() override { return route(&Transport::demand); }
  std::string audit() override { return route(&Transport::audit); }
  bool settle(Nanos deadline) override { return route(&Transport::settle, deadline); }
  void end() override { client().end(); }

 private:
  const std::shared_ptr<NodeSession> session_;
  NodeClient node_;
  CheckedClusterClient cluster_;
};

}  // namespace

std::unique_ptr<Transport> connect(ClientOptions options, unsigned copy_threads, Failure* failure) {
  if (options.path == PathKind::kUcx) {  // That may take seconds, which count against no deadline.
    options.fabrics = Fabric::open_all(&failure->detail);
    failure->io = Io::kRefused;
    if (options.fabrics.empty()) {
      failure->detail += "; transport=\"tcp\" works";
      return nullptr;
    }
  }
  auto keeper = std::make_shared<Keeper>();
  auto session = NodeSession::connect(options, keeper, failure);
  if (session == nullptr) return nullptr;
  auto copier = std::make_shared<Copier>(copy_threads);
  if (!session->handshake_done())
    return std::make_unique<LateClient>(session, std::move(keeper), copier);
  if (!session->master())
    return std::make_unique<NodeClient>(std::move(session), std::move(copier));
  return std::make_unique<CheckedClusterClient>(std::move(session), std::move(keeper),
                                                std::move(copier));
}

}  // namespace kvstore
