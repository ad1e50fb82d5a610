// An upsert counter lets a node detect that objects were overwritten while it was unreachable. It
// is needed if the masters keep no persistent list of nodes. The counter is stored as the version
// number of an empty helper namespace, so it is persisted like any other namespace version.
//
//   1. Nodes A and B have counter 0, and B becomes unreachable.
//   2. A client sees that the node list has changed. Before its next upsert, it raises the counter
//      to 1, 2 and then 3 on all listed nodes, so A sees every value.
//   3. B returns, and its counter jumps to 3. The jump shows that B may have missed upserts, so B
//      drops the namespace's objects. With three increments, B sees a jump even if an earlier,
//      failed increment had left it at 1.
//
// A node that cannot reach a master cannot find out whether it has missed upserts. It therefore
// stops serving every namespace that has an upsert counter.
#pragma once

#include <string>

namespace kvstore {

// Given a namespace's digest, returns the digest of the helper namespace that stores its upsert
// counter. Applying the function twice gives the original digest.
inline std::string upsert_counter_of(std::string digest) {
  for (char& byte : digest) byte = static_cast<char>(~byte);
  return digest;
}

}  // namespace kvstore
