// An upsert overwrites an object, so a node that is offline at the time keeps a stale value.
// Normally the masters tell the node when it returns, but they need a persistent node list for
// that. Without such a list, the node finds out from a per-namespace "upsert counter".
//
// The counter that reveals missed upserts must survive restarts. Namespace versions already do, so
// the counter is stored as the version of a second, empty namespace.
//
// A node detects missed upserts by a jump in the counter. For example:
//   1. Node B goes offline while the counter is 1.
//   2. Before an upsert, a client sets the counter to 2, 3 and then 4 on the other nodes.
//   3. B returns, and sees the counter jump from 1 to 4. It drops the namespace's objects.
//
// A returning node detects missed upserts only if its counter is at least 2 behind the other nodes.
// A failed upsert may have left it 1 ahead of them. A client therefore increments their counters
// three times.
//
// While a node is cut off from the masters, clients may overwrite its objects on other nodes. The
// node therefore stops serving every namespace that tracks overwrites with this counter.
#pragma once

#include <string>

namespace kvstore {

// Nodes detect missed overwrites in a namespace through a counter, which is stored in a second,
// empty namespace. Given the digest of either namespace, returns the digest of the other.
inline std::string upsert_counter_of(std::string digest) {
  for (char& byte : digest) byte = static_cast<char>(~byte);
  return digest;
}

}  // namespace kvstore
