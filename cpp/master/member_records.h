// The durable facts about a cluster's members: who they are, and the removals that those have missed
// that were away. A removal needs every *active* member, and is deferred for the *forgotten* ones.
// A forgotten member is *absent* at first, which means that operators still see it.
//
//   active → it stops or stays silent → absent → struck off → erased, as the oldest of too many
//
// It is active again when it returns, or replaced when another process has its disk or pool. What it
// is owed is bounded, and grows coarser: keys, then whole namespaces, then everything. Disks remember
// the roster's id, so that they begin empty if it has erased their record.
//
// A member is known by its epoch, and its successor by a disk or pool that they share. The roster is a
// set of keys and values, which kvstore/master/leadership.py stores:
//
//   take_writes() → they are stored → all is read → on_read()
//
// A change counts here at once. Masters may overwrite each other's; each change is then made again
// by the master that hears the member, and no lost one lets a member miss a removal.
// Threads: any; callers hold the members' lock. No clock or socket in here.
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
  static constexpr size_t kAwayMax = 256;  // records that are not active; the oldest go
  // A member that is owed more keys drops a whole namespace. The second bound holds once it is struck off.
  static constexpr size_t kMissedKeysMax = 131072, kStruckOffKeysMax = 16384;
  // If more namespaces are owed in all, the member that is owed the most of them begins empty.
  static constexpr size_t kMissedNamespacesMax = 256;
  static constexpr size_t kDisksMax =
      4096;  // positions; those that have not changed for longest go

  enum class State : uint8_t { kActive, kForgotten, kReplaced };
  struct Record {
    wire::ClusterNode node;
    wire::Route route = wire::Route::kDirect;
    std::vector<uint64_t> storage{};  // as in wire::Join
    State state = State::kActive;
    uint64_t order = 0;  // among those that are not active
    void fields(auto& c) {
      c(node.epoch)(node.address, 1024)(node.host, 1024)(node.capacity_bytes)(node.version);
      c.list(node.paths, wire::kPathsMax, 4, wire::kAddressBytesMax)(route, wire::kRoutes);
      c.list(storage, wire::kStorageIdsMax)(state, uint8_t{3})(order);
    }
  };
  const std::map<uint64_t, Record>& records() const { return records_; }  // by epoch
  const Record* find(uint64_t epoch) const;
  uint64_t changes() const { return changes_; }
  uint64_t id() const;  // It is zero unless the roster is durable and has been read.

  void activate(Record record);  // It replaces the records with which it shares storage.
  void forget(uint64_t epoch, bool as_absent = false);
  std::vector<uint64_t> with_predecessors(uint64_t epoch) const;  // They share storage with it.
  bool is_absent(uint64_t epoch) const;
  bool has_storage(std::span<const uint64_t> storage) const;  // A member has any of it.
  void erase(uint64_t epoch);                                 // Nothing of it can come back.
  bool is_stored(uint64_t epoch) const;  // as active; all that it has missed has then been read

  // ---- the latest position of each disk (values/disk_history.h)
  // It outlives the member's record, since a copy of the disk may come at any time.
  std::optional<DiskPosition> position_of(uint64_t disk) const;
  void set_position(uint64_t disk, DiskPosition position);

  // ---- missed removals
  // Returns the forgotten members that will not drop this namespace, or end its pins, anyway.
  std::vector<uint64_t> to_defer_for(const std::string& digest, bool unpins = false) const;
  // Returns a ticket for has_read().
  uint64_t defer(const std::string& tenant, const std::string& digest, wire::Defer request);
  // The member is to drop all blocks of a digest as in wire::Missed. Returns whether that is stored.
  bool defer_all(uint64_t epoch, const std::string& digest, uint64_t name = random_id().low);
  std::vector<const wire::Missed*> missed_by(uint64_t epoch) const;  // and by its predecessors
  void on_applied(uint64_t epoch, std::span<const uint64_t> names);

  void tidy();  // It erases what is no longer needed. REQUIRES: is_known().

  // ---- storing. Without await_store() it lives in memory alone.
  void await_store() { is_durable_ = true; }
  bool is_durable() const { return is_durable_; }
  bool is_known() const { return !is_durable_ || first_read_; }
  bool was_found() const { return first_read_.value_or(0) > 0; }  // The first read had members.
  bool has_read(uint64_t ticket) const { return read_ticket_ >= ticket; }
  const std::string& error() const { return error_; }  // of the last attempt to store it

  using Stored = std::map<std::string, std::string>;
  struct Writes {
    uint64_t ticket = 0;
    std::vector<std::pair<std::string, std::optional<std::string>>> in_order;  // Nothing deletes.
  };
  int event_fd() const { return wanted_.fd(); }  // It is readable while take_writes() is due.
  bool wants_sync() const { return taken_ticket_ < ticket_; }
  Writes take_writes();
  // It returns the keys whose values are damaged, which it ignores. With `rewound`, the store has lost
  // data, which is written back.
  std::vector<std::string> on_read(uint64_t ticket, const Stored& stored, bool rewound);
  void on_failure(std::string error) { error_ = std::move(error); }

 private:
  struct Deferral {
    wire::Missed missed;
    std::vector<uint64_t> members;
    std::string tenant;  // of the caller's token
    void fields(auto& c) { c(missed).list(members, wire::kNodesMax)(tenant); }
  };
  struct Disk {
    uint64_t id = 0;
    DiskPosition position;
    uint64_t order = 0;  // of its last change
    void fields(auto& c) { c(id)(position)(order); }
  };
  void put(const Record& record);
  void put(const Deferral& deferral);  // One without members is erased.
  void write(const std::string& key, const std::optional<std::string>& value);
  bool take(const std::string& key, const std::optional<std::string>& value);
  uint64_t next_ticket();
  void retire(Record record, State state);
  void drop_members(const std::function<bool(const Deferral&, uint64_t)>& drops);
  void merge(Deferral deferral);
  void coarsen(const std::map<uint64_t, size_t>& members);
  void make_room();

  Stored values_;  // with the changes that are not stored yet
  std::map<uint64_t, Record> records_;
  std::map<uint64_t, Disk> disks_;            // by id
  std::map<uint64_t, Deferral> deferrals_;    // by name
  std::map<std::string, uint64_t> unstored_;  // the ticket of each key's last change
  uint64_t changes_ = 0, ticket_ = 0, taken_ticket_ = 0, read_ticket_ = 0;
  bool is_durable_ = false;
  std::optional<size_t> first_read_;  // its number of records
  std::string error_;
  Event wanted_;
};

}  // namespace kvstore
