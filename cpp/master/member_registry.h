// Keeps a master's table of members (members.h) and the durable roster (member_records.h) in step. Every
// active record has a row, if only as a suspect, so that a removal knows whom it needs. So has
// every absent one, for the operator.
// Threads: any; each call takes the members' lock, but for those that say that the caller holds it.
//   No clock in here: `now` is an argument.
#pragma once

#include "master/member_records.h"
#include "master/members.h"

namespace kvstore {

class MemberRegistry {
 public:
  explicit MemberRegistry(Members& members) : members_(members) {}

  // ---- REQUIRES (these): the members' lock is held.
  // Returns null if the node must wait: it was forgotten, and must first learn what it has missed.
  // It also returns null for a node with a copied disk, and then `reply` may say so.
  Member* join(const wire::Join& join, Nanos now, wire::Joined* reply);
  // It fences the members that stay silent, and the leader then marks them as absent.
  void tick(bool leads, Nanos now);
  // It sets the reply's fields that concern the roster.
  void on_report(Member& member, const wire::Report& report, wire::Reported* reply);
  void mark_absent(Member& member);              // It does nothing unless can_be_owed().
  bool can_be_owed(const Member& member) const;  // Its removals are stored, and it applies them.
  void forget(const Member& member);             // It may come back.
  void leave(const Member& member);              // Nothing of it can.
  const MemberRecords& member_records() const { return member_records_; }

  // ---- removals, as in wire::Located
  void describe(wire::Located* located) const;  // It takes no lock.
  struct Deferring {
    uint64_t ticket = 0;
    std::string error{};
  };
  Deferring defer(const std::string& tenant, const std::string& digest, wire::Defer request);
  std::optional<wire::Deferred> deferred(const Deferring& deferring) const;  // nothing: not yet

  // ---- storing, as in Roster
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
  std::set<uint64_t> returning_;  // the epochs of forgotten members whose joins wait
  uint64_t published_ = 0;        // These are the roster's changes at the last publish().
  std::atomic<uint64_t> digest_{1};
  std::atomic<bool> any_forgotten_{false}, durable_{false}, stores_removals_{false};
};

}  // namespace kvstore
