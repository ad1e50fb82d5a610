// The options of a client. kvstore/config.py explains them.
#pragma once

#include <atomic>
#include <memory>
#include <string>
#include <vector>

#include "values/placement.h"
#include "values/timing.h"
#include "wire/sockets.h"
#include "wire/token.h"
#include "wire/ucx.h"

namespace kvstore {

enum class PathKind : uint8_t { kAuto, kShm, kTcp, kUcx };

// A namespace whose record has a secret salt. Wire 2 is told its digest and the record without it.
struct SaltedNamespace {
  std::string digest;
  std::string public_record;
  bool may_send_salt = true;  // to a peer that speaks only wire 1
  std::atomic<bool> salt_sent{false};
};

struct ClientOptions {
  Address address;
  std::vector<Address> masters;  // all that were given, of which `address` is the first
  Token token;
  std::string record;                       // of the namespace
  std::shared_ptr<SaltedNamespace> salted;  // It is null without a salt.
  uint64_t part_bytes = 0;
  PathKind path = PathKind::kAuto;
  unsigned connections = 4;  // for one large batch
  Nanos timeout = 1'000 * kMillisecond;
  Nanos locate = 100 * kMillisecond;      // the timeout of a match, which a scheduler waits for
  bool wait = true;                       // If false, the node may come up after connect().
  unsigned replicas = 1;                  // in a cluster: how many nodes each put goes to
  Placement placement = Placement::kAge;  // in a cluster
  uint64_t reader = 0;              // in a cluster: the host_id() by which nodes count hot blocks
  bool member = false;              // The node is one of a cluster's.
  bool on_this_host = false;        // in a cluster: the node is, so TCP deserves a warning
  std::vector<Address> paths{};     // in a cluster: the node's addresses, if it has several
  std::vector<std::string> nics{};  // of this host, to be preferred
  Fabrics fabrics{};                // of PathKind::kUcx; connect() opens them
  bool masters_in_order = false;    // Otherwise a random one is tried first.

  // Without `wait`, the keeper goes on with a handshake that takes longer than a match.
  Nanos connect_timeout() const {
    return wait ? std::max(timeout, timing.session.connect) : locate;
  }
};

}  // namespace kvstore
