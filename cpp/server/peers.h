// The clients of a server: who may come back to which session, and when one is over.
//
// Life of a client: enter() with its control connection → join() with others → lost(), for each
//   that ends. Without a control connection a client that maps the memory and holds grants, views
//   or pins lives on until it has given them back by another connection, its process is dead, or
//   takes it over with a new control connection; any other is over.
// Threads: any; one mutex, innermost but for the sessions'.
// Owns: the sessions.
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
  const Id id;  // of its session; a secret of the client
  const std::string digest;
  const std::unique_ptr<Service> service;
  const bool maps_memory;  // copies by itself: over a unix socket, from a process with a name here
  std::string tenant;      // of its token; constant once entered
  PeerProcess process;     // of a peer that maps; constant once entered
  wire::ListedSession listed;  // constant once entered
  Nanos opened = 0;            // constant once entered
  uint64_t watch = 0;          // its pidfd's name in the server
  uint64_t control = 0;        // its control connection, guarded by Peers; zero: lost
  Trails trails;               // It is empty unless the server has several paths.
  std::atomic<uint32_t> connections{0};
  std::atomic<bool> over{false};  // its connections are to be closed
  std::string label() const;      // in log lines
  LogFields named() const;        // the session, its peer and its tenant, for a line of the log
  const std::string& owner() const { return tenant.empty() ? listed.label.tenant : tenant; }
};

class Peers {
 public:
  explicit Peers(OpenService open) : open_(std::move(open)) {}

  struct Entered {
    std::shared_ptr<Peer> peer;  // null: refused
    bool taken_over = false;
    wire::Why why = wire::Why::kNamespace;
    std::string refusal;
  };
  // A control connection. `maps_memory`: the client's process is known and wants to.
  Entered enter(const wire::Hello& hello, PeerProcess process, bool maps_memory,
                uint64_t connection, const std::string& from);
  std::shared_ptr<Peer> join(const Id& name);  // null: no such session
  // One of its connections has ended. True: so has the session.
  bool lost(Peer& peer, uint64_t connection);
  bool move_control(Peer& peer, uint64_t from, uint64_t to);  // false if `from` does not have it
  void died(Peer& peer);                                      // its process
  void end_all();
  size_t size() const;
  wire::SessionsAre list(const Peer& asking, Nanos now) const;

 private:
  void end(Peer& peer);

  // What a tenant's token has opened. Servers never forget these, and have only so many of them.
  struct Names {
    std::set<std::string> digests;
    std::set<uint64_t> part_sizes;
    Nanos since = 0;  // The digests are counted from this time.
  };
  bool may_name(const wire::Hello& hello, const std::string& digest);  // REQUIRES: mutex_

  const OpenService open_;
  mutable std::mutex mutex_;
  std::unordered_map<uint64_t, std::shared_ptr<Peer>> peers_;  // by the name's high half; guarded
  std::unordered_map<std::string, Names> tenants_;             // guarded
};

}  // namespace kvstore
