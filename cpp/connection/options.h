// This file defines the client's options. kvstore/config.py documents them.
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

// SaltedNamespace describes a namespace with a secret salt. To keep the salt secret, the client
// sends only the namespace's hash and its public fields. This needs wire version 2.
struct SaltedNamespace {
  std::string digest;
  std::string public_record;
  // Servers with wire version 1 need the namespace's secret salt. This flag allows sending it.
  bool may_send_salt = true;
  std::atomic<bool> salt_sent{false};
};

struct ClientOptions {
  Address address;
  // `masters` lists every server address that the user gave, starting with `address`.
  std::vector<Address> masters;
  Token token;
  std::string record;  // `record` is the serialised description of the namespace.
  // `salted` is null if the namespace has no secret salt.
  std::shared_ptr<SaltedNamespace> salted;
  uint64_t part_bytes = 0;
  PathKind path = PathKind::kAuto;
  // One large transfer uses up to this many connections to a node. Zero chooses by the CPUs.
  unsigned connections = 0;
  Nanos timeout = 1'000 * kMillisecond;
  // `locate` is the timeout of a prefix lookup. It is short, because the engine's scheduler waits
  // for the answer.
  Nanos locate = 100 * kMillisecond;
  // If `wait` is false, connect() succeeds even if the server is not up yet.
  bool wait = true;
  unsigned replicas = 1;                  // In a cluster, each block is put on this many nodes.
  Placement placement = Placement::kAge;  // In a cluster, this policy chooses a put's nodes.
  // `reader` identifies the client's host. Nodes use this id to detect hot blocks.
  uint64_t reader = 0;
  bool member = false;  // If set, the node belongs to a cluster.
  // If set, this cluster node runs on the client's host. The client then warns if it has to use TCP
  // instead of shared memory.
  bool on_this_host = false;
  // If the node has several addresses, `paths` lists them.
  std::vector<Address> paths{};
  std::vector<std::string> nics{};  // The client prefers these local NICs.
  Fabrics fabrics{};              // With the UCX transport, connect() stores the UCX contexts here.
  bool masters_in_order = false;  // If false, a random master is tried first.

  // Returns how long connect() waits for the server. The time is short if `wait` is false, because
  // the client then keeps trying in the background.
  Nanos connect_timeout() const {
    return wait ? std::max(timeout, timing.session.connect) : locate;
  }
};

}  // namespace kvstore
