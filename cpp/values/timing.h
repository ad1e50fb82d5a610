// This file defines the fixed timeouts and intervals that clients, nodes and masters use when they
// communicate. User-configurable ones are defined elsewhere.
//
// Most timeouts here limit one attempt, not a whole operation. This leaves time to try another
// server or network path before the user's deadline.
// Threads: any thread may read the values, because they are constant outside tests.
#pragma once

#include "values/types.h"

namespace kvstore {

// This struct holds the timings for a client's session with one node or master.
struct SessionTiming {
  // The first handshake needs several round trips, so it may take this long even if the client's
  // timeout_s is shorter.
  Nanos connect = 5'000 * kMillisecond;
  // `reconnect` is the minimum timeout for a client's background reconnects and health probes. It
  // can be short, because they are retried.
  Nanos reconnect = 1'000 * kMillisecond;
  // If a handshake takes this long, the client tries the next master or network path, if any.
  Nanos next_address = 1'000 * kMillisecond;
  // A client waits this long after a failed handshake. The backoff doubles with each failure.
  Nanos first_backoff = 10 * kMillisecond;
  // A node that misses a request's deadline may just be busy. The client waits at least this much
  // longer before it treats the node as down.
  Nanos silence = 100 * kMillisecond;
  // A client waits at most this long to send a lease release, or its final messages when it closes.
  // A release that times out is queued and sent later.
  Nanos goodbye = 100 * kMillisecond;
  // Before it unmaps a dead node's pool, a client waits up to this long for running copies to
  // finish.
  Nanos unmap_wait = 100 * kMillisecond;
  // While the client's maintenance thread has unfinished work, it retries at this interval.
  Nanos maintenance_busy = 100 * kMillisecond;
  // The maintenance thread checks an idle session this often, which is how it notices a lost node.
  Nanos maintenance_idle = 1'000 * kMillisecond;
  // A client closes its spare data connections once they have been idle for this long.
  Nanos close_unused = 10'000 * kMillisecond;
  // If a DNS lookup takes longer than this, the previous result is used.
  Nanos slow_lookup = 50 * kMillisecond;
};

// This struct holds the timings for a client's calls.
struct CallTiming {
  // A long wait, such as for free space on a node, is split into requests of this duration, so that
  // the caller can cancel between them.
  Nanos room_slice = 50 * kMillisecond;
  // A rank waits for another rank's blocks in requests of this duration, so that its other calls
  // can use the connection between them.
  Nanos share_slice = 10 * kMillisecond;
  // A put may run this long past its deadline to finish writing and committing its blocks.
  Nanos late_commit = 200 * kMillisecond;
  // `scan` is the minimum timeout for a call that scans a node's whole block table.
  Nanos scan = 10'000 * kMillisecond;
  // If the caller sets no deadline, a block transfer times out after this long. The client's
  // timeout_s option can raise this limit.
  Nanos copy = 30'000 * kMillisecond;
  // A save waits up to this long for the prompt's earlier blocks to be saved first.
  Nanos save_order = 50 * kMillisecond;
  // A save pauses to let loads go first. It pauses for at most this long, so that it cannot starve.
  Nanos save_yield = 1'000 * kMillisecond;
};

// This struct holds the timings for a client that finds nodes through a master.
struct ClusterTiming {
  // A client sleeps this long between retries, for example while it waits for a node to respond.
  Nanos cluster_retry = 10 * kMillisecond;
  // A lookup normally waits this long for the master before it asks the nodes directly.
  // ClusterMap::master_deadline() adjusts the wait for short deadlines and slow masters.
  Nanos master_turn = 50 * kMillisecond;
  // A request to clear a namespace can fail during a leader election. The client then waits this
  // long before it tries the next master.
  Nanos next_master = 50 * kMillisecond;
  // A client switches masters if another master can reach more nodes. To avoid flapping, it waits
  // this long between switches.
  Nanos master_stay = 500 * kMillisecond;
  // After a failover, some nodes may not have joined the new master yet. For up to this long,
  // clients send their lookups directly to those nodes.
  Nanos master_doubt = 60'000 * kMillisecond;
  // Cached block locations expire after this long, so that clients discover new replicas.
  Nanos location_ttl = 1'000 * kMillisecond;
  // A node caches the keys of a long prompt prefix for this long, so that the client need not send
  // them with every put.
  Nanos chain_ttl = 30'000 * kMillisecond;
  // While a long prompt is being saved, the node marks the prompt's earlier blocks as used this
  // often. This protects them from adaptive eviction.
  Nanos chain_stamp = 2'000 * kMillisecond;
  // The master tells clients how full the nodes are. Clients cache the answer for at least this
  // long.
  Nanos load_ttl_min = 50 * kMillisecond;
  // To place a put, a client needs to know how full the nodes are. If its figures are older than
  // this, it asks the master first.
  Nanos load_ttl_max = 1'000 * kMillisecond;
  // After the master reports that no node has room, the client waits this long before asking again.
  Nanos no_room_pause = 5 * kMillisecond;
  // This long after a put that no master has heard of, the index has it or its node is suspect.
  Nanos unreported_put = 10'000 * kMillisecond;
  // A pin waits this long for a node that is not known to hold any of its blocks.
  Nanos own_put_search = 1'000 * kMillisecond;
  // `replicate` waits this long for a holder's answer, and for progress before it orders again.
  Nanos replicate_stall = 1'000 * kMillisecond;
  // A node is never marked as slow for a request that takes less than this, because CPU contention
  // alone can cause such a delay.
  Nanos slow_call = 10 * kMillisecond;
  // When a client finds that a node is slow, it avoids the node for this long and then tries again.
  Nanos avoid_min = 1'000 * kMillisecond;
  // Each time a node is found to be still slow, it is avoided for twice as long, up to this limit.
  Nanos avoid_max = 16'000 * kMillisecond;
};

// This struct holds the timings for RDMA, and for failover between network paths.
struct NetworkTiming {
  // `stall_min` is the shortest timeout for detecting a stalled TCP connection. It must exceed 40
  // ms, because Linux can delay an ACK for that long.
  Nanos stall_min = 50 * kMillisecond;
  // A stalled TCP path fails over after at most this long, even if the deadline is far away.
  Nanos stall_max = 200 * kMillisecond;
  // When a client's main connection to a server stalls for this long, it moves to another network
  // path. That must happen before the client's health check times out (maintenance_idle).
  Nanos control_stall = 900 * kMillisecond;
  // A failed network path is probed again after this backoff, which doubles with each failure.
  Nanos path_rest = 250 * kMillisecond;
  // A network path's backoff is reset once the path has worked for this long.
  Nanos path_healed = 30'000 * kMillisecond;
  // A client checks this often whether it can spread its connections over more NICs.
  Nanos nic_choice = 10'000 * kMillisecond;
  // A network path's measured throughput is forgotten after this long. Otherwise a path that was
  // once slow would get no traffic, and would never be measured again.
  Nanos path_rate_ttl = 10'000 * kMillisecond;
  // A node logs the failures of a network path at most once per this interval.
  Nanos path_log = 5'000 * kMillisecond;
  // An RDMA transfer gets at least this long on one path before it fails over.
  Nanos rdma_try_min = 50 * kMillisecond;
  // An RDMA transfer fails over after at most this long, even if the deadline is far away.
  Nanos rdma_try_max = 5'000 * kMillisecond;
  // A client spends up to this long on setting up and testing an RDMA connection.
  Nanos rdma_probe = 10'000 * kMillisecond;
  // When a client tests its RDMA connection, the node spends at most this long on the test.
  Nanos rdma_node_probe = 30'000 * kMillisecond;
  // A node abandons an RDMA read from a client after this long, because the client may be dead.
  Nanos rdma_node_read = 5'000 * kMillisecond;
  // RDMA reads that the NIC has already started may run this long past their deadline.
  Nanos rdma_finish = 50 * kMillisecond;
  // An RDMA connection counts as lost if its outstanding reads make no progress for this long.
  Nanos rdma_drain = 2'000 * kMillisecond;
  // An RDMA endpoint that has been idle for this long is closed to free its memory.
  Nanos rdma_idle = 5'000 * kMillisecond;
};

// This struct holds the timings for the server in a node or master.
struct ServerTiming {
  // A peer is disconnected if it has not authenticated within this time.
  Nanos hello = 5'000 * kMillisecond;
  // A peer that stalls for this long in the middle of a message is disconnected, because its
  // request may be tying up pool memory.
  Nanos stalled_peer = 30'000 * kMillisecond;
  // A server checks its connections' deadlines this often.
  Nanos deadline_check = 250 * kMillisecond;
  // A server that runs out of file descriptors pauses this long, instead of spinning on accept().
  Nanos accept_pause = 100 * kMillisecond;
  // A server needs the list of revoked access tokens before it can admit a tenant. After startup, a
  // handshake waits up to this long for that list.
  Nanos revocations_wait = 2'000 * kMillisecond;
  // A running request may continue for this long after its access token expires.
  Nanos token_grace = 1'000 * kMillisecond;
  // A put waits up to this long for the master to index the new blocks. After that it returns with
  // visible=False, so that a dead master cannot stall puts.
  Nanos put_report = 50 * kMillisecond;
  // A put waits for the master to index the new blocks. If the master is far away, that wait is
  // extended by up to this much.
  Nanos put_report_far = 145 * kMillisecond;
  // A removal or a clear waits up to this long for the master to drop the blocks from its index.
  Nanos removal_report = 200 * kMillisecond;
  // Before pinning blocks, a node asks the master how much of its quota the tenant has used. If
  // there is no answer within this time, the node uses the last known value.
  Nanos pin_report = 100 * kMillisecond;
  // A pin or prefetch request gets at least this long to read from the SSD, even if the client
  // sends no timeout.
  Nanos ssd_promote = 750 * kMillisecond;
};

// This struct holds the timings for a node's reports to its masters.
struct MemberTiming {
  // If the masters' host names do not resolve within this time, the node keeps the old addresses.
  Nanos master_lookup = 1'000 * kMillisecond;
  // The masters' host names are resolved again this often, because their addresses can change.
  Nanos master_lookup_again = 2'000 * kMillisecond;
  // The handshake with a master and the join request may each take this long.
  Nanos join = 2'000 * kMillisecond;
  // A node that has lost its master tries to reconnect this often.
  Nanos join_again = 1'000 * kMillisecond;
  // A node collects index updates for this long, and sends them to the master in one batch. If a
  // put is waiting for them, the node sends them at once.
  Nanos report_pause = 10 * kMillisecond;
  // An idle node still reports to the master this often, because the master can send commands only
  // in its replies.
  Nanos orders_poll = 100 * kMillisecond;
  // A node recomputes its statistics this often. In wire protocol version 1, this is also the
  // heartbeat interval.
  Nanos heartbeat = 500 * kMillisecond;
  // A node reconnects if a master does not answer within this time, because the master may have
  // moved to another address.
  Nanos report = 3'000 * kMillisecond;
  // A stopping node waits only this long for the reply to its final report.
  Nanos leave = 200 * kMillisecond;
  // A node that is cut off from the masters may miss overwrites. After this long, it stops serving
  // objects that can be overwritten. Keep the value below the master's --suspect-s.
  Nanos listed_for = 2'900 * kMillisecond;
  // During a warm restart, a helper process keeps the DRAM pool alive. It must answer the node
  // within this time.
  Nanos pool_holder = 5'000 * kMillisecond;
  // Masters exchange their statistics through the nodes. A node drops the statistics if it cannot
  // forward them within this time.
  Nanos relay_ttl = 1'000 * kMillisecond;
  // Hits on a standby master can take this long to reach the leader. Adaptive eviction allows for
  // this delay before it treats a block as unused.
  Nanos relay_delay = 2'000 * kMillisecond;
  // With adaptive eviction, the master keeps telling each node which blocks to evict. A node falls
  // back to LRU if it gets no update for this long.
  Nanos plan_ttl = 2'000 * kMillisecond;
  // A node's periodic work skips a namespace once it has been empty for this long.
  Nanos empty_namespace = 10'000 * kMillisecond;
  // A disk counts as hung if it completes none of its pending requests for this long.
  Nanos hung_disk = 5'000 * kMillisecond;
  // Prefetched blocks that nobody has read for this long give way to newer prefetches.
  Nanos unread_prefetch = 4'000 * kMillisecond;
  // A recurring warning is logged at most once per this interval.
  Nanos warn_again = 60'000 * kMillisecond;
};

// This struct holds the timings for copies between nodes, in which the destination pulls from the
// source.
struct CopyTiming {
  // A copy between nodes fails if it makes no progress for this long, and is then rescheduled.
  Nanos pull = 2'000 * kMillisecond;
  // When a node's connection to another node or a master stalls for this long, the node tries
  // another network path.
  Nanos pull_stall = 500 * kMillisecond;
  // A full node makes room for an incoming replica by moving other blocks to its SSD. The replica
  // waits up to this long for that room.
  Nanos pull_room = 500 * kMillisecond;
  // When a node sends blocks to another node, it waits up to this long for its own SSD reads.
  Nanos pull_ssd = 1'000 * kMillisecond;
  // To throttle a copy between nodes, the source can ask the destination to pause. A pause lasts at
  // most this long.
  Nanos pull_pause_max = 10'000 * kMillisecond;
  // A node connects to other nodes to copy blocks from them. It closes those connections after this
  // much idle time.
  Nanos pull_idle = 2'000 * kMillisecond;
  // A node rejects a replica that takes longer than this to arrive. The block may have been deleted
  // meanwhile, and nodes remember deletions only for a limited time.
  Nanos copy_ttl = 30'000 * kMillisecond;
  // Right after a put, the client may still be writing the block's other replicas. The node waits
  // this long before it asks the master to check for missing replicas.
  Nanos replica_wait = 1'000 * kMillisecond;
  // A node tells the master when a block is read, so that all replicas of the block stay cached.
  // Further reads of that block go unreported for up to this long, to limit traffic.
  Nanos use_period_max = 60'000 * kMillisecond;
  // A node detects hot blocks by counting reads over a window of this length.
  Nanos hot_window = 2'000 * kMillisecond;
  // If no master replies for this long while a node is being drained, the drain's status changes to
  // kNoMaster.
  Nanos drain_silence = 1'000 * kMillisecond;
  // If the leading master fails while a node is being drained, the node waits this long for a new
  // leader, or for the only master to restart.
  Nanos drain_election = 10'000 * kMillisecond;
};

// This struct holds the timings for a master's tracking of nodes and namespaces.
struct MasterTiming {
  // A new master gives nodes this long to join before it treats its index as complete.
  Nanos settling = 3'000 * kMillisecond;
  // A deletion stops waiting for a node once the node has been unresponsive for this long. The
  // value is chosen so that deletions finish within 30 s.
  Nanos absence = 29'000 * kMillisecond;
  // Clients get this much time to stop reading from an unresponsive node. After that, blocks can be
  // deleted without waiting for that node.
  Nanos fence = 2'000 * kMillisecond;
  // A namespace is dropped after this long without blocks or clients. The value must exceed the
  // time that a client needs to reconnect.
  Nanos idle_namespace = 5'000 * kMillisecond;
  // A master checks this often for nodes that have stopped reporting.
  Nanos master_tick = 250 * kMillisecond;
  // A gap this long between the master's periodic checks means that the master itself was paused.
  // The pause does not count towards the nodes' timeouts.
  Nanos tick_gap = 1'000 * kMillisecond;
  // A master that was paused for this long has missed reports from the nodes. It treats its index
  // as incomplete until the nodes have had time to report again.
  Nanos master_asleep = 2'000 * kMillisecond;
  // A node counts as slow for this long after a client has reported it as slow.
  Nanos slow_node_ttl = 30'000 * kMillisecond;
  // A client that cannot reach a node reports this to the master at most once per this interval.
  Nanos complaint_pause = 1'000 * kMillisecond;
  // The master marks a node as unreachable once clients have been failing to reach it for this
  // long. The value must exceed the time that a client needs to reconnect.
  Nanos unreachable_after = 3'000 * kMillisecond;
  // A client's report that a node is unreachable expires unless it is repeated within this time.
  Nanos complaint_ttl = 20'000 * kMillisecond;
  // The "recent" cache hit statistics cover a window of this length.
  Nanos recent_period = 300'000 * kMillisecond;
  // The master waits at most this long for a restarting node before it re-replicates the node's
  // blocks.
  Nanos restart_max = 600'000 * kMillisecond;
  // If re-replication leaves some blocks with too few replicas, the master waits at least this long
  // before it tries again.
  Nanos rescan_min = 1'000 * kMillisecond;
  // The backoff between re-replication attempts doubles up to this limit.
  Nanos rescan_max = 60'000 * kMillisecond;
  // A repair resumes only for room that has stayed free this long. In a full cluster, new puts soon
  // take what removals free, and copies would displace blocks.
  Nanos new_room = 5'000 * kMillisecond;
  // Adaptive eviction ignores the capacity of a node that has not reported for this long.
  Nanos plan_silence = 1'000 * kMillisecond;
  // Masters exchange their prefix-match statistics this often.
  Nanos share_counts = 500 * kMillisecond;
  // A master drops another master's hit statistics after this long without an update.
  Nanos shared_counts_ttl = 10'000 * kMillisecond;
  // An admin command waits up to this long for the cluster to confirm a change, such as a revoked
  // access token.
  Nanos admin_nodes = 5'000 * kMillisecond;
  // An admin command that clears a namespace waits up to this long for the nodes, unless the caller
  // sets a deadline.
  Nanos admin_clear = 10'000 * kMillisecond;
  // A node's last heartbeat can reach the master up to this long after the node has stopped.
  Nanos last_report = 500 * kMillisecond;
};

// This struct holds the timings for the masters' leader election and their state in etcd.
struct EtcdTiming {
  // A master renews its etcd lease and reads the shared state this often.
  Nanos sync = 500 * kMillisecond;
  // A request to one etcd server times out after this long, so that the master can try another.
  Nanos request = 1'500 * kMillisecond;
  // `lease` is the TTL of the leader's etcd lease. A dead leader is replaced after this long. The
  // value must be a whole number of seconds.
  Nanos lease = 5'000 * kMillisecond;
  // A leader relies on its lease for only this long, which leaves a margin for clock drift.
  Nanos leads = 4'000 * kMillisecond;
  // A master treats its copy of the state in etcd as up to date for this long after reading it.
  Nanos holds = 2'000 * kMillisecond;
  // A master may see fewer nodes than another master does, for example while nodes join. If this
  // lasts longer than `behind`, the master with fewer nodes is not allowed to lead.
  Nanos behind = 2'500 * kMillisecond;
};

struct Timing {
  SessionTiming session;
  CallTiming call;
  ClusterTiming cluster;
  NetworkTiming network;
  ServerTiming server;
  MemberTiming member;
  CopyTiming copies;
  MasterTiming master;
  EtcdTiming etcd;
};

inline constexpr Timing kDefaultTiming;

// A stalled connection must move to another network path before the client's health check times
// out.
static_assert(kDefaultTiming.network.control_stall < kDefaultTiming.session.maintenance_idle);
// During a put, the node must give up on the master before the client gives up on the node.
static_assert(kDefaultTiming.server.put_report + kDefaultTiming.server.put_report_far <
              kDefaultTiming.call.late_commit);
// Every running node must have time to join a new master before that master treats its index as
// complete.
static_assert(kDefaultTiming.member.join_again < kDefaultTiming.master.settling);
// A disconnected node must stop serving its objects before a new master lets clients overwrite
// them.
static_assert(kDefaultTiming.member.listed_for < kDefaultTiming.master.settling);
// Clients must stop reading from an unresponsive node before deletions start to skip it. Otherwise
// they could read deleted blocks.
static_assert(kDefaultTiming.cluster.location_ttl + kDefaultTiming.master.master_tick <
                  kDefaultTiming.master.fence &&
              kDefaultTiming.master.fence < kDefaultTiming.master.absence);
// In a copy between nodes, the sender's SSD read must time out before the receiver's request does.
static_assert(kDefaultTiming.copies.pull_ssd < kDefaultTiming.copies.pull);
// A node that is being drained must wait long enough for the masters to elect a new leader.
static_assert(kDefaultTiming.etcd.lease < kDefaultTiming.copies.drain_election);
// A client must have time to reconnect before the master drops its namespace or marks a node as
// unreachable.
static_assert(kDefaultTiming.session.reconnect < kDefaultTiming.master.idle_namespace &&
              kDefaultTiming.session.reconnect < kDefaultTiming.master.unreachable_after);
// A client must be able to report an unreachable node again before its previous report expires.
static_assert(kDefaultTiming.master.complaint_pause < kDefaultTiming.master.complaint_ttl);
// In an RDMA connection test, the client must time out before the node does.
static_assert(kDefaultTiming.network.rdma_probe < kDefaultTiming.network.rdma_node_probe);
// A leader steps down before etcd can elect another one.
static_assert(kDefaultTiming.etcd.leads < kDefaultTiming.etcd.lease);
// If one etcd server does not answer, the leader must have time to renew its lease on another.
static_assert(kDefaultTiming.etcd.sync + 2 * kDefaultTiming.etcd.request <
              kDefaultTiming.etcd.leads);

// Only tests modify these timings (tests/support/timing.py).
inline constinit Timing timing_for_tests;
// Production code reads all timings through this read-only reference.
inline constexpr const Timing& timing = timing_for_tests;

}  // namespace kvstore
