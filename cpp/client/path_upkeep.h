// PathUpkeep does the background work on a session's network paths (network_paths.h,
// remote_memory.h). It probes paths that are down, and moves the session off failed ones.
// Threads: it runs on the maintenance thread, never concurrently with itself, and locks the
// session's mutex.
#pragma once

#include "client/connection_pool.h"

namespace kvstore {

class NodeSession;

class RemoteMemory;
// Warns if several paths share a NIC, or if none of the user's preferred NICs is in use.
// `has_choice` is true if the user has listed preferred NICs and the node is on another host.
void warn_of_nics(const std::string& node, const NetworkPaths* paths, RemoteMemory* remote_memory,
                  bool has_choice);

class PathUpkeep {
 public:
  explicit PathUpkeep(NodeSession& session) : session_(session) {}

  // Probes the TCP paths. Call it before probing the node itself, because a failed path makes a
  // healthy node look unresponsive.
  void probe();
  void leave_failed();
  void probe_rdma();
  void forget_session() { claimants_.clear(); }  // REQUIRES: the session's mutex is held.

 private:
  void move_control();

  NodeSession& session_;
  // claimants_ holds connections that asked to become the control connection, but got no reply. The
  // node may have accepted one of them, so they stay open until a later attempt succeeds. The
  // session's mutex guards the list.
  ConnectionPool::Links claimants_;
};

// Returns how long to wait for a TCP ACK before a network path counts as stalled. The wait is about
// an eighth of the call's remaining time, which leaves time to try another path.
Nanos stall_within(const Deadline& wait);
std::unique_ptr<Link> open_on_path(NetworkPaths& paths, size_t path, Link::DialOptions wanted,
                                   const Deadline& wait, Failure* failure, bool probes = false);

}  // namespace kvstore
