#include "master/namespaces.h"

#include <algorithm>

namespace kvstore {
namespace {

bool may_have_blocks(const Member& member, const std::string& digest) {
  const auto at = member.usage.by_namespace.find(digest);
  return at != member.usage.by_namespace.end() &&
         (at->second.has_blocks() || member.copies.restoring);
}

}  // namespace

// Finds or creates a namespace. Returns null if the table is full. REQUIRES: mutex_ is held.
Namespaces::Space* Namespaces::find(const std::string& digest) {
  const auto at = spaces_.find(digest);
  if (at != spaces_.end()) return &at->second;
  return spaces_.size() < wire::kNamespacesMax ? &spaces_[digest] : nullptr;
}

// REQUIRES: mutex_ is held.
void Namespaces::raise(Space* space, uint32_t version) {
  if (version <= space->version) return;
  space->version = version;
  space->gone.clear();
  space->changed = ++changes_;
}

void Namespaces::name(const std::string& digest, const std::string& record) {
  const std::lock_guard lock(mutex_);
  if (Space* const space = find(digest)) space->record = record;
}

void Namespaces::on_report(const wire::Report& report,
                           const std::function<bool(const std::string&)>& is_live) {
  const std::lock_guard lock(mutex_);
  for (const wire::NamespaceVersion& each : report.namespaces) {
    const bool is_alive = is_live(each.digest);
    Space* const space = is_alive || each.version > 1 ? find(each.digest) : nullptr;
    if (space == nullptr) continue;
    if (is_alive) space->nodes[report.node] = each.version;
    raise(space, each.version);
  }
  // An expired namespace can come back into use. Look for such namespaces in `report.usage`,
  // because `report.namespaces` lists only new and changed ones.
  for (const wire::NamespaceUsage& use : report.usage) {
    Space* const space = is_live(use.digest) ? find(use.digest) : nullptr;
    if (space == nullptr) continue;
    raise(space, 1);
    space->nodes.try_emplace(report.node, space->version);
  }
}

void Namespaces::end(const std::string& digest) {
  const std::lock_guard lock(mutex_);
  const auto gone = spaces_.extract(digest);
  if (gone && gone.mapped().version > 1)
    spaces_[digest] = {"", gone.mapped().version, gone.mapped().changed, {}};
}

void Namespaces::forget(const Member& member) {
  const std::lock_guard lock(mutex_);
  for (auto& [digest, space] : spaces_) {
    const auto had = space.nodes.extract(member.node.number);
    if (!had || had.mapped() < space.version || !may_have_blocks(member, digest)) continue;
    space.gone.push_back(member.node.epoch);
    if (space.gone.size() > 4 * MemberRecords::kExpiredRecordsMax)
      space.gone.erase(space.gone.begin());
  }
}

bool Namespaces::may_be_held(const std::string& digest, const MemberTable& members,
                             const MemberRecords& member_records) const {
  const std::lock_guard lock(mutex_);
  const auto at = spaces_.find(digest);
  if (at == spaces_.end()) return false;
  const Space& space = at->second;
  const auto holds = [&](const auto& node) {
    return node.second == space.version && members.contains(node.first) &&
           may_have_blocks(*members.at(node.first), digest);
  };
  return std::ranges::any_of(space.nodes, holds) ||
         (!space.gone.empty() &&
          std::ranges::find_first_of(space.gone, member_records.to_defer_for(digest)) !=
              space.gone.end());
}

std::vector<wire::NamespaceVersion> Namespaces::changed_since(uint64_t* seen) const {
  const std::lock_guard lock(mutex_);
  std::vector<wire::NamespaceVersion> changed;
  if (*seen == changes_) return changed;
  for (const auto& [digest, space] : spaces_) {
    // Every namespace starts at version 1, so nodes need to hear only about higher versions.
    if (space.version > 1 && space.changed > *seen) changed.push_back({digest, space.version});
  }
  *seen = changes_;
  return changed;
}

std::optional<uint32_t> Namespaces::clear(const std::string& digest, uint32_t least) {
  const std::lock_guard lock(mutex_);
  Space* const space = find(digest);
  if (space == nullptr) return std::nullopt;
  // A clear must raise the version to at least 2, because every namespace starts at 1.
  raise(space, std::max({space->version + 1, least, 2U}));
  return space->version;
}

uint32_t Namespaces::version(const std::string& digest) const {
  const std::lock_guard lock(mutex_);
  const auto at = spaces_.find(digest);
  return at == spaces_.end() ? 1 : std::max(at->second.version, 1U);
}

void Namespaces::raise(const std::string& digest, uint32_t version) {
  const std::lock_guard lock(mutex_);
  if (Space* const space = find(digest)) raise(space, version);
}

void Namespaces::note_away(uint64_t seen) {
  const std::lock_guard lock(mutex_);
  seen_by_away_ = std::max(seen_by_away_, seen);
}

bool Namespaces::is_cleared_since_away(const std::string& digest) const {
  const std::lock_guard lock(mutex_);
  const auto at = spaces_.find(digest);
  return at != spaces_.end() && at->second.version > 1 && at->second.changed > seen_by_away_;
}

std::vector<Namespaces::Known> Namespaces::list() const {
  const std::lock_guard lock(mutex_);
  std::vector<Known> all;
  for (const auto& [digest, space] : spaces_) {
    // Skip a namespace that a client has opened but no node has reported.
    if (space.version == 0) continue;
    Known& known = all.emplace_back(Known{digest, space.record, space.version, {}, {}});
    for (const auto& [node, version] : space.nodes) {
      known.nodes.push_back(node);
      if (version < space.version) known.behind.push_back(node);
    }
  }
  return all;
}

}  // namespace kvstore
