// The MemberRecords class holds the persisted list of a cluster's nodes, and the remove requests
// that are saved for offline nodes.
//
// If a client removes a block while a node is offline, that node still has its replica. The master
// therefore saves the remove request, and delivers it when the node returns.
//
// The master keeps one record for each node process, keyed by the process's id (epoch). The record
// has one of three states:
//   kActive     The node is running.
//   kForgotten  The node is offline. It becomes active again if it returns.
//   kReplaced   Another process has joined with the node's disk or DRAM pool.
//
// An offline node is called *absent* while it is still in the cluster's node list. After a timeout,
// it is taken off the list and is called *expired*.
//
// The master remembers which keys were removed while a node was offline, up to a limit. Beyond that
// limit, the returning node must drop whole namespaces, or even all its blocks.
//
// The master keeps at most kExpiredRecordsMax records of expired nodes. If a node returns after its
// record was erased, it must empty its disks, because they may hold blocks that clients have
// removed.
//
// Each disk stores the cluster's id(), so the master can tell a returning disk from a new one.
//
// kvstore/master/leadership.py persists this class's data as key-value pairs, in a file or in etcd
// (the *state store*). Each sync has three steps:
//   1. Call take_writes() to get the pending changes.
//   2. Write them, and read the whole store back.
//   3. Pass the result to on_read().
//
// A change takes effect in memory before it is persisted.
//
// Two masters may disagree on whether a node is running. The master that still hears from the node
// wins, by writing the node's record again. No saved remove request is lost in such a conflict.
//
// Callers must hold Members::lock(). The class uses no clock or socket.
#pragma once

#include <functional>
#include <map>
#include <optional>

#include "values/system.h"
#include "wire/sockets.h"
#include "wire/wire_cluster.h"

namespace kvstore {

class MemberRecords {
 public:
  // The master remembers at most this many nodes that have timed out of the cluster. It forgets the
  // oldest first.
  static constexpr size_t kExpiredRecordsMax = 256;
  // The master remembers at most this many removed keys for each offline node. The second value
  // applies once the node has timed out of the cluster.
  static constexpr size_t kMissedKeysMax = 131072, kExpiredMemberKeysMax = 16384;
  // This limits the total number of "drop namespace" requests that are saved for offline nodes.
  // Above the limit, one node's requests are replaced by a single "drop everything" request.
  static constexpr size_t kMissedNamespacesMax = 256;
  // The master remembers at most this many puts under names for all offline nodes together. It adds
  // puts for expired nodes only below the second value, since most of those never return.
  static constexpr size_t kMissedPutsMax = 131072, kExpiredMemberPutsMax = 16384;
  // The master remembers at most this many disks. It forgets the least recently updated disk first.
  static constexpr size_t kDisksMax = 4096;

  enum class State : uint8_t { kActive, kForgotten, kReplaced };
  struct Record {
    wire::ClusterNode node;
    wire::Route route = wire::Route::kDirect;
    // These ids identify the node's disks, and its DRAM pool if that survives restarts.
    std::vector<uint64_t> storage{};
    State state = State::kActive;
    // This sequence number sorts nodes by the time at which they left, oldest first.
    uint64_t order = 0;
    void fields(auto& c) {
      c(node.epoch)(node.address, 1024)(node.host, 1024)(node.capacity_bytes)(node.version);
      c.list(node.paths, wire::kPathsMax, 4, wire::kAddressBytesMax)(route, wire::kRoutes);
      c.list(storage, wire::kStorageIdsMax)(state, uint8_t{3})(order);
    }
  };
  // Returns all records, keyed by the node's epoch.
  const std::map<uint64_t, Record>& records() const { return records_; }
  const Record* find(uint64_t epoch) const;
  uint64_t changes() const { return changes_; }
  // Returns the cluster's random id, or zero if the id is not known yet.
  uint64_t id() const;

  // Records that a node is running. Any earlier process that used the same disk or DRAM pool is
  // marked as replaced.
  void activate(Record record);
  void forget(uint64_t epoch, bool as_absent = false);
  // A node gets a new id (epoch) each time it restarts. Given one id, returns all the node's known
  // ids. Two ids belong to the same node if they share a disk or DRAM pool.
  std::vector<uint64_t> with_predecessors(uint64_t epoch) const;
  bool is_absent(uint64_t epoch) const;
  std::vector<uint64_t> expired() const;  // Leaves out the nodes that must begin empty.
  // Returns true if any of these disks or DRAM pools belongs to a known node, running or offline.
  bool has_storage(std::span<const uint64_t> storage) const;
  // Erases the record of a node whose blocks are gone for good. The master then stops saving remove
  // requests for that node.
  void erase(uint64_t epoch);
  // Returns true once this node's record is persisted as "running". By then, the master has loaded
  // all remove requests that were saved for the node.
  bool is_stored(uint64_t epoch) const;

  // ---- the latest position of each disk (values/disk_history.h)
  // Returns the last journal transaction that is known for a disk. The master remembers it even
  // after the disk's node has left, in order to recognise old snapshots of the disk.
  std::optional<DiskPosition> position_of(uint64_t disk) const;
  void set_position(uint64_t disk, DiskPosition position);

  // ---- missed removals
  // Returns the offline nodes for which the master must save a remove or unpin request. `digest`
  // identifies the request's namespace. A node that will drop that namespace anyway is left out.
  std::vector<uint64_t> to_defer_for(const std::string& digest, bool unpins = false) const;
  // Saves a client's remove request until the offline nodes return. To learn whether the request is
  // persisted yet, pass the returned number to has_read().
  uint64_t defer(const std::string& tenant, const std::string& digest, wire::Defer request);
  // Saves a request that makes a node drop many blocks at once. Returns true if the request is
  // already persisted.
  //
  // `digest` selects the blocks to drop. It is a namespace's digest, wire::Missed::kDisks (all
  // blocks on SSD), or wire::Missed::kEverything.
  bool defer_all(uint64_t epoch, const std::string& digest, uint64_t name = random_id().low);
  // Saves puts under names for offline nodes (named_put_relay.h), as far as there is room. A namespace
  // gets half of the room that the others leave, so that busy engines do not take all of it.
  // Names that the index does not list at these nodes get only half as much.
  void defer_puts(const std::string& digest, std::span<const wire::NamedPut> puts,
                  const std::vector<uint64_t>& members, bool is_listed);
  // Returns the remove requests that are saved for this node, including those from before it
  // restarted.
  std::vector<const wire::Missed*> missed_by(uint64_t epoch) const;
  void on_applied(uint64_t epoch, std::span<const uint64_t> names);

  // Erases obsolete node records, along with the remove requests that were saved for those nodes.
  // REQUIRES: is_known().
  void tidy();

  // The health check keeps here what must outlast a master's restart (kvstore/master/incidents.py).
  // An empty note is not stored.
  std::string health_note() const;
  void set_health_note(const std::string& note);

  // ---- storing
  // Enables persistence. Without this call, the records are kept only in memory.
  void await_store() { is_durable_ = true; }
  bool is_durable() const { return is_durable_; }
  bool is_known() const { return !is_durable_ || records_at_first_read_; }
  // Returns true if the first read of the state store found any members.
  bool was_found() const { return records_at_first_read_.value_or(0) > 0; }
  bool has_read(uint64_t ticket) const { return read_ticket_ >= ticket; }
  // Returns why the last sync with the state store failed, or an empty string.
  const std::string& error() const { return error_; }

  using Stored = std::map<std::string, std::string>;
  struct Writes {
    uint64_t ticket = 0;
    // The pairs are keys and values. A value of nullopt deletes the key.
    std::vector<std::pair<std::string, std::optional<std::string>>> in_order;
  };
  // Returns a file descriptor that becomes readable when take_writes() has work.
  int event_fd() const { return wanted_.fd(); }
  bool wants_sync() const { return taken_ticket_ < ticket_; }
  Writes take_writes();
  // Merges the data just read from etcd or the state file. Returns the keys of corrupt entries.
  //
  // Pass rewound=true if the state store has lost entries, for example because it was restored from
  // a backup. The master then writes the lost entries again.
  std::vector<std::string> on_read(uint64_t ticket, const Stored& stored, bool rewound);
  void on_failure(std::string error) { error_ = std::move(error); }

 private:
  struct Deferral {
    wire::Missed missed;
    std::vector<uint64_t> members;
    // `tenant` is the authenticated tenant of the client that removed the keys.
    std::string tenant;
    void fields(auto& c) { c(missed).list(members, wire::kNodesMax)(tenant); }
  };
  struct DeferredPuts : Deferral {
    void fields(auto& c) {
      Deferral::fields(c);
      missed.fields6(c);
    }
  };
  struct Disk {
    uint64_t id = 0;
    DiskPosition position;
    // This sequence number sorts disks by their last update, oldest first.
    uint64_t order = 0;
    void fields(auto& c) { c(id)(position)(order); }
  };
  void put(const Record& record);
  // Stores `deferral`, or erases it if its list of members is empty.
  void put(const Deferral& deferral);
  void write(const std::string& key, const std::optional<std::string>& value);
  bool take(const std::string& key, const std::optional<std::string>& value);
  bool is_expired(uint64_t epoch) const;
  size_t room_for_puts(const std::string& digest, size_t limit) const;
  uint64_t next_ticket();
  void retire(Record record, State state);
  void drop_members(const std::function<bool(const Deferral&, uint64_t)>& drops);
  void merge(Deferral deferral);
  void coarsen(const std::map<uint64_t, size_t>& members);
  void make_room();

  Stored values_;  // values_ mirrors the state store, plus the changes that are not stored yet.
  std::map<uint64_t, Record> records_;
  std::map<uint64_t, Disk> disks_;  // The key is the disk's id.
  // deferrals_ holds the remove requests saved for offline nodes, by id (wire::Missed::name).
  std::map<uint64_t, Deferral> deferrals_;
  // This map tracks the changes that are not persisted yet. It maps each changed key to the
  // sequence number of its latest change.
  std::map<std::string, uint64_t> unstored_;
  uint64_t changes_ = 0, ticket_ = 0, taken_ticket_ = 0, read_ticket_ = 0;
  bool is_durable_ = false;
  // `records_at_first_read_` is the number of nodes found in the first read of the state store.
  std::optional<size_t> records_at_first_read_;
  std::string error_;
  Event wanted_;
};

}  // namespace kvstore
