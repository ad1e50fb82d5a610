#include "master/member_registry.h"

#include <algorithm>

#include "values/system.h"
#include "values/timing.h"

namespace kvstore {
namespace {

// Nodes that joined over gRPC are not saved in the master's state store.
bool uses_grpc(const Member& member) { return member.node.version == 0; }

bool is_running(const Member& member) {
  return !member.node.suspect && !member.record.connection.expired();
}

// Returns whether a node that another process has replaced ended without a word. A node says nothing
// of its end before wire version 5, and its last report can get lost after it has begun to drain.
bool has_crashed(const Member& member) {
  return member.node.version >= 5 && member.state.load.known && !member.has_stopped &&
         !member.state.load.draining;
}

void note_positions(Member& member, std::span<const DiskHistory> disks) {
  for (const DiskHistory& disk : disks) {
    if (disk.runs.empty() || std::ranges::count(member.record.storage, disk.disk) == 0) continue;
    const DiskPosition before = std::exchange(member.record.positions[disk.disk], disk.runs.back());
    member.record.has_changed |= before.run != disk.runs.back().run;
  }
}

}  // namespace

// ---- members -----------------------------------------------------------------------------------

// A new master may be unable to reach its state store. To keep the cache available, the master lets
// nodes join now and validates them later.
Member* MemberRegistry::join(const wire::Join& join, Nanos now, wire::Joined* reply) {
  const uint64_t epoch = join.self.epoch;
  if (join.self.version >= 4) {
    if (!member_records_.is_known() && member_records_.error().empty()) return nullptr;
    if (may_have_copied_disk(join, now, reply)) return nullptr;
    if (const MemberRecords::Record* const record = member_records_.find(epoch);
        record != nullptr && record->state == MemberRecords::State::kForgotten) {
      member_records_.activate(*record);
      returning_.insert(epoch);
      add_unresponsive(*member_records_.find(epoch), now);
      publish();
    }
    if (returning_.contains(epoch) && !member_records_.is_stored(epoch)) return nullptr;
    returning_.erase(epoch);
  }
  if (const Member* const row = members_.with_epoch(epoch); row != nullptr && row->record.is_absent)
    members_.remove(row->node.number);
  Member& member = members_.join(join.self, now);
  member.stripes.joins.fetch_add(1);
  member.record.missed_sent.clear();
  if (!join.storage.empty()) member.record.storage = join.storage;
  if (!member.record.storage.empty() && !std::exchange(member.node.keeps, true))
    members_.note_change();
  note_positions(member, join.disks);
  if (!member_records_.is_known()) member.record.unchecked = join;
  member.record.has_changed = true;
  const auto before = members_.snapshot();
  register_member(member, &join);
  for (const auto& [number, other] : *before) {
    if (members_.find(number) == nullptr && has_crashed(*other)) member.crash_seen_at = now;
  }
  // Make sure that the node's record is saved again after its first report. That report says how
  // other nodes can reach this one.
  member.record.has_changed = true;
  reply->missed = take_missed(member);
  return &member;
}

// Returns true if the joining node's disk may be a clone, such as a restored snapshot. A clone is
// unsafe, because it may still hold blocks that clients have removed.
bool MemberRegistry::may_have_copied_disk(const wire::Join& join, Nanos now, wire::Joined* reply) {
  bool must_wait = false;
  for (const auto& [number, other] : members_.table()) {
    const std::vector<uint64_t>& storage = other->record.storage;
    if (other->node.epoch == join.self.epoch ||
        std::ranges::find_first_of(storage, join.storage) == storage.end())
      continue;
    store_positions(*other);
    // A node that brings the same disk to the same address has simply restarted.
    if (share_address(other->node, join.self)) continue;
    if (is_running(*other)) reply->twin = other->node.address;
    // Two nodes with the same disk id must not run at once. If the other node reported recently, it
    // may still be running, so the joining node must wait.
    must_wait |= !join.disks.empty() && now - other->reported_at < timing.master.settling &&
                 now >= other->restarts_until;
  }
  // Look for disks that lack their latest writes, as an old snapshot would. This check cannot
  // detect a clone that is still identical to the original.
  std::vector<uint64_t> old_disks =
      outdated(join.disks, member_records_.find(join.self.epoch) != nullptr);
  must_wait |= !old_disks.empty();
  // A node exits when it hears that its disk is outdated. Tell it only while the state store is
  // reachable, because the master's own data could otherwise be stale.
  if (member_records_.error().empty()) reply->outdated = std::move(old_disks);
  return must_wait || !reply->twin.empty();
}

std::vector<uint64_t> MemberRegistry::outdated(std::span<const DiskHistory> disks,
                                               bool is_member) const {
  std::vector<uint64_t> ids;
  for (const DiskHistory& disk : disks) {
    const auto latest = member_records_.position_of(disk.disk);
    if (!latest || disk.runs.empty() || disk.includes(*latest)) continue;
    // A delayed Join request describes an earlier state of the disk. If the same node process made
    // the later writes, the disk is up to date.
    if (!is_member || latest->run != disk.runs.back().run) ids.push_back(disk.disk);
  }
  return ids;
}

// Persists the journal position of each of the node's disks. The master uses these positions to
// detect a disk that was restored from an old snapshot.
void MemberRegistry::store_positions(const Member& member) {
  for (const auto& [disk, position] : member.record.positions) {
    const auto stored = member_records_.position_of(disk);
    // `run` identifies a node process. Do not overwrite another process's journal position.
    if (stored && stored->run == position.run && stored->number < position.number)
      member_records_.set_position(disk, position);
  }
}

// After a long time offline, a node may hold blocks that clients have removed, and the master no
// longer knows which. This function returns what the node must drop to be safe: kEverything,
// kDisks, or null for nothing.
const char* MemberRegistry::what_to_drop_on_join(const wire::Join& join) const {
  if (member_records_.id() == 0 || member_records_.find(join.self.epoch) != nullptr) return nullptr;
  if (join.membership_id == member_records_.id() && !member_records_.has_storage(join.storage))
    return wire::Missed::kEverything;
  const auto is_lost = [&](uint64_t id) {
    // Find out whether this cluster has used the disk before. The answer normally comes from the
    // disk's journal. If that was unreadable, it comes from the master's records.
    const auto disk = std::ranges::find(join.disks, id, &DiskHistory::disk);
    const bool has_served = disk != join.disks.end()
                                ? disk->membership_id == member_records_.id()
                                : join.disks.empty() && member_records_.position_of(id);
    return has_served && !member_records_.has_storage({&id, 1});
  };
  return std::ranges::any_of(join.storage, is_lost) ? wire::Missed::kDisks : nullptr;
}

// A node may be upgraded to wire version 5 while its disks are missing. Those disks keep the old
// format, so the master cannot check them for stale blocks. This function keeps a record of the
// disks, so that they are wiped if they come back.
void MemberRegistry::mark_legacy_disks_stale(const Member& member) {
  const std::vector<uint64_t>& own = member.record.storage;
  for (const auto& [epoch, record] : std::map(member_records_.records())) {
    if (record.node.version >= 5 || record.state == MemberRecords::State::kReplaced ||
        own.size() != 1 || record.storage.size() < 2 || record.storage.back() != own.front())
      continue;
    MemberRecords::Record disks{
        member.node, record.route, {record.storage.begin(), record.storage.end() - 1}};
    disks.node.epoch = mix(epoch);
    member_records_.activate(disks);
    member_records_.forget(disks.node.epoch);
    member_records_.defer_all(disks.node.epoch, wire::Missed::kEverything);
  }
}

void MemberRegistry::tick(bool leads, Nanos now) {
  for (const auto& [number, member] : members_.table()) {
    // Save a node's journal positions once it has stopped. While it runs, they change too often.
    if (!is_running(*member)) store_positions(*member);
    const Nanos left = member->reported_at + timing.master.absence - now;
    if (!member->node.suspect || !can_be_owed(*member) || left > timing.master.fence) continue;
    if (!std::exchange(member->node.fenced, true)) members_.note_change();
    if (leads && left <= 0 && member_records_.error().empty()) mark_absent(*member);
  }
}

bool MemberRegistry::can_be_owed(const Member& member) const {
  return stores_removals_.load() && member.node.version >= 4;
}

void MemberRegistry::mark_absent(Member& member) {
  if (!can_be_owed(member)) return;
  store_positions(member);
  member_records_.forget(member.node.epoch, true);
  unlist(member);
  publish();
}

// Hides the node from clients and forces it to rejoin. When it rejoins, the node learns which
// blocks were removed in the meantime.
void MemberRegistry::unlist(Member& member) {
  if (std::exchange(member.record.is_absent, true)) return;
  member.stripes.joins.fetch_add(1);
  member.record.connection.reset();
  members_.note_change();
}

// Marks the node as active, and removes any other node with the same address, disk or DRAM pool.
// `join` is the node's Join request, or null if the caller is handling a periodic report.
void MemberRegistry::register_member(Member& member, const wire::Join* join) {
  const MemberRecords::Record* const known = member_records_.find(member.node.epoch);
  if (!uses_grpc(member) && member_records_.is_known()) {
    if (const char* const lost = join == nullptr ? nullptr : what_to_drop_on_join(*join))
      member_records_.defer_all(member.node.epoch, lost);
    if (join != nullptr && join->self.version >= 5 && join->disks.empty())
      mark_legacy_disks_stale(member);
    // Two masters may know one node by different addresses, and could keep overwriting each other's
    // value. To avoid that, update the stored address only when the node rejoins or changes.
    MemberRecords::Record record{member.node, member.state.route, member.record.storage};
    if (known != nullptr && !member.record.has_changed)
      record = {known->node, known->route, member.record.storage};
    for (const auto& [disk, position] : member.record.positions) {
      const auto stored = member_records_.position_of(disk);
      if (!stored || stored->run != position.run) member_records_.set_position(disk, position);
    }
    member_records_.activate(std::move(record));
    member.record.has_changed = false;
  }
  for (const auto all = members_.snapshot(); const auto& [number, other] : *all) {
    // A periodic report may be stale, so it must never cause a healthy node to be removed.
    if (other.get() == &member || (join == nullptr && !other->node.suspect)) continue;
    const std::vector<uint64_t>& storage = other->record.storage;
    if (std::ranges::find_first_of(storage, member.record.storage) != storage.end()) {
      members_.remove(number);
    } else if (share_address(other->node, member.node)) {
      retire_replaced_member(*other, member);
      members_.remove(number);
    }
  }
  publish();
}

// Retires an old node (`before`) whose address now belongs to a new node (`member`).
void MemberRegistry::retire_replaced_member(const Member& before, const Member& member) {
  const std::vector<uint64_t>& storage = before.record.storage;
  if (storage.empty()) return member_records_.erase(before.node.epoch);
  // Mark the old node's record as inactive, but do not erase it. The node may come back with its
  // blocks at another address.
  member_records_.forget(before.node.epoch);
  const auto is_disk = [&](uint64_t id) { return member_records_.position_of(id).has_value(); };
  // If the old node had no disk and ran on the same host, treat its DRAM pool as abandoned. Any
  // node that later joins with that pool must empty it.
  if (member_records_.is_known() && before.node.version >= 5 && before.host == member.host &&
      std::ranges::none_of(storage, is_disk))
    member_records_.defer_all(before.node.epoch, wire::Missed::kEverything);
}

void MemberRegistry::on_report(Member& member, const wire::Report& report, wire::Reported* reply) {
  MemberRecord& record = member.record;
  for (const uint64_t name : report.applied) record.missed_sent.erase(name);
  member_records_.on_applied(member.node.epoch, report.applied);
  note_positions(member, report.disks);
  if (std::exchange(member.node.fenced, false)) members_.note_change();
  const bool has_mark =
      report.stale_mark != 0 && record.is_stored && can_be_owed(member) &&
      member_records_.defer_all(member.node.epoch, wire::Missed::kDisks, report.stale_mark);
  // Before wire version 4, a node sends its storage id in its reports, and not when it joins.
  if (record.storage.empty() && report.counts.disk_id != 0) {
    record.storage = {report.counts.disk_id};
    record.has_changed = true;
  }
  const auto changes = [&] { return member_records_.changes() + members_.changes(); };
  if (record.has_changed || record.changes_seen != changes()) {
    register_member(member, nullptr);
    if (member.node.version == 4) split_drop_all_by_namespace(member, report);
    reply->missed = take_missed(member);
    record.is_stored = member_records_.is_stored(member.node.epoch);
    record.changes_seen = changes();
  }
  reply->member_records = digest_.load();
  reply->recorded = record.is_stored && reply->knows_versions;
  reply->membership_id = record.is_stored ? member_records_.id() : 0;
  reply->stale_mark = record.is_stored && has_mark ? report.stale_mark : 0;
}

// Replaces the instruction "drop all blocks" with one instruction per namespace. Nodes of wire
// version 4 understand only the per-namespace form.
void MemberRegistry::split_drop_all_by_namespace(const Member& member, const wire::Report& report) {
  std::vector<uint64_t> names;
  for (const wire::Missed* const missed : member_records_.missed_by(member.node.epoch)) {
    if (missed->digest.size() != kKeyBytes) names.push_back(missed->name);
  }
  if (names.empty()) return;
  std::set<std::string> digests;
  for (const auto& [digest, use] : member.usage.by_namespace) digests.insert(digest);
  for (const wire::NamespaceVersion& space : report.namespaces) digests.insert(space.digest);
  for (const std::string& digest : digests) member_records_.defer_all(member.node.epoch, digest);
  member_records_.on_applied(member.node.epoch, names);
}

// Returns the remove requests that the node missed while it was offline. Each request is returned
// only once per connection.
std::vector<wire::Missed> MemberRegistry::take_missed(Member& member) {
  std::vector<wire::Missed> unsent;
  std::vector<uint64_t> names, ignored;
  for (const wire::Missed* const missed : member_records_.missed_by(member.node.epoch)) {
    if (member.node.version == 4 && missed->digest.size() != kKeyBytes) continue;
    if (member.node.version < (missed->has_puts() ? 6 : 4)) {
      ignored.push_back(missed->name);
      continue;
    }
    names.push_back(missed->name);
    if (!member.record.missed_sent.contains(missed->name)) unsent.push_back(*missed);
  }
  member.record.missed_sent = {names.begin(), names.end()};
  // The node's wire version is too old for these requests, so no acknowledgement will come.
  member_records_.on_applied(member.node.epoch, ignored);
  return unsent;
}

void MemberRegistry::forget(const Member& member) {
  store_positions(member);
  member_records_.forget(member.node.epoch);
  members_.remove(member.node.number);
  publish();
}

void MemberRegistry::leave(const Member& member) {
  store_positions(member);
  member_records_.erase(member.node.epoch);
  members_.remove(member.node.number);
  publish();
}

void MemberRegistry::on_gone(const Member& member) {
  std::erase_if(heard_, [this](uint64_t epoch) { return member_records_.find(epoch) == nullptr; });
  if (member.state.load.known) heard_.insert(member.node.epoch);
}

std::vector<std::string> MemberRegistry::unheard_expired(bool empties) {
  const auto lock = members_.lock();
  std::vector<std::string> addresses;
  for (const uint64_t epoch : member_records_.to_defer_for(wire::Missed::kEverything)) {
    const MemberRecords::Record& record = *member_records_.find(epoch);
    if (heard_.contains(epoch) || members_.with_epoch(epoch) != nullptr || record.storage.empty())
      continue;
    addresses.push_back(record.node.address);
    if (empties) member_records_.defer_all(epoch, wire::Missed::kEverything);
  }
  publish();
  return addresses;
}

void MemberRegistry::add_unresponsive(const MemberRecords::Record& record, Nanos now) {
  if (const Member* const row = members_.with_epoch(record.node.epoch)) {
    if (!row->record.is_absent || record.state != MemberRecords::State::kActive) return;
    members_.remove(row->node.number);
  }
  wire::ClusterNode node = record.node;
  node.suspect = true;
  node.fenced = !member_records_.missed_by(node.epoch).empty();
  node.keeps = node.counts.disk_on = !record.storage.empty();
  node.counts.disk_id = node.keeps ? record.storage.front() : 0;
  Member& member = members_.add(std::move(node), now);
  member.state.route = record.route;
  member.record.storage = record.storage;
}

void MemberRegistry::publish() {
  if (published_ == member_records_.changes()) return;
  if (member_records_.is_known()) member_records_.tidy();
  published_ = member_records_.changes();
  uint64_t digest = 0;
  bool all_apply = true;
  for (const auto& [epoch, record] : member_records_.records()) {
    if (record.state == MemberRecords::State::kReplaced) continue;
    digest += mix(epoch + static_cast<uint64_t>(record.state));
    all_apply &= record.node.version >= 4 ||
                 (record.state == MemberRecords::State::kForgotten && record.storage.empty());
  }
  stores_removals_.store(member_records_.is_durable() && member_records_.is_known());
  durable_.store(stores_removals_.load() && all_apply);
  // Clients cache `digest` and `any_forgotten`. If either changes, make the clients refresh them.
  const bool any_forgotten = !member_records_.to_defer_for(wire::Missed::kEverything).empty();
  const bool has_changed = any_forgotten_.exchange(any_forgotten) != any_forgotten;
  if (digest_.exchange(digest | 1) != (digest | 1) || has_changed) members_.note_change();
}

// ---- removals ----------------------------------------------------------------------------------

void MemberRegistry::describe(wire::Located* located) const {
  located->member_records = digest_.load();
  located->any_forgotten = any_forgotten_.load();
  located->durable = durable_.load();
  located->stores_removals = stores_removals_.load();
}

MemberRegistry::Deferring MemberRegistry::defer(const std::string& tenant,
                                                const std::string& digest, wire::Defer request) {
  const auto lock = members_.lock();
  if (!member_records_.error().empty()) return {0, member_records_.error()};
  return {member_records_.defer(tenant, digest, std::move(request))};
}

std::optional<wire::Deferred> MemberRegistry::deferred(const Deferring& deferring) const {
  const auto lock = members_.lock();
  if (member_records_.has_read(deferring.ticket))
    return wire::Deferred{deferring.error, digest_.load()};
  return member_records_.error().empty() ? std::nullopt
                                         : std::optional(wire::Deferred{member_records_.error()});
}

// ---- storing -----------------------------------------------------------------------------------

void MemberRegistry::await_store() {
  const auto lock = members_.lock();
  member_records_.await_store();
}

std::string MemberRegistry::health_note() const {
  const auto lock = members_.lock();
  return member_records_.health_note();
}

void MemberRegistry::set_health_note(const std::string& note) {
  const auto lock = members_.lock();
  member_records_.set_health_note(note);
}

bool MemberRegistry::wants_sync() const {
  const auto lock = members_.lock();
  return member_records_.wants_sync();
}

MemberRecords::Writes MemberRegistry::take_writes() {
  const auto lock = members_.lock();
  return member_records_.take_writes();
}

std::vector<std::string> MemberRegistry::on_read(uint64_t ticket,
                                                 const MemberRecords::Stored& stored, bool rewound,
                                                 Nanos now) {
  const auto lock = members_.lock();
  const auto known = rewound ? std::optional(member_records_.records()) : std::nullopt;
  std::vector<std::string> damaged = member_records_.on_read(ticket, stored, rewound);
  if (known) erase_revived(*known);
  for (const auto all = members_.snapshot(); const auto& [number, member] : *all) {
    // If this node joined while the state store was unreachable, validate its disks now.
    if (const auto join = std::exchange(member->record.unchecked, std::nullopt)) {
      outdated(join->disks, true).empty() ? register_member(*member, &*join)
                                          : members_.remove(number);
    }
    const uint64_t epoch = member->node.epoch;
    const MemberRecords::Record* const record = member_records_.find(epoch);
    // Remove unresponsive nodes that have left the cluster, according to the state store. A node
    // that still reports to this master stays, because its next report registers it again.
    if (!uses_grpc(*member) && member->node.suspect && !member_records_.is_absent(epoch) &&
        (record == nullptr || record->state != MemberRecords::State::kActive))
      members_.remove(number);
  }
  for (const auto& [epoch, record] : member_records_.records()) {
    const bool is_absent = member_records_.is_absent(epoch);
    if (record.state == MemberRecords::State::kActive || is_absent) add_unresponsive(record, now);
    Member* const member = is_absent ? members_.with_epoch(epoch) : nullptr;
    if (member != nullptr && !is_running(*member)) unlist(*member);
  }
  std::erase_if(returning_, [&](uint64_t epoch) { return members_.with_epoch(epoch) == nullptr; });
  publish();
  return damaged;
}

// Erases obsolete node records that reappeared when the state store was restored from a backup.
void MemberRegistry::erase_revived(const std::map<uint64_t, MemberRecords::Record>& known) {
  for (const auto& [number, member] : members_.table()) {
    if (!is_running(*member) || !member->record.is_stored) continue;
    // Records from before this node's restart are safe to erase. The node has already applied the
    // remove requests that were saved with them.
    for (const uint64_t epoch : member_records_.with_predecessors(member->node.epoch)) {
      if (!known.contains(epoch)) member_records_.erase(epoch);
    }
  }
}

void MemberRegistry::on_failure(std::string error) {
  const auto lock = members_.lock();
  member_records_.on_failure(std::move(error));
}

}  // namespace kvstore
