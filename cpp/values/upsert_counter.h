// An upsert counter lets a node detect that objects were overwritten while it was unreachable. It
// is needed if the masters keep no persistent list of nodes.
//
// The upsert counter is stored as the version number of an empty helper namespace, because
// namespace versions are already persistent.
//
//   1. Node B becomes unreachable while the counter is 0.
//   2. Before its next upsert, a client increments the counter three times on the other nodes.
//   3. B returns, and sees the counter jump from 0 to 3. Skipped values mean that B may have missed
//      upserts, so it drops the namespace's objects.
//
// Three increments ensure that a returning node sees a gap, even if an earlier, failed attempt had
// already raised its counter to 1.
//
// A node that cannot reach a master may be missing upserts. It therefore stops serving all
// namespaces that use upsert.
#pragma once

#include <string>

namespace kvstore {

// Maps a namespace's digest to the digest of the helper namespace that stores its upsert counter,
// and vice versa.
inline std::string upsert_counter_of(std::string digest) {
  for (char& byte : digest) byte = static_cast<char>(~byte);
  return digest;
}

}  // namespace kvstore
