// MemberRegistry keeps the master's in-memory table of nodes (members.h) in sync with the persisted
// list (member_records.h). Unresponsive nodes stay in the table, so that block removals do not
// overlook them and operators can see them.
//
// A node that was cut off cannot bring a removed block back:
//   1. Node A stays silent. tick() *fences* it, so that clients stop reading from it.
//   2. The leader marks A as absent.
//   3. A client removes key K at the other nodes, and defer() stores the removal for A.
//   4. A returns. join() waits until A is stored as active, and then replies with the removal.
//   5. A removes K before it reports any block. Its acknowledgement erases the stored removal.
//
// Any thread may call the registry. Methods take Members::lock() unless noted. The class reads no
// clock: callers pass `now`.
#pragma once

#include "master/member_records.h"
#include "master/members.h"

namespace kvstore {

class MemberRegistry {
 public:
  explicit MemberRegistry(Members& members) : members_(members) {}

  // ---- REQUIRES: Members::lock() is held for the methods of this section.
  // Admits a node to the cluster. Returns null if the master must first read the node's missed
  // block removals from the state store. Also returns null if the node's disk may be a clone of
  // another node's disk (see `reply`).
  Member* join(const wire::Join& join, Nanos now, wire::Joined* reply);
  // Stops clients from reading from nodes that have not reported for a while. The leader later
  // marks those nodes as absent.
  void tick(bool leads, Nanos now);
  // Updates the member's record from a report, and fills in the membership fields of the reply.
  void on_report(Member& member, const wire::Report& report, wire::Reported* reply);
  // Marks the node as offline, so that clients can remove blocks without reaching it. Does nothing
  // if the master cannot save those removals for the node (see can_be_owed()).
  void mark_absent(Member& member);
  // Returns true if block removals can be deferred while this node is offline. That needs a master
  // with a state store, and a node of wire version 4 or later.
  bool can_be_owed(const Member& member) const;
  // Removes the node from the table. Its persisted record stays, because the node may return with
  // its blocks.
  void forget(const Member& member);
  // Removes a node that cannot return with its old blocks, and erases its persisted record.
  void leave(const Member& member);
  const MemberRecords& member_records() const { return member_records_; }

  // ---- removals
  // Fills in the membership digest and flags without taking a lock.
  void describe(wire::Located* located) const;
  struct Deferring {
    uint64_t ticket = 0;
    std::string error{};
  };
  Deferring defer(const std::string& tenant, const std::string& digest, wire::Defer request);
  // Returns the result of defer(), or nullopt while the write to the state store is still pending.
  std::optional<wire::Deferred> deferred(const Deferring& deferring) const;

  // ---- storing: these methods wrap those of MemberRecords
  void await_store();
  int event_fd() const { return member_records_.event_fd(); }
  bool wants_sync() const;
  MemberRecords::Writes take_writes();
  std::vector<std::string> on_read(uint64_t ticket, const MemberRecords::Stored& stored,
                                   bool rewound, Nanos now);
  void on_failure(std::string error);

 private:
  bool may_have_copied_disk(const wire::Join& join, Nanos now, wire::Joined* reply);
  std::vector<uint64_t> outdated(std::span<const DiskHistory> disks, bool is_member) const;
  const char* lost_removals(const wire::Join& join) const;
  void store_positions(const Member& member);
  void register_member(Member& member, const wire::Join* join);
  void give_up_address(const Member& before, const Member& member);
  void keep_older_disks(const Member& member);
  void erase_revived(const std::map<uint64_t, MemberRecords::Record>& known);
  void spell_out(const Member& member, const wire::Report& report);
  void unlist(Member& member);
  std::vector<wire::Missed> take_missed(Member& member);
  void add_silent(const MemberRecords::Record& record, Nanos now);
  void publish();

  Members& members_;
  MemberRecords member_records_;
  // These are the epochs of rejoining nodes, which must wait until the state store lists them as
  // active again.
  std::set<uint64_t> returning_;
  // published_ is the value of member_records_.changes() at the last publish().
  uint64_t published_ = 0;
  std::atomic<uint64_t> digest_{1};
  std::atomic<bool> any_forgotten_{false}, durable_{false}, stores_removals_{false};
};

}  // namespace kvstore
