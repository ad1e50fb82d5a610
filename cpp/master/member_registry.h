// MemberRegistry keeps the master's in-memory table of nodes (members.h) in sync with the persisted
// list (member_records.h). An unresponsive node stays in the table. Operators need to see it, and
// it must still learn which blocks were removed.
//
// A removed block must not reappear when an offline node returns. For example:
//   1. Node A stops reporting. tick() tells clients not to read from A.
//   2. The leading master marks A as offline.
//   3. A client removes block K. defer() saves that request for A.
//   4. Node A reconnects. join() waits until the state store lists A as active.
//   5. join() sends the saved request, and A removes K before it reports any block.
//   6. Node A confirms the removal, and the master erases the request.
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
  // Admits a node to the cluster. Returns null if the node is refused or must try again later.
  Member* join(const wire::Join& join, Nanos now, wire::Joined* reply);
  // If a node has not reported for a while, tick() tells clients to stop reading from it. The
  // leading master later marks the node as offline.
  void tick(bool leads, Nanos now);
  // Updates what the master has persisted about a node, using the node's latest report. Also fills
  // in the membership fields of `reply`.
  void on_report(Member& member, const wire::Report& report, wire::Reported* reply);
  // Marks the node as offline, so that clients can remove blocks without waiting for it. Does
  // nothing if can_be_owed() is false.
  void mark_absent(Member& member);
  // Returns true if the master can save the remove requests that this node misses while offline.
  // This feature needs a state store and wire version 4 or later.
  bool can_be_owed(const Member& member) const;
  // Removes the node from the master's in-memory table. The state store keeps its entry for the
  // node, because the node may come back with its blocks.
  void forget(const Member& member);
  // Removes a node that cannot return with its old blocks, and erases its persisted record.
  void leave(const Member& member);
  const MemberRecords& member_records() const { return member_records_; }

  // ---- removals
  // Adds a summary of the cluster's membership to a lookup reply. Takes no lock.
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
  // returning_ holds the ids (epochs) of the nodes that are rejoining after being offline. Each
  // must wait until the state store lists it as active again.
  std::set<uint64_t> returning_;
  // publish() saves member_records_.changes() here, so that its next call can return early if
  // nothing has changed.
  uint64_t published_ = 0;
  std::atomic<uint64_t> digest_{1};
  std::atomic<bool> any_forgotten_{false}, durable_{false}, stores_removals_{false};
};

}  // namespace kvstore
