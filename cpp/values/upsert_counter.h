// How a node learns that it has missed upserts, in a cluster whose members are not durable.
//
// A namespace's *upsert counter* is the version of another namespace, which never has blocks.
// Journals, kept pools and masters keep it as they do any version. Before a client upserts on a
// new list of nodes, it raises the counter three times, each time at all of them. So a listed node
// never skips a version. One that was absent does, even if a failed raise has left it one ahead.
// A node that reaches no master cannot learn that, so it serves no namespace that has a counter.
#pragma once

#include <string>

namespace kvstore {

// Returns the digest of a namespace's counter, or of a counter's namespace.
inline std::string upsert_counter_of(std::string digest) {
  for (char& byte : digest) byte = static_cast<char>(~byte);
  return digest;
}

}  // namespace kvstore
