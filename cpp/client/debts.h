// The releases and aborts that a client still owes a node. Threads: any, but one at a time in pay().
#pragma once

#include <functional>
#include <mutex>
#include <vector>

#include "client/link.h"

namespace kvstore {

class Debts {
 public:
  struct Debt {
    Id attempt;          // to abort
    uint64_t lease = 0;  // to release, if not zero
    uint64_t incarnation = 0;
  };
  void add(const Debt& debt) {
    const std::lock_guard lock(mutex_);
    debts_.push_back(debt);
  }
  // Calls `send` for each until that fails. Returns whether none is left.
  bool pay(const std::function<bool(const Debt&)>& send) {
    std::unique_lock lock(mutex_);
    while (!debts_.empty()) {
      const auto last = std::ssize(debts_) - 1;  // Other threads only append.
      const Debt debt = debts_.back();
      lock.unlock();
      if (!send(debt)) return false;
      lock.lock();
      debts_.erase(debts_.begin() + last);
    }
    return true;
  }
  // Writes the releases into the socket without waiting; a frozen node reads them later. Otherwise
  // it would keep the views of a closed store as long as the process lives.
  void write_releases(Link& control, uint64_t incarnation) const {
    const std::lock_guard lock(mutex_);
    for (const Debt& debt : std::span(debts_).first(std::min(debts_.size(), kUnreadMax))) {
      if (debt.lease == 0 || debt.incarnation != incarnation) continue;
      if (control.say(wire::Release{debt.lease, true}, {0, nullptr, nullptr}) != Io::kDone) return;
    }
  }
  bool fit_into_socket() const {
    const std::lock_guard lock(mutex_);
    return debts_.size() <= kUnreadMax;
  }

 private:
  static constexpr size_t kUnreadMax = 64;  // So many releases fit into a socket that nobody reads.
  mutable std::mutex mutex_;
  std::vector<Debt> debts_;  // guarded by mutex_
};

}  // namespace kvstore
