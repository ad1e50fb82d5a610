// The Peers class owns the client sessions of a server. A client's first connection opens the
// session, and is called the control connection. The client may add more connections for data. The
// session normally ends when the control connection closes.
//
// A shared-memory client may still hold reserved blocks, zero-copy views or pins after it
// disconnects. Its session then stays open until the client releases them or its process dies. The
// same process may reconnect and resume the session.
//
// All methods are thread-safe. Peers::mutex_ must be locked before any session's mutex.
#pragma once

#include <atomic>
#include <cstdint>
#include <memory>
#include <mutex>
#include <set>
#include <string>
#include <unordered_map>
#include <utility>
#include <vector>

#include "server/paths.h"
#include "server/service.h"
#include "wire/sockets.h"
#include "wire/wire_operators.h"

namespace kvstore {

using LogFields = std::vector<std::pair<std::string, std::string>>;

struct Peer {
  Peer(Id name, std::string namespace_digest, std::unique_ptr<Service> served, bool maps)
      : id(name),
        digest(std::move(namespace_digest)),
        service(std::move(served)),
        maps_memory(maps) {}
  const Id id;  // The session id is a secret shared with the client.
  const std::string digest;
  const std::unique_ptr<Service> service;
  // maps_memory is true if the client maps the pool as shared memory. Such a client must connect
  // over a Unix socket, so that the server can identify its process.
  const bool maps_memory;
  // `tenant` names the tenant whose token the client presented. It is empty for the cluster-wide
  // token, and constant after Peers::enter().
  std::string tenant;
  // `process` identifies a shared-memory client. It is constant after Peers::enter().
  PeerProcess process;
  // `listed` is what an operator sees when listing sessions. It is constant after Peers::enter().
  wire::ListedSession listed;
  Nanos opened = 0;  // `opened` is the session's start time. It is constant after Peers::enter().
  // `control` is the control connection's id, or zero if it was lost. Peers::mutex_ guards it.
  uint64_t control = 0;
  ConnectionHistory trails;
  std::atomic<uint32_t> connections{0};
  // `over` becomes true when the session ends. The event loops then close its connections.
  std::atomic<bool> over{false};
  std::string label() const;  // Returns a short session name for log lines.
  LogFields named() const;    // Returns the session, peer address and tenant as log fields.
  const std::string& owner() const { return tenant.empty() ? listed.label.tenant : tenant; }
};

class Peers {
 public:
  explicit Peers(OpenService open) : open_(std::move(open)) {}

  struct Entered {
    std::shared_ptr<Peer> peer;  // `peer` is null if the client was refused.
    bool taken_over = false;
    wire::Why why = wire::Why::kNamespace;
    std::string refusal;
  };
  // Opens or resumes a client's session, with `connection` as its main (control) connection. Pass
  // maps_memory=true if the client wants shared memory and its process has been identified.
  Entered enter(const wire::Hello& hello, PeerProcess process, bool maps_memory,
                uint64_t connection, const std::string& from);
  std::shared_ptr<Peer> join(const Id& name);  // Returns the session with this id, or null.
  // Records that one of the peer's connections has closed. Returns true if that ends the session.
  bool lost(Peer& peer, uint64_t connection);
  // Replaces the session's control connection in a failover. Returns false if `from` is not the
  // current control connection.
  bool move_control(Peer& peer, uint64_t from, uint64_t to);
  void died(Peer& peer);  // Ends the session of a client whose process has died.
  void end_all();
  size_t size() const;
  wire::SessionsAre list(const Peer& asking, Nanos now) const;

 private:
  void end(Peer& peer);

  // This struct records which namespaces and checksum chunk sizes a tenant has used. The server
  // limits their number, so that one tenant cannot fill the server's fixed-size tables.
  struct TenantNamespaces {
    std::set<std::string> digests;
    std::set<uint64_t> part_sizes;
    // A tenant's namespaces are counted per day. This is the time at which the current count began.
    Nanos since = 0;
  };
  // Counts a new client's namespace and checksum chunk size against its tenant's limits. Returns
  // false if a limit would be exceeded.
  // REQUIRES: mutex_ is held.
  bool charge_tenant_limits(const wire::Hello& hello, const std::string& digest);

  const OpenService open_;
  mutable std::mutex mutex_;  // mutex_ guards the two maps below.
  // peers_ is keyed by the high 64 bits of the session id.
  std::unordered_map<uint64_t, std::shared_ptr<Peer>> peers_;
  std::unordered_map<std::string, TenantNamespaces> tenants_;
};

}  // namespace kvstore
