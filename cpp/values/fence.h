// How a node learns that it has missed upserts while it was on no master's list.
//
// A namespace's *fence* is another namespace, which never has blocks. Only its version counts, and
// journals, kept pools and masters keep that as they do any version. Before a client upserts on a
// new list of nodes, it raises the fence three times, each time at all of them. So a listed node
// never skips a version. One that was absent does, even if a raise that failed has left it one ahead.
// A node that reaches no master cannot learn that, so it serves no namespace that has a fence.
#pragma once

#include <string>

namespace kvstore {

// Returns the digest of a namespace's fence, or of a fence's namespace.
inline std::string fence_of(std::string digest) {
  for (char& byte : digest) byte = static_cast<char>(~byte);
  return digest;
}

}  // namespace kvstore
