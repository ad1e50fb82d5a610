// The background work on a session's paths (network_paths.h, remote_memory.h): it probes those that rest, and moves
// the session off those that have failed.
// Threads: the keeper's, one round at a time. It takes the session's mutex.
#pragma once

#include "client/connection_pool.h"

namespace kvstore {

class NodeSession;

class RemoteMemory;
// Says if paths share a NIC, or if the user `has_choice` of NICs and none of those is in use.
void warn_of_nics(const std::string& node, const NetworkPaths* paths, RemoteMemory* remote_memory,
                  bool has_choice);

class PathUpkeep {
 public:
  explicit PathUpkeep(NodeSession& session) : session_(session) {}

  void probe();  // It runs before the probe of a silent node, whose last path may have failed.
  void leave_failed();
  void probe_rdma();
  void forget_session() { claimants_.clear(); }  // REQUIRES: the session's mutex is held.

 private:
  void move_control();

  NodeSession& session_;
  // The node may have made one of these the control connection. The session's mutex guards them.
  ConnectionPool::Links claimants_;
};

// A path has stalled if nothing was acknowledged for an eighth of the call's time, within bounds.
Nanos stall_within(const Deadline& wait);
std::unique_ptr<Link> open_on_path(NetworkPaths& paths, size_t path, Link::Wanted wanted,
                                   const Deadline& wait, Failure* failure, bool probes = false);

}  // namespace kvstore
