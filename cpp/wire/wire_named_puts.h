// These structs tell a node that a name was put on another node, so that it drops an older value
// (master/named_put_relay.h, docs/wire.md).
#pragma once

#include <string>
#include <vector>

#include "values/types.h"

namespace kvstore::wire {

// One list carries at most this many puts.
inline constexpr uint32_t kNamedPutsMax = 1 << 17;

struct NamedPut {
  BlockKey key;
  uint32_t content_id = 0;  // Equal values have equal ids; see content_id_of().
  // The put took effect no earlier than this. Hosts share no clock, so on the wire the time counts
  // from the moment when the sender received the previous message of the connection. The receiver
  // counts from when it sent that message. A delay thus never makes a put look later than it was.
  Nanos at = 0;
  // A node that has dropped its value for a put answers with kReplaced and kPin.
  enum class Kind : uint8_t {
    kPut,
    kPin,  // The dropped value had a persistent pin, which passes to this one.
    // This value was dropped, so the copies that were on their way must go too. In a master's reply,
    // `at` says when the master heard of the drop.
    kReplaced,
    kUpsert,  // A master passes this put on only if it is late; an upsert removes the other values.
    kRepeated,  // The node has heard of another put, and has found its own to be the later one.
    kStays,     // This answers kReplaced: a client has put that value at the node, which keeps it.
    // The node has copied this value from another node. `at` is the earliest time of its put.
    kCopied,
    // This only dates a value's put. A node drops a copy whose value is certainly earlier, and
    // answers with the date of its own value if that is later.
    kDated,
    // A client has put this value at the node before it connected. `at` is the time of that put.
    kHeld,
  };
  Kind kind = Kind::kPut;
  void fields(auto& c) { c(key)(content_id)(at)(kind, uint8_t{9}); }
  bool is_put() const { return kind == Kind::kPut; }
};

struct NamedPuts {
  std::string digest;  // The digest identifies the namespace.
  std::vector<NamedPut> puts;
  void fields(auto& c) { c(digest, 32).list(puts, kNamedPutsMax, 45); }
};

// Adds `by` to a time from the wire, which may have any value.
inline Nanos shifted(Nanos time, Nanos by) {
  return static_cast<Nanos>(static_cast<uint64_t>(time) + static_cast<uint64_t>(by));
}

}  // namespace kvstore::wire
