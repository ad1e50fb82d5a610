#include "server/peers.h"

#include <poll.h>

#include <algorithm>
#include <stdexcept>

#include "wire/wire_tenants.h"

namespace kvstore {
namespace {

constexpr size_t kTenantsNamespacesMax = 4096, kTenantsPartSizesMax = 32;
// A tenant may open only a limited number of namespaces per day. A lifetime limit is not needed,
// because idle namespaces expire.
constexpr Nanos kNamespacesPeriod = 86'400'000 * kMillisecond;

bool dead(const PeerProcess& process) {
  pollfd waiting{process.pidfd.fd(), POLLIN, 0};
  return poll(&waiting, 1, 0) > 0;
}

wire::ListedSession describe(const Peer& peer, const wire::Hello& hello, const std::string& from) {
  wire::ListedSession listed;
  listed.name = peer.label();
  listed.peer = from;
  listed.token_tenant = hello.tenant.substr(0, wire::kNameBytesShown);
  listed.label = wire::label_in(hello.record);
  listed.label.tenant = listed.label.tenant.substr(0, wire::kNameBytesShown);
  listed.of_tool = hello.record == wire::kAdminToolRecord;
  listed.maps_memory = peer.maps_memory;
  listed.pid = static_cast<uint32_t>(peer.process.pid);
  listed.version = std::min(hello.version_max, wire::kVersionMax);
  return listed;
}

}  // namespace

LogFields Peer::named() const {
  LogFields fields{{"session", listed.name}, {"peer", listed.peer}};
  if (!owner().empty()) fields.emplace_back("tenant", owner());
  return fields;
}

std::string Peer::label() const {
  static constexpr char kHex[] = "0123456789abcdef";
  std::string text;
  for (unsigned shift = 32; shift > 0; shift -= 4) text += kHex[id.low >> (shift - 4) & 15];
  return text;
}

Peers::Entered Peers::enter(const wire::Hello& hello, PeerProcess process, bool maps_memory,
                            uint64_t connection, const std::string& from) {
  Entered entered;
  const std::string digest = wire::digest_of(hello);
  const std::lock_guard lock(mutex_);
  if (const auto at = peers_.find(hello.session.high); at != peers_.end()) {
    const std::shared_ptr<Peer> known = at->second;
    const bool same =
        known->id == hello.session && known->digest == digest && known->tenant == hello.tenant;
    // A shared-memory session is tied to one client process, and is freed when that process dies.
    // No other process may resume the session.
    if (same && known->maps_memory && maps_memory && known->process.is(process) &&
        !dead(known->process)) {
      known->control = connection;
      entered.peer = known;
      entered.taken_over = true;
      return entered;
    }
    // The client has reconnected, so its old connection is dead. End the old session.
    if (same && !known->maps_memory) end(*known);
  }
  if (!charge_tenant_limits(hello, digest)) {
    entered.refusal =
        "this tenant has reached the server's limit of 4096 namespaces a day or 32 sizes of parts";
    return entered;
  }
  try {
    entered.peer =
        std::make_shared<Peer>(random_id(), digest, open_(digest, hello, maps_memory), maps_memory);
  } catch (const std::length_error& full) {
    entered.refusal = full.what();
    return entered;
  }
  entered.peer->process = std::move(process);
  entered.peer->tenant = hello.tenant;
  entered.peer->listed = describe(*entered.peer, hello, from);
  entered.peer->opened = monotonic_now();
  entered.peer->control = connection;
  peers_[entered.peer->id.high] = entered.peer;
  return entered;
}

bool Peers::charge_tenant_limits(const wire::Hello& hello, const std::string& digest) {
  if (hello.tenant.empty()) return true;
  auto& [digests, part_sizes, since] = tenants_[hello.tenant];
  if (monotonic_now() - since > kNamespacesPeriod) digests.clear();
  if (digests.empty()) since = monotonic_now();
  if ((digests.size() == kTenantsNamespacesMax && !digests.contains(digest)) ||
      (part_sizes.size() == kTenantsPartSizesMax && !part_sizes.contains(hello.part_bytes)))
    return false;
  digests.insert(digest);
  part_sizes.insert(hello.part_bytes);
  return true;
}

std::shared_ptr<Peer> Peers::join(const Id& name) {
  const std::lock_guard lock(mutex_);
  const auto at = peers_.find(name.high);
  if (at == peers_.end() || at->second->id != name) return nullptr;
  return at->second;
}

bool Peers::lost(Peer& peer, uint64_t connection) {
  const std::lock_guard lock(mutex_);
  if (peer.control == connection) {
    peer.control = 0;
    peer.service->lost();
  }
  // End the session if its control connection is gone and the client has finished using shared
  // memory.
  if (peer.over.load() || peer.control != 0) return false;
  if (peer.maps_memory && !dead(peer.process) && !peer.service->end_if_idle()) return false;
  end(peer);
  return true;
}

bool Peers::move_control(Peer& peer, uint64_t from, uint64_t to) {
  const std::lock_guard lock(mutex_);
  if (from == 0 || peer.control != from) return false;
  peer.control = to;
  return true;
}

void Peers::died(Peer& peer) {
  const std::lock_guard lock(mutex_);
  end(peer);
}

void Peers::end_all() {
  const std::lock_guard lock(mutex_);
  while (!peers_.empty()) end(*std::shared_ptr<Peer>(peers_.begin()->second));
}

// REQUIRES: mutex_ is held.
void Peers::end(Peer& peer) {
  if (peer.over.exchange(true)) return;
  peer.control = 0;
  peer.service->end();
  peers_.erase(peer.id.high);
}

size_t Peers::size() const {
  const std::lock_guard lock(mutex_);
  return peers_.size();
}

wire::SessionsAre Peers::list(const Peer& asking, Nanos now) const {
  wire::SessionsAre answer;
  const std::lock_guard lock(mutex_);
  for (const auto& [high, peer] : peers_) {
    if (peer.get() == &asking) continue;
    answer.all = answer.sessions.size() < wire::kSessionsMax;
    if (!answer.all) break;
    wire::ListedSession& listed = answer.sessions.emplace_back(peer->listed);
    listed.connections = peer->connections.load();
    listed.age = std::max<Nanos>(0, now - peer->opened);
  }
  return answer;
}

}  // namespace kvstore
