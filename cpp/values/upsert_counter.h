// If a node is offline during an upsert, it comes back with a stale value. Each namespace's *upsert
// counter* lets the node detect this.
//
// Masters that persist their node list tell a returning node which upserts it missed. The upsert
// counter is for clusters without such a list.
//
// Each upsert counter is stored as the version number of an empty helper namespace, because those
// numbers survive restarts.
//
// A node detects missed upserts by a jump in the counter. For example:
//   1. Node B goes offline while the counter is 1.
//   2. Before an upsert, a client sets the counter to 2, 3 and then 4 on the other nodes.
//   3. B returns, and sees the counter jump from 1 to 4. It drops the namespace's objects.
//
// A node assumes that it missed an upsert if its counter is at least 2 behind the other nodes. A
// failed upsert can leave one node 1 ahead. Clients therefore add 3 to the counter, so that even
// this node falls 2 behind.
//
// A node that loses contact with the masters may miss upserts, so its values may become stale. It
// therefore stops serving the namespaces that have an upsert counter.
#pragma once

#include <string>

namespace kvstore {

// A namespace keeps its upsert counter in a helper namespace. Given the namespace's digest, this
// function returns the helper's digest, and vice versa.
inline std::string upsert_counter_of(std::string digest) {
  for (char& byte : digest) byte = static_cast<char>(~byte);
  return digest;
}

}  // namespace kvstore
