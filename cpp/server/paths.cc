#include "server/paths.h"

namespace kvstore {

constexpr size_t kEndedKept = 32;

void Trails::opened(uint64_t connection) {
  const std::lock_guard lock(mutex_);
  open_[connection] = false;
}

// A destructor calls this. Without memory the outcome is unknown, as that of an old connection is.
void Trails::ended(uint64_t connection, wire::Severed last) {
  const std::lock_guard lock(mutex_);
  if (open_.erase(connection) == 0) return;
  if (ended_.size() == kEndedKept) ended_.pop_front();
  try {
    ended_.emplace_back(connection, std::move(last));
  } catch (const std::bad_alloc&) {
    return;
  }
}

void Trails::sever(uint64_t connection) {
  const std::lock_guard lock(mutex_);
  if (const auto at = open_.find(connection); at != open_.end()) at->second = true;
}

bool Trails::severed(uint64_t connection) const {
  const std::lock_guard lock(mutex_);
  const auto at = open_.find(connection);
  return at != open_.end() && at->second;
}

std::optional<wire::Severed> Trails::outcome(uint64_t connection) const {
  const std::lock_guard lock(mutex_);
  if (open_.contains(connection)) return std::nullopt;
  for (const auto& [id, last] : ended_) {
    if (id == connection) return last;
  }
  return wire::Severed{};
}

}  // namespace kvstore
