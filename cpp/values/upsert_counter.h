// An upsert counter lets a node detect that it has missed upserts, in a cluster whose masters do
// not store the membership. The counter is kept as the version of an empty companion namespace, so
// journals, preserved pools and masters store it like any other version.
//
//   1. Nodes A and B have counter 0, and B becomes unreachable.
//   2. A client sees a new node list. Before it upserts, it increments the counter three times,
//      each time on all listed nodes, so A never skips a value.
//   3. B returns, and its counter jumps to 3. B has skipped a value, even if a failed increment had
//      left it one ahead, so it drops the namespace's objects.
//
// A node that reaches no master cannot detect a jump, so it serves no namespace that has a counter.
#pragma once

#include <string>

namespace kvstore {

// Maps a namespace's digest to the digest of its upsert counter. The mapping is its own inverse.
inline std::string upsert_counter_of(std::string digest) {
  for (char& byte : digest) byte = static_cast<char>(~byte);
  return digest;
}

}  // namespace kvstore
