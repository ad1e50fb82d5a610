// MemberRecords holds the persisted list of a cluster's nodes, and the block removals that each
// node missed while it was offline. Clients remove a block directly from every *active* node. For
// an inactive (*forgotten*) node, the removal is saved here, so that the node cannot bring the
// block back.
//
// A node's record goes through these states:
//   1. It is active while the node runs.
//   2. When the node goes offline, it is inactive (kForgotten), but still listed as *absent*.
//   3. After a timeout it expires (is *struck off*), and is no longer listed.
//   4. If there are too many expired records, the oldest is erased.
// A record becomes active again when its node returns, and is *replaced* when another process joins
// with its disk or pool. Records are keyed by the process's epoch.
//
// The backlog of removals is bounded. If an offline node misses too many, it must drop whole
// namespaces, or even all its blocks, when it returns.
//
// If a node returns after its record was erased, its disks are emptied, because its missed removals
// are unknown. The master recognises such disks by the cluster's membership id, which each disk
// stores.
//
// The records are key-value pairs, which kvstore/master/leadership.py keeps in a file or in etcd:
//   1. take_writes() returns the pending changes.
//   2. The caller stores them, and reads the whole state back.
//   3. on_read() merges that state.
// A change takes effect in memory at once. Masters may overwrite each other's changes. The master
// that hears from the member then repeats its change, and no lost write lets a member miss a
// removal.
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
  // At most this many records of expired members are kept. The oldest are erased first.
  static constexpr size_t kAwayMax = 256;
  // The master remembers up to kMissedKeysMax keys that were removed while a node was offline.
  // Beyond that, the node must drop a whole namespace when it returns. The second, lower limit is
  // for nodes whose membership has expired.
  static constexpr size_t kMissedKeysMax = 131072, kExpiredMemberKeysMax = 16384;
  // Offline nodes can have at most this many pending orders to drop a namespace, in total. Beyond
  // that, the node with the most orders is told to drop all its blocks instead.
  static constexpr size_t kMissedNamespacesMax = 256;
  // Journal positions are kept for this many disks. The least recently updated is dropped first.
  static constexpr size_t kDisksMax = 4096;

  enum class State : uint8_t { kActive, kForgotten, kReplaced };
  struct Record {
    wire::ClusterNode node;
    wire::Route route = wire::Route::kDirect;
    // These ids identify the node's disks, and its DRAM pool if that survives restarts.
    std::vector<uint64_t> storage{};
    State state = State::kActive;
    // Inactive records are numbered in the order in which they became inactive.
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
  // Returns the random id of the cluster's persisted node list, or zero if the id is not known yet.
  uint64_t id() const;

  // Marks a node's record as active. Any other record with the same disk or DRAM pool belongs to an
  // earlier process, and is marked as replaced.
  void activate(Record record);
  void forget(uint64_t epoch, bool as_absent = false);
  // Returns the ids (epochs) of all node processes that have used this node's disks or DRAM pool,
  // including `epoch` itself.
  std::vector<uint64_t> with_predecessors(uint64_t epoch) const;
  bool is_absent(uint64_t epoch) const;
  // Returns true if a node's record lists any of these disk or pool ids. Records in the state
  // kReplaced are ignored.
  bool has_storage(std::span<const uint64_t> storage) const;
  // Erases the record of a node that cannot return with its old blocks.
  void erase(uint64_t epoch);
  // Returns true once the state store lists the node as active. This implies that the master has
  // loaded all block removals that the node missed while offline.
  bool is_stored(uint64_t epoch) const;

  // ---- the latest position of each disk (values/disk_history.h)
  // Returns a disk's latest journal position, which is used to detect outdated clones of the disk.
  // The position is kept even after the disk's node has left.
  std::optional<DiskPosition> position_of(uint64_t disk) const;
  void set_position(uint64_t disk, DiskPosition position);

  // ---- missed removals
  // Returns the offline nodes that must be told later about a block removal in this namespace. A
  // node that will drop the whole namespace anyway is left out. If `unpins` is true, the same
  // applies to unpinning blocks.
  std::vector<uint64_t> to_defer_for(const std::string& digest, bool unpins = false) const;
  // Saves a block removal for delivery to nodes that are offline. Pass the result to has_read() to
  // learn whether the removal has been persisted.
  uint64_t defer(const std::string& tenant, const std::string& digest, wire::Defer request);
  // Records that the node must drop a whole namespace, and returns true if that order is already
  // persisted. `digest` identifies the namespace, or is wire::Missed::kEverything or kDisks.
  bool defer_all(uint64_t epoch, const std::string& digest, uint64_t name = random_id().low);
  // Returns the block removals that this node missed while offline. They include those missed by
  // earlier processes that used the same disks or DRAM pool.
  std::vector<const wire::Missed*> missed_by(uint64_t epoch) const;
  void on_applied(uint64_t epoch, std::span<const uint64_t> names);

  // Erases the node records and deferred block removals that are obsolete. REQUIRES: is_known().
  void tidy();

  // ---- storing
  // Enables persistence. Without this call, the records are kept only in memory.
  void await_store() { is_durable_ = true; }
  bool is_durable() const { return is_durable_; }
  bool is_known() const { return !is_durable_ || first_read_; }
  // Returns true if the first read of the state store found any members.
  bool was_found() const { return first_read_.value_or(0) > 0; }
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
  // Merges in the data read from the master's state store, and returns the keys of any corrupt
  // values. Pass true for `rewound` if the state store has lost data, so that the lost entries are
  // written again.
  std::vector<std::string> on_read(uint64_t ticket, const Stored& stored, bool rewound);
  void on_failure(std::string error) { error_ = std::move(error); }

 private:
  struct Deferral {
    wire::Missed missed;
    std::vector<uint64_t> members;
    std::string tenant;  // The tenant comes from the token of the client that removed the keys.
    void fields(auto& c) { c(missed).list(members, wire::kNodesMax)(tenant); }
  };
  struct Disk {
    uint64_t id = 0;
    DiskPosition position;
    uint64_t order = 0;  // A more recently updated disk has a higher `order`.
    void fields(auto& c) { c(id)(position)(order); }
  };
  void put(const Record& record);
  // Writes a deferred block removal, or erases it if no node needs it any more.
  void put(const Deferral& deferral);
  void write(const std::string& key, const std::optional<std::string>& value);
  bool take(const std::string& key, const std::optional<std::string>& value);
  uint64_t next_ticket();
  void retire(Record record, State state);
  void drop_members(const std::function<bool(const Deferral&, uint64_t)>& drops);
  void merge(Deferral deferral);
  void coarsen(const std::map<uint64_t, size_t>& members);
  void make_room();

  Stored values_;  // values_ mirrors the state store, plus the changes that are not stored yet.
  std::map<uint64_t, Record> records_;
  std::map<uint64_t, Disk> disks_;          // The key is the disk's id.
  std::map<uint64_t, Deferral> deferrals_;  // The key is wire::Missed::name.
  // unstored_ maps each key with a pending write to the sequence number (ticket) of that write.
  std::map<std::string, uint64_t> unstored_;
  uint64_t changes_ = 0, ticket_ = 0, taken_ticket_ = 0, read_ticket_ = 0;
  bool is_durable_ = false;
  // first_read_ is the number of records that the first read found.
  std::optional<size_t> first_read_;
  std::string error_;
  Event wanted_;
};

}  // namespace kvstore
