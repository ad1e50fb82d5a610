// Peers owns the client sessions of a server, and decides when a session may be resumed and when it
// ends.
//   1. enter() opens a session for a control connection.
//   2. join() adds data connections.
//   3. lost() is called for each connection that closes.
// A session normally ends with its control connection. The exception is a client that maps the pool
// and still holds grants, views or pins. Its session lasts until it releases them over another
// connection or its process dies, and the same process may resume it with a new control connection.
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
  // maps_memory is true if the client maps the pool as shared memory. That requires a Unix socket,
  // through which the server identifies the client's process.
  const bool maps_memory;
  std::string tenant;  // The tenant comes from the token, and is constant after Peers::enter().
  // `process` identifies a shared-memory client. It is constant after Peers::enter().
  PeerProcess process;
  wire::ListedSession listed;  // This description is constant after Peers::enter().
  Nanos opened = 0;            // The opening time is constant after Peers::enter().
  // `control` is the control connection's id, or zero if it was lost. Peers::mutex_ guards it.
  uint64_t control = 0;
  Trails trails;
  std::atomic<uint32_t> connections{0};
  // `over` is set when the session has ended, and its connections must be closed.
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
  // Opens or resumes a session for a control connection. `maps_memory` means that the client wants
  // shared memory and its process has been identified.
  Entered enter(const wire::Hello& hello, PeerProcess process, bool maps_memory,
                uint64_t connection, const std::string& from);
  std::shared_ptr<Peer> join(const Id& name);  // Returns the session with this id, or null.
  // Records that one of the peer's connections has closed. Returns true if that ends the session.
  bool lost(Peer& peer, uint64_t connection);
  // Replaces the session's control connection. Returns false if the current control connection does
  // not have the id `from`.
  bool move_control(Peer& peer, uint64_t from, uint64_t to);
  void died(Peer& peer);  // Ends the session of a client whose process has died.
  void end_all();
  size_t size() const;
  wire::SessionsAre list(const Peer& asking, Nanos now) const;

 private:
  void end(Peer& peer);

  // Names tracks the namespaces and checksum part sizes that one tenant has used. Their number is
  // limited, so that one tenant cannot fill the server's fixed-size tables.
  struct Names {
    std::set<std::string> digests;
    std::set<uint64_t> part_sizes;
    Nanos since = 0;  // `since` is the start of the day-long period that `digests` covers.
  };
  // Records the client's namespace and checksum part size. Returns false instead if the tenant has
  // already used too many different ones.
  // REQUIRES: mutex_ is held.
  bool may_name(const wire::Hello& hello, const std::string& digest);

  const OpenService open_;
  mutable std::mutex mutex_;
  // mutex_ guards both maps. The key of peers_ is the high half of the session id.
  std::unordered_map<uint64_t, std::shared_ptr<Peer>> peers_;
  std::unordered_map<std::string, Names> tenants_;
};

}  // namespace kvstore
