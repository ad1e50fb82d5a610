// Remembers where a client has set pins that end with its sessions, so that its unpin ends those and
// nothing else. Such an unpin goes only to the nodes that took the pin. It needs no master, and never
// ends a kept pin, even if the session and its pins were lost meanwhile.
// Threads: any.
#pragma once

#include <mutex>

#include "client/node_session.h"
#include "client/pin_ledger.h"

namespace kvstore {

class SessionPins {
 public:
  // One incarnation of a session with a node. Its pins end with it.
  struct Place {
    std::weak_ptr<NodeSession> session;
    uint64_t incarnation = 0;
    uint64_t owner = 0;  // Only pins with a time limit have one, and those outlive the incarnation.
    bool operator<(const Place& other) const {
      const std::pair own(incarnation, owner), others(other.incarnation, other.owner);
      return own == others ? session.owner_before(other.session) : own < others;
    }
  };
  using Pinned = PinLedger<Place>::Pinned;
  void add(KeySpan keys, std::span<const Pinned> at_nodes, PinLimit limit = {});  // as in PinLedger

  struct Unpinned {
    size_t count = 0;
    std::vector<BlockKey> others;  // This client has no pin on these keys.
    Io failure = Io::kDone;        // of a node that did not answer
  };
  // Ends the newest pin on each key. With `retries`, the pins of a node that does not answer stay
  // noted, since the caller will raise and the program may call again.
  Unpinned end(KeySpan keys, bool retries);

  // This client has removed the blocks, and their pins with them.
  void forget(KeySpan keys);
  void forget_all();

 private:
  std::mutex mutex_;
  PinLedger<Place> ledger_;  // guarded by mutex_
};

}  // namespace kvstore
