// MemberRegistry keeps two lists of nodes in sync: one in the master's memory (members.h) and one
// in the state store (member_records.h). An unresponsive node stays listed, so that operators can
// see it and the master can save remove requests for it.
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
  // Handles a node's report: updates the node's record in the state store, and fills in the
  // membership fields of `reply`.
  void on_report(Member& member, const wire::Report& report, wire::Reported* reply);
  // Marks the node as offline, so that remove requests are saved for it and clients need not wait.
  // Does nothing if the master cannot save such requests (see can_be_owed()).
  void mark_absent(Member& member);
  // An offline node misses remove requests. This function returns true if the master can deliver
  // them later, which needs a state store and a node of wire version 4 or newer.
  bool can_be_owed(const Member& member) const;
  // Removes the node from the master's in-memory table. The state store keeps its entry for the
  // node, because the node may come back with its blocks.
  void forget(const Member& member);
  // Removes a node that is leaving the cluster for good, and erases its record from the state
  // store.
  void leave(const Member& member);
  void on_gone(const Member& member);
  void defer_puts(const std::string& digest, std::span<const wire::NamedPut> puts,
                  const std::vector<uint64_t>& members, bool is_listed) {
    member_records_.defer_puts(digest, puts, members, is_listed);
  }
  bool any_forgotten() const { return any_forgotten_.load(); }
  const MemberRecords& member_records() const { return member_records_; }

  // ---- removals
  // Adds a summary of the cluster's membership to a lookup reply. Takes no lock.
  void describe(wire::Located* located) const;
  struct Deferring {
    uint64_t ticket = 0;
    std::string error{};
  };
  Deferring defer(const std::string& tenant, const std::string& digest, wire::Defer request);
  // defer() starts a write to the state store. This function returns the result of that write, or
  // nullopt if it is still pending.
  std::optional<wire::Deferred> deferred(const Deferring& deferring) const;
  // Returns the addresses of the expired nodes that this master has never heard. It does not know
  // their namespaces, so a clear by tenant or model passes `empties` to make them begin empty.
  std::vector<std::string> unheard_expired(bool empties);

  // ---- storing: these methods wrap those of MemberRecords
  void await_store();
  int event_fd() const { return member_records_.event_fd(); }
  std::string health_note() const;
  void set_health_note(const std::string& note);
  bool wants_sync() const;
  MemberRecords::Writes take_writes();
  std::vector<std::string> on_read(uint64_t ticket, const MemberRecords::Stored& stored,
                                   bool rewound, Nanos now);
  void on_failure(std::string error);

 private:
  bool may_have_copied_disk(const wire::Join& join, Nanos now, wire::Joined* reply);
  std::vector<uint64_t> outdated(std::span<const DiskHistory> disks, bool is_member) const;
  const char* what_to_drop_on_join(const wire::Join& join) const;
  void store_positions(const Member& member);
  void register_member(Member& member, const wire::Join* join);
  void retire_replaced_member(const Member& before, const Member& member);
  void mark_legacy_disks_stale(const Member& member);
  void erase_revived(const std::map<uint64_t, MemberRecords::Record>& known);
  void split_drop_all_by_namespace(const Member& member, const wire::Report& report);
  void unlist(Member& member);
  std::vector<wire::Missed> take_missed(Member& member);
  void add_unresponsive(const MemberRecords::Record& record, Nanos now);
  void publish();

  Members& members_;
  MemberRecords member_records_;
  // returning_ holds the ids (epochs) of the nodes that are rejoining after being offline. Each
  // must wait until the state store lists it as active again.
  std::set<uint64_t> returning_;
  // publish() saves member_records_.changes() here, so that its next call can return early if
  // nothing has changed.
  uint64_t published_ = 0;
  std::set<uint64_t> heard_;  // These nodes had reported to this master before they left its list.
  std::atomic<uint64_t> digest_{1};
  std::atomic<bool> any_forgotten_{false}, durable_{false}, stores_removals_{false};
};

}  // namespace kvstore
