#include "server/paths.h"

namespace kvstore {

constexpr size_t kEndedKept = 32;

void ConnectionHistory::opened(uint64_t connection) {
  const std::lock_guard lock(mutex_);
  open_[connection] = std::nullopt;
}

// Records a closed connection's last request, if memory allows. A destructor calls this method, so
// it must not throw.
void ConnectionHistory::ended(uint64_t connection, wire::Severed last) {
  const std::lock_guard lock(mutex_);
  if (open_.erase(connection) == 0) return;
  while (!ended_.empty() && (ended_.size() == kEndedKept ||
                             kept_bytes_ + last.reply.size() > wire::kKeptReplyBytesMax)) {
    kept_bytes_ -= ended_.front().second.reply.size();
    ended_.pop_front();
  }
  try {
    last.reply.shrink_to_fit();
    kept_bytes_ += ended_.emplace_back(connection, std::move(last)).second.reply.size();
  } catch (const std::bad_alloc&) {
    return;
  }
}

void ConnectionHistory::sever(const wire::Sever& message) {
  const std::lock_guard lock(mutex_);
  if (const auto at = open_.find(message.connection); at != open_.end()) at->second = message.heard;
}

std::optional<uint64_t> ConnectionHistory::severed(uint64_t connection) const {
  const std::lock_guard lock(mutex_);
  const auto at = open_.find(connection);
  return at == open_.end() ? std::nullopt : at->second;
}

std::optional<wire::Severed> ConnectionHistory::outcome(uint64_t connection) const {
  const std::lock_guard lock(mutex_);
  if (open_.contains(connection)) return std::nullopt;
  for (const auto& [id, last] : ended_) {
    if (id == connection) return last;
  }
  return wire::Severed{};
}

}  // namespace kvstore
