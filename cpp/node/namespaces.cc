// The namespaces of a table (blocks.h): their names, versions, and what each holds.
#include "node/blocks.h"
#include "node/stripe.h"

namespace kvstore {

Namespace* Blocks::open_namespace(const std::string& digest) {
  const std::lock_guard lock(namespaces_mutex_);
  const auto known = namespace_ids_.find(digest);
  if (known != namespace_ids_.end()) return namespaces_[known->second].get();
  if (namespaces_.size() == kNamespacesMax) return nullptr;
  const auto id = static_cast<NamespaceId>(namespaces_.size());
  namespaces_.push_back(std::make_unique<Namespace>());
  namespaces_.back()->id = id;
  namespaces_.back()->digest = digest;
  namespace_ids_.emplace(digest, id);
  namespace_changes_.fetch_add(1);
  return namespaces_.back().get();
}

Namespace* Blocks::find_namespace(const std::string& digest) const {
  const std::lock_guard lock(namespaces_mutex_);
  const auto known = namespace_ids_.find(digest);
  return known == namespace_ids_.end() ? nullptr : namespaces_[known->second].get();
}

Namespace& Blocks::namespace_of(const Entry& entry) const {
  const std::lock_guard lock(namespaces_mutex_);
  return *namespaces_[entry.name_space()];
}

std::optional<PartSizeId> Blocks::part_size(uint64_t part_bytes) {
  const std::lock_guard lock(namespaces_mutex_);
  for (size_t id = 0; id < part_sizes_.size(); ++id) {
    if (part_sizes_[id].load() == 0) part_sizes_[id].store(part_bytes);
    if (part_sizes_[id].load() == part_bytes) return static_cast<PartSizeId>(id);
  }
  return std::nullopt;
}

uint32_t Blocks::clear(Namespace& space, uint32_t to) {
  uint32_t before = space.version.load();
  uint32_t version;
  do {
    version = to == 0 ? before + 1 : to;
    if (version <= before) return before;
  } while (!space.version.compare_exchange_weak(before, version));
  namespace_changes_.fetch_add(1);
  if (ssd_ != nullptr) ssd_->note_version(space.digest, space.version);
  // From here on no entry of an older version is answered and no older commit enters; the sweep
  // only frees memory.
  for (uint32_t number = 0; number < kStripes; ++number) {
    Stripe& stripe = stripes_[number];
    const std::lock_guard lock(stripe.mutex);
    for (uint32_t id = 0; id < stripe.num_entries; ++id) {
      const Entry& entry = stripe.entry(id);
      if (entry.live() && entry.name_space() == space.id && entry.version < version)
        drop(stripe, id, Reason::kCleared);
    }
    clear_ssd(stripe, space);
  }
  return version;
}

std::vector<Listed> Blocks::list(const Namespace& space) const {
  std::vector<Listed> listed;
  const uint32_t version = space.version.load();
  for (uint32_t number = 0; number < kStripes; ++number) {
    const Stripe& stripe = stripes_[number];
    const std::lock_guard lock(stripe.mutex);
    for (uint32_t id = 0; id < stripe.num_entries; ++id) {
      const Entry& entry = stripe.entry(id);
      if (!entry.live() || entry.name_space() != space.id || entry.version != version) continue;
      const auto text = stripe.texts.find(id);
      listed.push_back({entry.key, segment_.header(entry.slot).length,
                        text == stripe.texts.end() ? std::string() : text->second, entry.pinned(),
                        entry.has(Entry::kKept)});
    }
    for (const auto& [name, ref] : stripe.on_ssd) {
      const auto found =
          ssd_->of(ref).is_of(ref, &space.digest) ? ssd_->of(ref).find(ref) : std::nullopt;
      if (found && ssd_->of(ref).on() && found->record.version == version &&
          find(stripe, hash(found->record.key), found->record.key, space) == kNotHere)
        listed.push_back(
            {found->record.key, found->record.length, found->record.text, false, false});
    }
  }
  return listed;
}

}  // namespace kvstore
