// SessionPins tracks the pins that this client holds for the duration of its session. It sends each
// unpin straight to the nodes that hold the pin, without asking the master. It never releases a
// persistent pin.
// Threads: all methods are thread-safe.
#pragma once

#include <mutex>

#include "client/node_session.h"
#include "client/pin_ledger.h"

namespace kvstore {

class SessionPins {
 public:
  // A Place identifies the node session that holds a pin. The pin ends when that session is
  // replaced.
  struct Place {
    std::weak_ptr<NodeSession> session;
    uint64_t incarnation = 0;
    // Only time-limited pins have an owner id, which lets them outlive the session.
    uint64_t owner = 0;
    bool operator<(const Place& other) const {
      const std::pair own(incarnation, owner), others(other.incarnation, other.owner);
      return own == others ? session.owner_before(other.session) : own < others;
    }
  };
  using Pinned = PinLedger<Place>::Pinned;
  // Records new pins; see PinLedger::add().
  void add(KeySpan keys, std::span<const Pinned> at_nodes, PinLimit limit = {});

  struct Unpinned {
    size_t count = 0;
    std::vector<BlockKey> others;  // `others` lists the keys that this client has not pinned.
    Io failure = Io::kDone;        // If a node did not answer, this field has the error.
  };
  // Releases the newest pin on each key. If a node does not answer and the `retries` flag is set,
  // its pins stay recorded, so that the application can unpin them again later.
  Unpinned end(KeySpan keys, bool retries);

  // Drops the pin records of blocks that this client has removed.
  void forget(KeySpan keys);
  void forget_all();

 private:
  std::mutex mutex_;
  PinLedger<Place> ledger_;  // mutex_ guards the ledger.
};

}  // namespace kvstore
