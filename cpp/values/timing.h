// Every wait of the protocol between clients, nodes and masters that has no option of its own.
//
// A call's deadline comes from its caller. A wait in here may end a step earlier only so that another
// server or path is tried. Intervals at which a thread looks at its own process or devices stand
// beside their loops.
// Threads: any thread may read the waits, since they are constant.
#pragma once

#include "values/types.h"

namespace kvstore {

// These waits govern a client's session with one node or master.
struct SessionTiming {
  // The first handshake may take this long, or timeout_s: it needs several round trips.
  Nanos connect = 5'000 * kMillisecond;
  // The same for the keeper's later handshakes and probes, which are repeated.
  Nanos reconnect = 1'000 * kMillisecond;
  // A handshake then tries the next master or path, if there is one.
  Nanos next_address = 1'000 * kMillisecond;
  // It follows a failed handshake, and doubles with each failure.
  Nanos first_backoff = 10 * kMillisecond;
  // The circuit stays closed after a timeout, since the node may only be busy.
  Nanos silence = 100 * kMillisecond;
  // Nobody waits longer for a release to be sent; it then stays owed.
  Nanos goodbye = 100 * kMillisecond;
  // Copies from a dead node's pool end within this.
  Nanos unmap_wait = 100 * kMillisecond;
  // The keeper pauses between rounds that leave work.
  Nanos maintenance_busy = 100 * kMillisecond;
  // An idle client notices a lost node this late.
  Nanos maintenance_idle = 1'000 * kMillisecond;
  // The name server's last answer is then used instead.
  Nanos slow_lookup = 50 * kMillisecond;
};

// These waits govern a client's calls.
struct CallTiming {
  // A wait at the node can be cancelled this often.
  Nanos room_slice = 50 * kMillisecond;
  // Blocks that were granted by the deadline get this much more.
  Nanos late_commit = 200 * kMillisecond;
  // A call that walks a node's whole table gets at least this.
  Nanos scan = 10'000 * kMillisecond;
  // A transfer without a deadline gets at least this.
  Nanos copy = 30'000 * kMillisecond;
  // A queued save waits no longer for the running one that it goes on from.
  Nanos save_order = 50 * kMillisecond;
  // A save pauses for loads no longer, so that it cannot starve.
  Nanos save_yield = 1'000 * kMillisecond;
};

// These waits govern a client that reaches nodes through a master.
struct ClusterTiming {
  // A call that waits for a node or a copy looks this often.
  Nanos cluster_retry = 10 * kMillisecond;
  // The nodes are then asked in place of a master whose answers have been quicker.
  Nanos master_turn = 50 * kMillisecond;
  // A clear pauses before it asks the next master, which may be elected.
  Nanos next_master = 50 * kMillisecond;
  // A client leaves a master that is behind no more often.
  Nanos master_stay = 500 * kMillisecond;
  // A known node that a new master lacks is asked directly this long.
  Nanos master_doubt = 60'000 * kMillisecond;
  // Cached locations then expire, so that new replicas are found.
  Nanos location_ttl = 1'000 * kMillisecond;
  // The holders of a long chain's head are then looked for again, and a node forgets an idle chain.
  Nanos chain_ttl = 30'000 * kMillisecond;
  // Under an eviction plan a put then touches its long head again; it is below a put's grace.
  Nanos chain_stamp = 2'000 * kMillisecond;
  // Older loads ride on a look-up; later in a large cluster.
  Nanos load_ttl_min = 50 * kMillisecond;
  // A put asks for loads that are older.
  Nanos load_ttl_max = 1'000 * kMillisecond;
  // A master that knew of no room is not asked again at once.
  Nanos no_room_pause = 5 * kMillisecond;
  // A busy host alone delays a call so much, so less is not slow.
  Nanos slow_call = 10 * kMillisecond;
  // A slow node is avoided this long before it is tried again.
  Nanos avoid_min = 1'000 * kMillisecond;
  // That pause doubles up to this.
  Nanos avoid_max = 16'000 * kMillisecond;
};

// These waits govern the failover between paths, and RDMA.
struct NetworkTiming {
  // A TCP path without ACKs fails over no sooner: Linux delays them by 40 ms.
  Nanos stall_min = 50 * kMillisecond;
  // It fails over by then, however long the deadline is.
  Nanos stall_max = 200 * kMillisecond;
  // The same for the control connection; it is below maintenance_idle.
  Nanos control_stall = 900 * kMillisecond;
  // A failed path rests before its probe; it doubles with each failure.
  Nanos path_rest = 250 * kMillisecond;
  // A path that has worked this long starts with a short rest again.
  Nanos path_healed = 30'000 * kMillisecond;
  // Paths that share a NIC look for another one this often, since its link may have been down.
  Nanos nic_choice = 10'000 * kMillisecond;
  // A slow path then gets a slice again, which measures it.
  Nanos path_rate_ttl = 10'000 * kMillisecond;
  // A node logs one path's failures no more often.
  Nanos path_log = 5'000 * kMillisecond;
  // An RDMA slice fails over no sooner.
  Nanos rdma_try_min = 50 * kMillisecond;
  // It fails over by then, however long the deadline is.
  Nanos rdma_try_max = 5'000 * kMillisecond;
  // A client's probe includes setting up the endpoints.
  Nanos rdma_probe = 10'000 * kMillisecond;
  // The node's side of that probe outlasts the client's.
  Nanos rdma_node_probe = 30'000 * kMillisecond;
  // A node then gives up reading from a client, which may be dead.
  Nanos rdma_node_read = 5'000 * kMillisecond;
  // Reads that a NIC has begun get this beyond their deadline.
  Nanos rdma_finish = 50 * kMillisecond;
  // A peer that owes reads and gives no sign is then lost.
  Nanos rdma_drain = 2'000 * kMillisecond;
  // An unused endpoint is then closed, which frees its memory.
  Nanos rdma_idle = 5'000 * kMillisecond;
};

// These waits govern the server of a node or master.
struct ServerTiming {
  // A peer that has not proved itself by then loses its connection.
  Nanos hello = 5'000 * kMillisecond;
  // So does one that stops amid a message, since it holds slots.
  Nanos stalled_peer = 30'000 * kMillisecond;
  // A server looks at its connections' deadlines this often.
  Nanos deadline_check = 250 * kMillisecond;
  // A server without descriptors does not spin on accept().
  Nanos accept_pause = 100 * kMillisecond;
  // A tenant's hello waits for a new server to learn what is revoked.
  Nanos revocations_wait = 2'000 * kMillisecond;
  // A request that is under way outlives its token by this.
  Nanos token_grace = 1'000 * kMillisecond;
  // A put then returns with visible=False: a dead master must not stall it.
  Nanos put_report = 50 * kMillisecond;
  // A distant master gets two of its round trips more, up to this; the sum is below late_commit.
  Nanos put_report_far = 145 * kMillisecond;
  // A pin waits for the cluster's sums, and then goes by the last ones.
  Nanos pin_report = 100 * kMillisecond;
  // The least wait of a pin or prefetch for the SSD; before wire 4 they carry no deadline.
  Nanos ssd_promote = 750 * kMillisecond;
};

// These waits govern a node's reports to its masters.
struct MemberTiming {
  // The masters' names must resolve within this, or the old addresses stay.
  Nanos master_lookup = 1'000 * kMillisecond;
  // They are resolved this often, since masters move.
  Nanos master_lookup_again = 2'000 * kMillisecond;
  // The handshake with a master may take this long, and the join too.
  Nanos join = 2'000 * kMillisecond;
  // A lost master is tried this often; it is below settling.
  Nanos join_again = 1'000 * kMillisecond;
  // Changes that no put waits for are batched this long.
  Nanos report_pause = 10 * kMillisecond;
  // An idle node reports this often, since orders ride on the replies.
  Nanos orders_poll = 100 * kMillisecond;
  // A node counts its blocks, and reports to a master of wire 1, this often.
  Nanos heartbeat = 500 * kMillisecond;
  // A silent master is then left, since another may have its name.
  Nanos report = 3'000 * kMillisecond;
  // The last report must not hold up a stop.
  Nanos leave = 200 * kMillisecond;
  // Upserted objects are served after a report; it is below settling and --suspect-s.
  Nanos listed_for = 2'900 * kMillisecond;
  // The holder of a kept pool, which is on the same host, must answer within this.
  Nanos pool_holder = 5'000 * kMillisecond;
  // Match counts for another master are then dropped as stale.
  Nanos relay_ttl = 1'000 * kMillisecond;
  // A standby's match reaches the leader this long after its puts.
  Nanos relay_delay = 2'000 * kMillisecond;
  // A node without a newer eviction plan then evicts by LRU.
  Nanos plan_ttl = 2'000 * kMillisecond;
  // The same warning is repeated no more often.
  Nanos warn_again = 60'000 * kMillisecond;
};

// These waits govern copies between nodes.
struct CopyTiming {
  // A pull without progress then fails, and is planned again.
  Nanos pull = 2'000 * kMillisecond;
  // A pull or a report on one of several paths then fails over.
  Nanos pull_stall = 500 * kMillisecond;
  // A pull waits for the SSD to make room.
  Nanos pull_room = 500 * kMillisecond;
  // The source waits for its SSD; it is below pull.
  Nanos pull_ssd = 1'000 * kMillisecond;
  // A source may ask for a pause up to this, to bound its rate.
  Nanos pull_pause_max = 10'000 * kMillisecond;
  // Unused connections to sources are then closed.
  Nanos pull_idle = 2'000 * kMillisecond;
  // An older copy is refused, so tombstones need not last for ever.
  Nanos copy_ttl = 30'000 * kMillisecond;
  // A put is reported as a use after this, by when its client has put the other replicas.
  Nanos replica_wait = 1'000 * kMillisecond;
  // A block that is in use is marked so on its other nodes at least this often.
  Nanos use_period_max = 60'000 * kMillisecond;
  // Reads are counted over this, to find hot blocks.
  Nanos hot_window = 2'000 * kMillisecond;
  // A drain without orders then says that it has no master.
  Nanos drain_silence = 1'000 * kMillisecond;
  // It waits for the next leader; this exceeds etcd_lease.
  Nanos drain_election = 10'000 * kMillisecond;
};

// These waits govern a master's view of its nodes and namespaces.
struct MasterTiming {
  // Nodes have this long to join a new master, before its index counts.
  Nanos settling = 3'000 * kMillisecond;
  // A silent node then counts as absent, so that removals go on without it within 30 s.
  Nanos absence = 29'000 * kMillisecond;
  // Clients stop reading from it so much earlier; this exceeds location_ttl and master_tick together.
  Nanos fence = 2'000 * kMillisecond;
  // A namespace without blocks and clients then ends; this exceeds a client's time to reconnect.
  Nanos idle_namespace = 5'000 * kMillisecond;
  // A master looks at its nodes' silence this often.
  Nanos master_tick = 250 * kMillisecond;
  // A longer gap between ticks is the master's own fault, and no node's.
  Nanos tick_gap = 1'000 * kMillisecond;
  // After such a gap the master settles again.
  Nanos master_asleep = 2'000 * kMillisecond;
  // A node counts as slow this long after a client has said so.
  Nanos slow_node_ttl = 30'000 * kMillisecond;
  // A client that cannot reach a node tells its master this often.
  Nanos complaint_pause = 1'000 * kMillisecond;
  // The node counts as unreachable once that has gone on so long; this exceeds a reconnection.
  Nanos unreachable_after = 3'000 * kMillisecond;
  // A complaint counts this long after it was last made.
  Nanos complaint_ttl = 20'000 * kMillisecond;
  // The tools show the prompts of so long a period.
  Nanos recent_period = 300'000 * kMillisecond;
  // A restarting node puts repair off no longer.
  Nanos restart_max = 600'000 * kMillisecond;
  // A repair that has left blocks short is tried again after this.
  Nanos rescan_min = 1'000 * kMillisecond;
  // That pause doubles up to this.
  Nanos rescan_max = 60'000 * kMillisecond;
  // A silent node's room then leaves the eviction plan.
  Nanos plan_silence = 1'000 * kMillisecond;
  // Masters exchange their match counts this often.
  Nanos share_counts = 500 * kMillisecond;
  // A silent master's counts then end.
  Nanos shared_counts_ttl = 10'000 * kMillisecond;
  // An operator's call waits for the nodes' answers, or their silence.
  Nanos admin_nodes = 5'000 * kMillisecond;
  // A clear without a deadline waits for the nodes.
  Nanos admin_clear = 10'000 * kMillisecond;
  // A stopped node's last report may still be under way.
  Nanos last_report = 500 * kMillisecond;
};

// These waits govern the masters' election and their state in etcd.
struct EtcdTiming {
  // A master renews its lease and reads the state this often.
  Nanos sync = 500 * kMillisecond;
  // The next member of etcd is then asked, within the lease.
  Nanos request = 1'500 * kMillisecond;
  // A dead leader is replaced after this; etcd takes whole seconds.
  Nanos lease = 5'000 * kMillisecond;
  // A leader trusts its lease this long, since clocks differ in rate.
  Nanos leads = 4'000 * kMillisecond;
  // A master trusts what it has read from etcd this long.
  Nanos holds = 2'000 * kMillisecond;
  // A master may lack a node this long: they hear of it at different times.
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
// A put's wait for its report ends before the client gives up on the commit.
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

// Only tests write this, to make a wait shorter or longer (tests/support/timing.py).
inline constinit Timing timing_for_tests;
// The product reads its waits here, and cannot change them.
inline constexpr const Timing& timing = timing_for_tests;

}  // namespace kvstore
