// NodeSession is a client's session with one node or master. It combines the handshake
// (handshake.h), the connection pool (connection_pool.h), the server's health (health.h), path
// failover (path_upkeep.h), and messages still to be sent (pending_releases.h, pending_counters.h).
//
// A session goes through these steps:
//   1. connect() makes the first handshake.
//   2. Each call borrows a connection (exchange.h).
//   3. After a disconnect, the client reconnects and asks the node to resume the session.
//   4. end() closes the session.
//
// If the node has forgotten the session, for example after a restart, the client gets a new one and
// loses its leases and reserved slots. incarnation() returns the current session's number.
//
// Threads: all public methods are thread-safe. The maintenance thread does the background work.
// Ownership: the session owns its connections, and shares its mapping with leases and views.
#pragma once

#include <condition_variable>
#include <mutex>
#include <thread>

#include "connection/handshake.h"
#include "connection/health.h"
#include "connection/maintenance_thread.h"
#include "connection/mapping.h"
#include "connection/path_upkeep.h"
#include "connection/pending_counters.h"
#include "connection/pending_releases.h"

namespace kvstore {

class NodeSession {
 public:
  // Opens a session, or returns null on failure. If options.wait is false, the call succeeds even
  // when the server is unreachable. The session then keeps trying in the background.
  static std::shared_ptr<NodeSession> connect(const ClientOptions& options,
                                              std::shared_ptr<MaintenanceThread> maintenance,
                                              Failure* failure);
  ~NodeSession() { end(); }

  const ClientOptions& options() const { return options_; }
  // If set, this client is a prefill engine. Its requests tell the node that a decode engine will
  // soon read the blocks.
  std::atomic<bool> hands_over{false};
  // Asks the server to evict this client's blocks by LRU. This affects only servers whose wire
  // version is below `before_wire`.
  void evict_by_lru(uint16_t before_wire) {
    if (lru_before_wire.load() < before_wire) lru_before_wire.store(before_wire);
  }
  bool by_lru() const { return wire_version() < lru_before_wire.load(); }
  std::atomic<uint16_t> lru_before_wire{0};
  // block_tokens is the number of tokens per block. The server needs it for its hit statistics.
  std::atomic<uint32_t> block_tokens{0};

  // ---- results of the last handshake
  uint64_t incarnation() const { return incarnation_.load(); }
  bool handshake_done() const { return incarnation() > 0; }
  bool master() const { return master_.load(); }
  uint16_t wire_version() const { return wire_version_.load(); }
  uint64_t epoch() const;
  Address address() const;
  bool shares_memory() const { return shares_memory_.load(); }
  // Returns why this session does not use shared memory, or "" if it does. If the session has never
  // connected, returns the connection error instead.
  std::string reason() const;
  uint64_t pool_bytes() const { return pool_bytes_.load(); }
  uint64_t view_bytes_max() const { return view_bytes_max_.load(); }
  // Returns the shared memory of session number `incarnation`. Returns null if that session has
  // ended or has no shared memory.
  std::shared_ptr<Mapping> mapping(uint64_t incarnation) const;
  // Returns the UCX reader for the node's pool. Returns null if UCX is not in use or the given
  // session has ended.
  std::shared_ptr<RemoteMemory> remote_memory(uint64_t incarnation) const;
  // Returns the object that chooses a network path for each TCP connection to the node. Returns
  // null if the session always uses the same path.
  std::shared_ptr<NetworkPaths> tcp_paths() const;
  std::vector<PathReport> paths() const;
  // Returns the version of the client's namespace. Clearing the namespace increments it.
  uint32_t version() const { return version_.load(); }
  void saw_version(uint32_t version, uint64_t incarnation);

  // ---- health
  bool answers() const;  // Returns whether the server is believed to be up; it sends nothing.
  bool late() const;
  // Returns whether the server has been unresponsive for so long that a lookup would time out.
  bool silent() const;
  Health::Cause cause() const;
  std::string last_error() const;
  bool fail_over();  // Switches to the next master. Returns false if there is no other.

  // ---- calls
  // Returns the current time plus `timeout`. Zero selects the client's configured timeout.
  Deadline default_wait(Nanos timeout = 0) const {
    return {monotonic_now() + (timeout > 0 ? timeout : options_.timeout), &ending_};
  }
  // Returns the deadline for background work. It allows enough time for a first handshake.
  Deadline maintenance_wait() const {
    return default_wait(std::max(
        options_.timeout, handshake_done() ? timing.session.reconnect : timing.session.connect));
  }
  // Returns the deadline for a release or abort. It is short if the node is already unresponsive.
  Deadline cleanup_wait() const;
  // Sends one request and reads its reply (see exchange.h). If `retry` is set, the request is
  // resent after a lost connection. `*took` is set to the round-trip time, excluding connection
  // setup.
  template <class Message, class Answer>
  Io ask(const Message& message, Answer* answer, const Deadline& wait, bool retry,
         uint64_t* incarnation = nullptr, Nanos* took = nullptr);
  // Releases a lease without waiting for a reply. A release that cannot be sent now is queued.
  void send_release(uint64_t lease, uint64_t incarnation);
  void queue_release(uint64_t lease, uint64_t incarnation) {
    pending_releases_.add({{}, lease, incarnation});
  }
  void queue_abort(const Id& attempt, uint64_t incarnation);
  // Releases one of this client's pins on each key. `owner` is nonzero for pins with a TTL. If the
  // node does not answer, the unpin stays queued, and the result counts every key.
  wire::Applied unpin(std::vector<BlockKey> keys, uint64_t incarnation, uint64_t owner);
  // Waits until the node has confirmed the queued aborts and unpins.
  Io send_pending_changes() { return send_pending(false, default_wait()); }
  // Adds cache statistics to the send queue. If `cut_off` is true, any cache misses in them are
  // attributed to a node outage.
  void queue_counters(wire::ClientCounters client_counters, bool cut_off);
  void send_counters(const Deadline& wait);

  void wake_maintenance() { maintenance_->wake(this); }
  // Keeps the node's shared memory page-locked for GPU copies, even across reconnections.
  void use_gpu(const Device& device);
  const Device* gpu() const { return gpu_.load(); }

  // Tells the node that the client is closing. The node releases the session's reserved slots, pins
  // and leases. Open zero-copy views stay valid.
  void leave(bool views_open);
  void end();  // Closes the session. Several threads may call it at once.

 private:
  friend class Exchange;
  friend class PathUpkeep;
  struct Connection {
    std::unique_ptr<Link> link;
    uint64_t incarnation = 0;
    std::shared_ptr<NetworkPaths> paths{};
    explicit operator bool() const { return link != nullptr; }
  };
  struct Incarnation {
    Id session;
    uint64_t epoch = 0;
    Address address;
    std::string reason;
    std::shared_ptr<Mapping> mapping;
    std::shared_ptr<RemoteMemory> remote_memory;
    std::shared_ptr<NetworkPaths> paths;
    bool warned_of_socket = false;
  };
  NodeSession(const ClientOptions& options, std::shared_ptr<MaintenanceThread> maintenance)
      : options_(options), maintenance_(std::move(maintenance)) {}
  Home home() const;
  bool install(Handshake opened, Failure* failure);
  std::shared_ptr<Mapping> map_pool(Link& control, Failure* failure);
  std::shared_ptr<NetworkPaths> choose_paths(const Handshake& opened);
  void begin_incarnation(Handshake& opened, std::shared_ptr<NetworkPaths> paths);
  bool ensure_session(const Deadline& wait, Io* failed);
  Connection open_connection(const Deadline& wait, Failure* failure, std::optional<size_t> path);
  Connection take(const Deadline& wait, Io* failed, bool check, std::optional<size_t> path);
  // Puts the connection back into the pool if it is reusable. Otherwise hands it to the caller to
  // close.
  std::unique_ptr<Link> give(Connection connection, bool reusable);
  // REQUIRES (the next three methods): mutex_ is held.
  Link::DialOptions data_connection() const;
  void retire_mapping();
  void note_timeout(Nanos since);
  // The maintenance thread calls upkeep() periodically, and upkeep() calls the next five methods.
  MaintenanceThread::State upkeep();
  bool probe();
  void unmap_retired();
  void close_unused_connections();
  bool send_pending_releases(const Deadline& wait) { return send_pending(true, wait) == Io::kDone; }
  bool populate();
  Io send_pending(bool with_leases, const Deadline& wait);
  Io send_unpin(uint64_t number, const PendingReleases::PendingRelease& unpin, const Deadline& wait,
                wire::Applied* applied);

  const ClientOptions options_;
  const std::shared_ptr<MaintenanceThread> maintenance_;
  std::atomic<bool> ending_{false}, shares_memory_{false}, master_{false};
  std::atomic<uint16_t> wire_version_{0};
  std::atomic<uint64_t> incarnation_{0};
  // pool_bytes_ is the size of the node's pool, or UINT64_MAX before the first handshake.
  std::atomic<uint64_t> pool_bytes_{UINT64_MAX};
  std::atomic<uint64_t> view_bytes_max_{0};
  std::atomic<uint32_t> version_{0};
  std::atomic<const Device*> gpu_{nullptr};
  // maintenance_thread_ is the id of the thread that is running upkeep().
  std::atomic<std::thread::id> maintenance_thread_;
  Handshaker handshaker_{options_, ending_};
  PathUpkeep path_upkeep_{*this};
  PendingReleases pending_releases_;
  PendingCounters pending_counters_;
  std::once_flag ended_;

  mutable std::mutex mutex_;  // This mutex guards the members below.
  std::unique_ptr<Link> control_;
  // connecting_ is true while a thread opens, replaces or closes the control connection. Other
  // threads must not reconnect during that time.
  bool connecting_ = false;
  Incarnation current_;
  Health health_{options_.address.text(), options_.timeout};
  ConnectionPool pool_;
  // retired_ holds the shared-memory mappings of lost sessions until they can be unmapped.
  std::vector<std::shared_ptr<Mapping>> retired_;
  Nanos retired_at_ = 0;
  // changed_ is notified when a connection is returned or a handshake ends.
  std::condition_variable changed_;
};

}  // namespace kvstore
