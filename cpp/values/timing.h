// This file defines all timeouts and intervals between clients, nodes and masters that are not user
// options.
//
// A call's deadline comes from its caller. A timeout in this file may end a step earlier, but only
// so that another server or path can be tried. Intervals for polling the local process or its
// devices are defined next to their loops.
// Threads: any thread may read the values, because they are constant outside tests.
#pragma once

#include "values/types.h"

namespace kvstore {

// This struct holds the timings for a client's session with one node or master.
struct SessionTiming {
  // The first handshake needs several round trips, so it may take this long even if the client's
  // timeout_s is shorter.
  Nanos connect = 5'000 * kMillisecond;
  // The maintenance thread's later handshakes and probes get at least this long. They need less
  // time than the first handshake, because they are retried.
  Nanos reconnect = 1'000 * kMillisecond;
  // A handshake moves on to the next master or network path after this long, if there is one.
  Nanos next_address = 1'000 * kMillisecond;
  // A client waits this long after a failed handshake. The backoff doubles with each failure.
  Nanos first_backoff = 10 * kMillisecond;
  // After a timeout, the circuit breaker stays closed for at least this long, because the node may
  // only be busy.
  Nanos silence = 100 * kMillisecond;
  // A caller waits at most this long to send a lease release. An unsent release stays pending.
  Nanos goodbye = 100 * kMillisecond;
  // Before it unmaps a dead node's pool, a client waits up to this long for running copies to
  // finish.
  Nanos unmap_wait = 100 * kMillisecond;
  // The maintenance thread pauses this long between rounds while it has work left.
  Nanos maintenance_busy = 100 * kMillisecond;
  // The maintenance thread checks an idle session this often, which is how it notices a lost node.
  Nanos maintenance_idle = 1'000 * kMillisecond;
  // If a DNS lookup takes longer than this, the previous result is used.
  Nanos slow_lookup = 50 * kMillisecond;
};

// This struct holds the timings for a client's calls.
struct CallTiming {
  // A long wait at a node, such as for free space, is split into requests of this length, so that
  // the client can cancel in between.
  Nanos room_slice = 50 * kMillisecond;
  // A put that obtained its slots before the deadline gets this much extra time to write and
  // commit.
  Nanos late_commit = 200 * kMillisecond;
  // `scan` is the minimum timeout for a call that scans a node's whole block table.
  Nanos scan = 10'000 * kMillisecond;
  // `copy` is the minimum timeout for a transfer whose caller has set no deadline.
  Nanos copy = 30'000 * kMillisecond;
  // A queued save waits at most this long for the running save of its prefix.
  Nanos save_order = 50 * kMillisecond;
  // A save yields to loads for at most this long, so that it cannot starve.
  Nanos save_yield = 1'000 * kMillisecond;
};

// This struct holds the timings for a client that finds nodes through a master.
struct ClusterTiming {
  // A call that is waiting for a node or a replica polls at this interval.
  Nanos cluster_retry = 10 * kMillisecond;
  // If a normally fast master does not answer within this time, the client asks the nodes directly.
  Nanos master_turn = 50 * kMillisecond;
  // A clear pauses this long before it tries the next master, because an election may be in
  // progress.
  Nanos next_master = 50 * kMillisecond;
  // A client fails over from a lagging master at most once per this interval.
  Nanos master_stay = 500 * kMillisecond;
  // After a change of master, a client keeps querying known nodes directly for this long if the new
  // master does not list them.
  Nanos master_doubt = 60'000 * kMillisecond;
  // Cached block locations expire after this long, so that clients discover new replicas.
  Nanos location_ttl = 1'000 * kMillisecond;
  // The registration of a long prefix expires after this long. The client then locates the prefix
  // again, and a node drops the registration if it is idle.
  Nanos chain_ttl = 30'000 * kMillisecond;
  // Under an adaptive eviction plan, puts refresh the last-access time of a registered prefix this
  // often. The interval is shorter than the time for which new blocks are protected from eviction.
  Nanos chain_stamp = 2'000 * kMillisecond;
  // Once a client's node load figures are this old, its next lookup also requests fresh ones. Large
  // clusters use a longer interval.
  Nanos load_ttl_min = 50 * kMillisecond;
  // Once a client's node load figures are this old, a put refreshes them with a separate request.
  Nanos load_ttl_max = 1'000 * kMillisecond;
  // After the master reports that no node has room, the client waits this long before asking again.
  Nanos no_room_pause = 5 * kMillisecond;
  // A call faster than this never marks a node as slow, because a busy host alone can cause such a
  // delay.
  Nanos slow_call = 10 * kMillisecond;
  // A slow node is avoided this long before it is tried again.
  Nanos avoid_min = 1'000 * kMillisecond;
  // The time for which a slow node is avoided doubles on each retry, up to this limit.
  Nanos avoid_max = 16'000 * kMillisecond;
};

// This struct holds the timings for RDMA, and for failover between network paths.
struct NetworkTiming {
  // A TCP path must go without ACKs for at least this long before it fails over, because Linux
  // delays ACKs by 40 ms.
  Nanos stall_min = 50 * kMillisecond;
  // A stalled TCP path fails over after at most this long, even if the deadline is far away.
  Nanos stall_max = 200 * kMillisecond;
  // A stalled control connection fails over after this long. The value must be below
  // maintenance_idle.
  Nanos control_stall = 900 * kMillisecond;
  // A failed network path is probed again after this backoff, which doubles with each failure.
  Nanos path_rest = 250 * kMillisecond;
  // A network path's backoff is reset once the path has worked for this long.
  Nanos path_healed = 30'000 * kMillisecond;
  // Paths that share a NIC look for a separate NIC this often, in case a link has come back up.
  Nanos nic_choice = 10'000 * kMillisecond;
  // A path's measured throughput expires after this long, so that a slow path gets traffic and is
  // measured again.
  Nanos path_rate_ttl = 10'000 * kMillisecond;
  // A node logs the failures of a network path at most once per this interval.
  Nanos path_log = 5'000 * kMillisecond;
  // An RDMA transfer gets at least this long on one path before it fails over.
  Nanos rdma_try_min = 50 * kMillisecond;
  // An RDMA transfer fails over after at most this long, even if the deadline is far away.
  Nanos rdma_try_max = 5'000 * kMillisecond;
  // A client's RDMA probe may take this long, which includes setting up the endpoints.
  Nanos rdma_probe = 10'000 * kMillisecond;
  // The node's side of an RDMA probe may take this long. The value must exceed rdma_probe.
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
  // A peer that stalls for this long in the middle of a message is disconnected, because it may be
  // holding pool slots.
  Nanos stalled_peer = 30'000 * kMillisecond;
  // A server checks its connections' deadlines this often.
  Nanos deadline_check = 250 * kMillisecond;
  // A server that runs out of file descriptors pauses this long, instead of spinning on accept().
  Nanos accept_pause = 100 * kMillisecond;
  // A tenant's handshake waits up to this long for a newly started server to learn which tokens are
  // revoked.
  Nanos revocations_wait = 2'000 * kMillisecond;
  // A running request may continue for this long after its access token expires.
  Nanos token_grace = 1'000 * kMillisecond;
  // A put waits this long for the master to acknowledge its blocks, and then returns with
  // visible=False, so that a dead master cannot stall it.
  Nanos put_report = 50 * kMillisecond;
  // For a distant master, put_report is extended by two round trips, up to this limit. The sum of
  // both values must be below late_commit.
  Nanos put_report_far = 145 * kMillisecond;
  // A pin waits this long for the tenant's current cluster-wide quota usage, and then uses the last
  // known figures.
  Nanos pin_report = 100 * kMillisecond;
  // A pin or prefetch may wait at least this long for the SSD. Before wire version 4, these
  // requests carry no deadline.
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
  // A node retries a lost master this often. The value must be below MasterTiming::settling.
  Nanos join_again = 1'000 * kMillisecond;
  // A node batches changes for this long before it reports them, unless a put is waiting.
  Nanos report_pause = 10 * kMillisecond;
  // An idle node still reports this often, because the master's orders arrive in the replies.
  Nanos orders_poll = 100 * kMillisecond;
  // A node recounts its blocks this often. This is also its idle report interval for a master on
  // wire version 1.
  Nanos heartbeat = 500 * kMillisecond;
  // A node disconnects if a master does not answer a report within this time, because the host name
  // may now belong to another master.
  Nanos report = 3'000 * kMillisecond;
  // A stopping node waits only this long for the reply to its final report.
  Nanos leave = 200 * kMillisecond;
  // A node serves upserted objects for only this long after its last acknowledged report, because
  // it could miss upserts while cut off. The value must be below MasterTiming::settling and
  // --suspect-s.
  Nanos listed_for = 2'900 * kMillisecond;
  // The local process that holds the pool during a warm restart must answer within this time.
  Nanos pool_holder = 5'000 * kMillisecond;
  // Match counts that a node relays between masters are dropped as stale after this long.
  Nanos relay_ttl = 1'000 * kMillisecond;
  // A prefix match seen by a standby master may reach the leader this long after the request's
  // puts.
  Nanos relay_delay = 2'000 * kMillisecond;
  // A node falls back to LRU if it receives no new eviction plan for this long.
  Nanos plan_ttl = 2'000 * kMillisecond;
  // A recurring warning is logged at most once per this interval.
  Nanos warn_again = 60'000 * kMillisecond;
};

// This struct holds the timings for copies between nodes, in which the destination pulls from the
// source.
struct CopyTiming {
  // A copy between nodes fails if it makes no progress for this long, and is then rescheduled.
  Nanos pull = 2'000 * kMillisecond;
  // A copy or report that stalls for this long fails over to another network path, if there is one.
  Nanos pull_stall = 500 * kMillisecond;
  // The destination of a copy waits up to this long for demotion to the SSD to free DRAM.
  Nanos pull_room = 500 * kMillisecond;
  // The source of a copy waits up to this long for reads from its SSD. The value must be below
  // `pull`.
  Nanos pull_ssd = 1'000 * kMillisecond;
  // To limit its rate, the source of a copy may ask the destination to pause for up to this long.
  Nanos pull_pause_max = 10'000 * kMillisecond;
  // A node closes its connections to source nodes after this long without a copy.
  Nanos pull_idle = 2'000 * kMillisecond;
  // A copied block is rejected if it was requested longer ago than this. That allows the tombstones
  // of removed blocks to expire.
  Nanos copy_ttl = 30'000 * kMillisecond;
  // A node waits this long before it reports a put as an access, so that the client has time to
  // write the other replicas.
  Nanos replica_wait = 1'000 * kMillisecond;
  // Accesses to a block are propagated to its other replicas at least this often.
  Nanos use_period_max = 60'000 * kMillisecond;
  // A node detects hot blocks by counting reads over a window of this length.
  Nanos hot_window = 2'000 * kMillisecond;
  // A draining node reports that it has no master after this long without a reply.
  Nanos drain_silence = 1'000 * kMillisecond;
  // A draining node waits this long for a new leader. The value must exceed EtcdTiming::lease.
  Nanos drain_election = 10'000 * kMillisecond;
};

// This struct holds the timings for a master's tracking of nodes and namespaces.
struct MasterTiming {
  // A new master gives nodes this long to join before it treats its index as complete.
  Nanos settling = 3'000 * kMillisecond;
  // A node that is silent for this long counts as absent, so that removals can proceed without it
  // within 30 s.
  Nanos absence = 29'000 * kMillisecond;
  // A silent node is fenced off from readers this long before it counts as absent. The value must
  // exceed location_ttl + master_tick.
  Nanos fence = 2'000 * kMillisecond;
  // A namespace is dropped after this long without blocks or clients. The value must exceed the
  // time that a client needs to reconnect.
  Nanos idle_namespace = 5'000 * kMillisecond;
  // A master checks for silent nodes this often.
  Nanos master_tick = 250 * kMillisecond;
  // A gap between ticks longer than this means that the master itself was paused, so the gap does
  // not count as silence of its nodes.
  Nanos tick_gap = 1'000 * kMillisecond;
  // A master that was paused for this long distrusts its index for the `settling` period, as it
  // does after a start.
  Nanos master_asleep = 2'000 * kMillisecond;
  // A node counts as slow for this long after a client has reported it as slow.
  Nanos slow_node_ttl = 30'000 * kMillisecond;
  // A client reports an unreachable node to its master at most this often.
  Nanos complaint_pause = 1'000 * kMillisecond;
  // A node counts as unreachable once clients have complained about it for this long. The value
  // must exceed the time that a client needs to reconnect.
  Nanos unreachable_after = 3'000 * kMillisecond;
  // A client's complaint about a node expires if it is not repeated within this time.
  Nanos complaint_ttl = 20'000 * kMillisecond;
  // The recent hit statistics that the tools show cover a period of this length.
  Nanos recent_period = 300'000 * kMillisecond;
  // A restarting node can postpone the re-replication of its blocks by at most this long.
  Nanos restart_max = 600'000 * kMillisecond;
  // A repair that leaves blocks under-replicated is retried after this backoff.
  Nanos rescan_min = 1'000 * kMillisecond;
  // The backoff between repair attempts doubles up to this limit.
  Nanos rescan_max = 60'000 * kMillisecond;
  // The eviction plan stops counting a node's capacity once the node has been silent for this long.
  Nanos plan_silence = 1'000 * kMillisecond;
  // Masters exchange their match counts this often.
  Nanos share_counts = 500 * kMillisecond;
  // The match counts from another master expire once it has been silent for this long.
  Nanos shared_counts_ttl = 10'000 * kMillisecond;
  // An admin call waits up to this long for each node to answer or become suspect.
  Nanos admin_nodes = 5'000 * kMillisecond;
  // An admin clear that has no deadline waits up to this long for the nodes.
  Nanos admin_clear = 10'000 * kMillisecond;
  // A stopped node's last report may arrive this late, so only a later report proves that it is
  // alive.
  Nanos last_report = 500 * kMillisecond;
};

// This struct holds the timings for the masters' leader election and their state in etcd.
struct EtcdTiming {
  // A master renews its etcd lease and reads the shared state this often.
  Nanos sync = 500 * kMillisecond;
  // A request to etcd times out after this long, which leaves time to try another etcd member
  // before the lease expires.
  Nanos request = 1'500 * kMillisecond;
  // A dead leader is replaced when its etcd lease of this length expires. etcd takes whole seconds.
  Nanos lease = 5'000 * kMillisecond;
  // A leader relies on its lease for only this long, which leaves a margin for clock drift.
  Nanos leads = 4'000 * kMillisecond;
  // A master treats the state that it has read from etcd as current for this long.
  Nanos holds = 2'000 * kMillisecond;
  // A master counts as lagging once it has known fewer nodes than another master for this long.
  // Brief differences are normal, because a node joins each master separately.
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

// A stalled control connection fails over before the maintenance thread's probe gives up.
static_assert(kDefaultTiming.network.control_stall < kDefaultTiming.session.maintenance_idle);
// A node stops waiting for the master to acknowledge a put before the client gives up on the
// commit.
static_assert(kDefaultTiming.server.put_report + kDefaultTiming.server.put_report_far <
              kDefaultTiming.call.late_commit);
// Every node that is up joins a new master before that master trusts its index.
static_assert(kDefaultTiming.member.join_again < kDefaultTiming.master.settling);
// A node that is cut off stops serving upserted objects before a new master goes on without it.
static_assert(kDefaultTiming.member.listed_for < kDefaultTiming.master.settling);
// Clients have stopped reading from a silent node before removals go on without it.
static_assert(kDefaultTiming.cluster.location_ttl + kDefaultTiming.master.master_tick <
                  kDefaultTiming.master.fence &&
              kDefaultTiming.master.fence < kDefaultTiming.master.absence);
// A source gives up on its SSD before the node that pulls gives up on the source.
static_assert(kDefaultTiming.copies.pull_ssd < kDefaultTiming.copies.pull);
// A drain outlasts the election of a new leader.
static_assert(kDefaultTiming.etcd.lease < kDefaultTiming.copies.drain_election);
// A client that only reconnects neither loses its namespace nor marks its node as unreachable.
static_assert(kDefaultTiming.session.reconnect < kDefaultTiming.master.idle_namespace &&
              kDefaultTiming.session.reconnect < kDefaultTiming.master.unreachable_after);
// A repeated complaint arrives before the last one expires.
static_assert(kDefaultTiming.master.complaint_pause < kDefaultTiming.master.complaint_ttl);
// A node keeps its side of an RDMA probe until the client has given up.
static_assert(kDefaultTiming.network.rdma_probe < kDefaultTiming.network.rdma_node_probe);
// A leader steps down before etcd can elect another one.
static_assert(kDefaultTiming.etcd.leads < kDefaultTiming.etcd.lease);
// A leader can try a second member of etcd before it has to step down.
static_assert(kDefaultTiming.etcd.sync + 2 * kDefaultTiming.etcd.request <
              kDefaultTiming.etcd.leads);

// Only tests modify these timings (tests/support/timing.py).
inline constinit Timing timing_for_tests;
// Production code reads all timings through this read-only reference.
inline constexpr const Timing& timing = timing_for_tests;

}  // namespace kvstore
