// A node that is offline during an upsert keeps the object's old value. If the masters persist
// their node list, they tell the node about the upsert when it returns. Otherwise the node finds
// out by checking the namespace's *upsert counter*.
//
// Each upsert counter is stored as the version number of an empty helper namespace, because those
// numbers survive restarts.
//
// A node detects missed upserts by a jump in the counter. For example:
//   1. Node B goes offline while the counter is 1.
//   2. Before an upsert, a client sets the counter to 2, 3 and then 4 on the other nodes.
//   3. B returns, and sees the counter jump from 1 to 4. It drops the namespace's objects.
//
// A node must see its counter jump by at least 2 to detect a missed upsert. Clients add 3 rather
// than 2, because a failed upsert may already have added 1 on that node alone.
//
// A node that loses contact with the masters may miss upserts. To avoid returning stale values, it
// stops serving the namespaces that have an upsert counter.
#pragma once

#include <string>

namespace kvstore {

// A namespace keeps its upsert counter in a helper namespace. This function converts the digest of
// either one to the digest of the other.
inline std::string upsert_counter_of(std::string digest) {
  for (char& byte : digest) byte = static_cast<char>(~byte);
  return digest;
}

}  // namespace kvstore
