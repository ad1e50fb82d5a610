// The keeper: a client's thread for what no caller should wait for (remote.h).
#include <algorithm>

#include "client/remote.h"

namespace kvstore {
namespace {

constexpr std::chrono::milliseconds kKeeperPause{100}, kQuietPause{1000};

}  // namespace

void Remote::keep() {
  bool quiet = false;
  while (!ending_.load()) {
    {
      std::unique_lock lock(mutex_);
      keeper_wakes_.wait_for(lock, quiet ? kQuietPause : kKeeperPause, [this] { return woken_; });
      woken_ = false;
    }
    if (ending_.load()) return;
    Io failed = Io::kDone;
    probe();
    const bool connected = ensure_session(patience(), &failed);
    unmap_retired();
    quiet = connected && pay_debts(patience()) && populate();
  }
}

// Gigabytes take a second: no caller waits for that.
void Remote::unmap_retired() {
  std::vector<std::shared_ptr<Mapping>> unused;
  const std::lock_guard lock(mutex_);
  const auto used = [](const auto& mapping) { return mapping.use_count() > 1; };
  const auto first = std::partition(retired_.begin(), retired_.end(), used);
  unused.assign(std::move_iterator(first), std::move_iterator(retired_.end()));
  retired_.erase(first, retired_.end());
}

void Remote::wake_keeper() {
  {
    const std::lock_guard lock(mutex_);
    woken_ = true;
  }
  keeper_wakes_.notify_all();
}

// True: all of the mapped memory is in the page tables.
bool Remote::populate() {
  const uint64_t incarnation = incarnation_.load();
  const std::shared_ptr<Mapping> mapped = mapping(incarnation);
  if (mapped == nullptr || mapped->populated()) return true;
  wire::UsageIs usage;
  if (ask(wire::Usage{}, &usage, patience(), true) != Io::kDone) return false;
  uint64_t backed = 0;  // the node backs its memory from the front
  for (const wire::Count& count : usage.counts) {
    if (count.name == "capacity_bytes") backed = std::min(count.value, mapped->bytes());
  }
  return incarnation == incarnation_.load() && mapped->populate(backed, ending_);
}

}  // namespace kvstore
