// A client's session with one node or master. It joins the handshake (handshake.h), the pooled
// connections (connection_pool.h), the server's health (health.h), the failover between its paths
// (path_upkeep.h) and what is still owed to it (pending_releases.h, pending_counters.h).
//
// Life: connect() → any number of Exchanges (exchange.h) → end(). A node that comes back under
//   another epoch begins a new *incarnation*; leases and grants of an older one are gone.
// Threads: any; the keeper's threads do the upkeep.
// Owns: its connections, and the mapping, which leases and views hold too.
#pragma once

#include <condition_variable>
#include <mutex>
#include <thread>

#include "client/handshake.h"
#include "client/health.h"
#include "client/maintenance_thread.h"
#include "client/mapping.h"
#include "client/path_upkeep.h"
#include "client/pending_counters.h"
#include "client/pending_releases.h"

namespace kvstore {

class NodeSession {
 public:
  // Returns null after a failure. Without ClientOptions::wait, only a refusal is one.
  static std::shared_ptr<NodeSession> connect(const ClientOptions& options,
                                              std::shared_ptr<MaintenanceThread> maintenance,
                                              Failure* failure);
  ~NodeSession() { end(); }

  const ClientOptions& options() const { return options_; }
  std::atomic<bool> hands_over{false};       // Its puts and look-ups tell the node so.
  void evict_by_lru(uint16_t before_wire) {  // Its puts tell the node so.
    if (lru_before_wire.load() < before_wire) lru_before_wire.store(before_wire);
  }
  bool by_lru() const { return wire_version() < lru_before_wire.load(); }
  std::atomic<uint16_t> lru_before_wire{0};
  std::atomic<uint32_t> block_tokens{0};  // Its matches say that a key stands for so many.

  // ---- what the last handshake has shown
  uint64_t incarnation() const { return incarnation_.load(); }
  bool handshake_done() const { return incarnation() > 0; }
  bool master() const { return master_.load(); }
  uint16_t wire_version() const { return wire_version_.load(); }
  uint64_t epoch() const;
  Address address() const;
  bool shares_memory() const { return shares_memory_.load(); }
  std::string reason() const;  // why no memory is shared, or the handshake failed; else empty
  uint64_t pool_bytes() const { return pool_bytes_.load(); }
  uint64_t view_bytes_max() const { return view_bytes_max_.load(); }
  // These two return null if that incarnation is over, or uses another transport.
  std::shared_ptr<Mapping> mapping(uint64_t incarnation) const;
  std::shared_ptr<RemoteMemory> remote_memory(uint64_t incarnation) const;
  std::shared_ptr<NetworkPaths> tcp_paths() const;  // It is null unless the node has several paths.
  std::vector<PathReport> paths() const;
  uint32_t version() const { return version_.load(); }  // of the namespace
  void saw_version(uint32_t version, uint64_t incarnation);

  // ---- health
  bool answers() const;  // as far as is known
  bool late() const;
  bool silent() const;  // for longer than a match may take
  Health::Cause cause() const;
  std::string last_error() const;
  bool fail_over();  // It leaves this master for the next; false if there is no other.

  // ---- calls
  // Bounds a call that has no deadline of its own.
  Deadline default_wait(Nanos timeout = 0) const {
    return {monotonic_now() + (timeout > 0 ? timeout : options_.timeout), &ending_};
  }
  // Bounds a step of the keeper, which may have to make the first handshake.
  Deadline maintenance_wait() const {
    return default_wait(std::max(
        options_.timeout, handshake_done() ? timing.session.reconnect : timing.session.connect));
  }
  // Bounds a release or an abort: a node that is silent already is not waited for again.
  Deadline cleanup_wait() const;
  // Sends one request and reads its reply. With `retry` it is sent again if the connection is lost.
  // `took` gets the round trip's time, without that of connecting. It is defined in exchange.h.
  template <class Message, class Answer>
  Io ask(const Message& message, Answer* answer, const Deadline& wait, bool retry,
         uint64_t* incarnation = nullptr, Nanos* took = nullptr);
  void send_release(uint64_t lease, uint64_t incarnation);  // It stays owed if it cannot be sent.
  void owe_release(uint64_t lease, uint64_t incarnation) {
    pending_releases_.add({{}, lease, incarnation});
  }
  void owe_abort(const Id& attempt, uint64_t incarnation);
  // With `cut_off` the client has just failed to reach a node, which explains what it did not get.
  void queue_counters(wire::ClientCounters client_counters, bool cut_off);
  void send_counters(const Deadline& wait);

  void wake_maintenance() { maintenance_->wake(this); }
  // This mapping and those of later incarnations are pinned for the GPU.
  void use_gpu(const Device& device);
  const Device* gpu() const { return gpu_.load(); }

  void leave(bool views_open);  // Gives up every grant and copying lease; views stay.
  void end();                   // Several threads may call it at once.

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
  std::unique_ptr<Link> give(Connection connection, bool reusable);  // It returns one that is not.
  // REQUIRES (these three): mutex_ held.
  Link::Wanted data_connection() const;
  void retire_mapping();
  void note_timeout(Nanos since);
  // The keeper's round, and its steps.
  MaintenanceThread::State upkeep();
  bool probe();
  void unmap_retired();
  bool send_pending_releases(const Deadline& wait);
  bool populate();

  const ClientOptions options_;
  const std::shared_ptr<MaintenanceThread> maintenance_;
  std::atomic<bool> ending_{false}, shares_memory_{false}, master_{false};
  std::atomic<uint16_t> wire_version_{0};
  std::atomic<uint64_t> incarnation_{0};
  std::atomic<uint64_t> pool_bytes_{UINT64_MAX};  // until the handshake
  std::atomic<uint64_t> view_bytes_max_{0};
  std::atomic<uint32_t> version_{0};
  std::atomic<const Device*> gpu_{nullptr};
  std::atomic<std::thread::id> maintenance_thread_;  // It runs this session's round now.
  Handshaker handshaker_{options_, ending_};
  PathUpkeep paths_{*this};
  PendingReleases pending_releases_;
  PendingCounters pending_counters_;
  std::once_flag ended_;

  mutable std::mutex mutex_;
  // Guarded by mutex_.
  std::unique_ptr<Link> control_;
  bool connecting_ = false;  // One thread is in the handshake.
  Incarnation current_;
  Health health_{options_.address.text(), options_.timeout};
  ConnectionPool pool_;
  std::vector<std::shared_ptr<Mapping>> retired_;  // of nodes that are dead
  Nanos retired_at_ = 0;
  std::condition_variable changed_;  // A connection came back, or a handshake ended.
};

}  // namespace kvstore
