// MemberRegistry keeps the master's member table (members.h) in sync with the stored membership
// (member_records.h). Every active record has a row in the table, even if the node is silent, so
// that removals know which nodes they must reach. Absent members have rows too, for operators.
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
  // Admits a node. Returns null if the node must wait until its missed removals have been read. It
  // also returns null if the node may have a cloned disk, and `reply` may then give the reason.
  Member* join(const wire::Join& join, Nanos now, wire::Joined* reply);
  // Stops clients from reading members that stay silent. The leader later marks those as absent.
  void tick(bool leads, Nanos now);
  // Updates the member's record from a report, and fills in the membership fields of the reply.
  void on_report(Member& member, const wire::Report& report, wire::Reported* reply);
  // Lets removals proceed without the member. Does nothing unless can_be_owed(member).
  void mark_absent(Member& member);
  // Returns true if this master can store removals for the member, and the member can apply them.
  bool can_be_owed(const Member& member) const;
  // Removes the member, but keeps its record because it may return with its blocks.
  void forget(const Member& member);
  // Removes a member whose blocks cannot come back, and erases its record.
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
  // Returns the result of defer(), or nullopt while the removal is still being stored.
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
  // These epochs belong to returning members whose joins wait for their records to be stored.
  std::set<uint64_t> returning_;
  // published_ is the value of member_records_.changes() at the last publish().
  uint64_t published_ = 0;
  std::atomic<uint64_t> digest_{1};
  std::atomic<bool> any_forgotten_{false}, durable_{false}, stores_removals_{false};
};

}  // namespace kvstore
