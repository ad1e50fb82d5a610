#include "connection/handshake.h"

#include <algorithm>

#include "connection/route.h"
#include "wire/wire_tenants.h"

namespace kvstore {

// Tries the server's addresses in turn, giving each a share of the timeout. Addresses that have
// worked before are tried first.
Handshake Handshaker::open(const Previous& previous, const Deadline& wait, Failure* failure) {
  bool resolved = false;
  std::vector<Address> all = resolve_masters(options_.masters, wait, &resolved);
  const bool masters = all.size() > 1;
  has_other_masters_.store(masters);
  if (!masters) {
    all = previous.proven;
    const auto add = [&](const Address& address) {
      if (std::ranges::count(all, address.text(), &Address::text) == 0) all.push_back(address);
    };
    add(options_.address);
    std::ranges::for_each(options_.paths, add);
  }
  if (all.size() <= 1) return open_at(options_.address, previous, wait, failure);
  Failure sum{.nobody_listens = true};
  bool refused = false, slow = false;
  for (size_t left = all.size(); left > 0; --left) {
    Deadline share = wait;
    const Nanos now = monotonic_now();
    const auto shares = static_cast<Nanos>(masters ? left : 2);
    if (left > 1)
      share.deadline = now + std::min(timing.session.next_address, (wait.deadline - now) / shares);
    const uint64_t turn = masters ? master_turn_.load() : path_turn_;
    Handshake opened = open_at(all[turn % all.size()], previous, share, failure);
    if (opened.control != nullptr) {
      // The next handshake should start at the top of the address list, where the working addresses
      // are.
      if (opened.control->welcome().paths.size() > 1) path_turn_ = 0;
      return opened;
    }
    masters ? ++master_turn_ : ++path_turn_;
    refused = refused || failure->io == Io::kRefused;
    // If any address timed out, report a timeout overall, since the node may only be slow.
    slow = slow || (!masters && failure->io == Io::kTimedOut);
    sum.nobody_listens = sum.nobody_listens && failure->nobody_listens;
    sum.detail += (sum.detail.empty() ? "" : "; ") + failure->text();
  }
  sum.io = refused ? Io::kRefused : slow ? Io::kTimedOut : failure->io;
  *failure = std::move(sum);
  return {};
}

Handshake Handshaker::open_at(const Address& address, const Previous& previous,
                              const Deadline& wait, Failure* failure) {
  Handshake opened;
  opened.address = address;
  const bool ucx = options_.path == PathKind::kUcx;
  const bool by_socket = options_.path == PathKind::kTcp || (ucx && !options_.member);
  opened.control = open_control(control_connection(address, previous, !by_socket), wait, failure);
  if (opened.control == nullptr || opened.control->welcome().master) return opened;
  opened.reason = "the node cannot tell which process this is: another container?";
  if (!by_socket && !wire::tenant_in(options_.token.get().current).empty()) {
    opened.reason = "a tenant's token gets no shared memory";
  } else if (by_socket) {
    opened.reason = "transport=\"tcp\" was asked for";
  } else if (!options_.address.local() && opened.control->welcome().socket.empty()) {
    opened.reason = "the node has no unix socket";
  } else if (!options_.address.local() && !move_to_unix_socket(&opened, previous, wait, failure)) {
    return {};
  }
  opened.shares_memory = opened.control->welcome().header_bytes > 0;
  ever_shared_ = ever_shared_ || opened.shares_memory;
  *failure = {.peer = options_.address.text()};
  if (ucx && !opened.shares_memory && !open_remote_memory(&opened, previous, wait, failure))
    return {};
  if (options_.path != PathKind::kShm || opened.shares_memory) return opened;
  failure->io = Io::kRefused;
  failure->detail = "the node's memory cannot be shared with this process (" + opened.reason +
                    "); transport=\"tcp\" works";
  return {};
}

// Tries to switch from TCP to the node's unix socket, which is needed for shared memory. Returns
// false if the caller should retry the handshake.
bool Handshaker::move_to_unix_socket(Handshake* opened, const Previous& previous,
                                     const Deadline& wait, Failure* failure) const {
  Address near;
  near.path = opened->control->welcome().socket;
  Link::DialOptions wanted = control_connection(near, previous, true);
  // Verify the node's identity, since a different node could be listening on this socket path.
  wanted.only_epoch = opened->control->welcome().epoch;
  auto local = open_control(wanted, wait, failure);
  if (local == nullptr) {
    // The unix socket is unreachable. If the problem looks temporary, retry the handshake.
    // Otherwise stay on TCP.
    opened->reason = "cannot reach the node's unix socket, " + failure->text();
    const bool slow = failure->io == Io::kTimedOut && (ever_shared_ || !options_.wait);
    return !slow && !(failure->is_refusal(wire::Why::kTooMany) && ever_shared_);
  }
  if (local->welcome().header_bytes > 0) {
    opened->control = std::move(local);
    opened->address = std::move(near);
  }
  return true;
}

Link::DialOptions Handshaker::control_connection(const Address& address, const Previous& previous,
                                                 bool wants_memory) const {
  Link::DialOptions wanted{address, options_.token, {}};
  wanted.hello.record = options_.record;
  wanted.hello.part_bytes = options_.part_bytes;
  if (!address.local()) return wanted;
  wanted.hello.wants_memory = wants_memory;
  wanted.hello.session = previous.session;
  wanted.hello.epoch = previous.epoch;
  return wanted;
}

Link::DialOptions Handshaker::data_connection(const Address& address, const Id& session,
                                              uint64_t epoch) const {
  Link::DialOptions wanted{address, options_.token, {}};
  wanted.hello.data = true;
  wanted.hello.session = session;
  wanted.only_epoch = epoch;
  return wanted;
}

// Opens the control connection. The client tries wire version 1 only as a last resort, because that
// version reveals the namespace's secret salt to the server.
std::unique_ptr<Link> Handshaker::open_control(Link::DialOptions wanted, const Deadline& wait,
                                               Failure* failure) const {
  SaltedNamespace* const salted = options_.salted.get();
  if (salted == nullptr) return Link::open(wanted, wait, failure);
  Link::DialOptions discreet = wanted;
  discreet.hello.version_min = 2;
  discreet.hello.record = salted->public_record;
  discreet.hello.digest = salted->digest;
  auto link = Link::open(discreet, wait, failure);
  if (link != nullptr || !failure->is_refusal(wire::Why::kVersion)) return link;
  if (!wire::tenant_in(wanted.token.get().current).empty()) return nullptr;
  if (!salted->may_send_salt) {
    failure->detail += "; wire 1 would carry the spec's salt, which send_salt=False forbids";
    return nullptr;
  }
  salted->salt_sent.store(true);
  wanted.hello.version_max = 1;
  return Link::open(wanted, wait, failure);
}

// Sets up UCX for transferring blocks. When the client first connects, it may wait here until UCX
// is ready. When it reconnects, it does not wait, and uses TCP in the meantime.
bool Handshaker::open_remote_memory(Handshake* opened, const Previous& previous,
                                    const Deadline& wait, Failure* failure) const {
  opened->remote_memory = RemoteMemory::open(
      *opened->control,
      {options_.address.text(), options_.fabrics, previous.home, options_.timeout}, wait,
      &failure->io, &failure->detail);
  if (opened->remote_memory != nullptr) {
    const wire::Welcome& welcome = opened->control->welcome();
    opened->remote_memory->probe(data_connection(opened->address, welcome.session, welcome.epoch));
    if (options_.wait && previous.epoch == 0) {
      failure->io = opened->remote_memory->wait_for_path(
          {monotonic_now() + options_.connect_timeout(), &ending_}, &failure->detail);
    }
  }
  if (failure->io != Io::kDone) failure->detail += "; transport=\"tcp\" works";
  return failure->io == Io::kDone;
}

}  // namespace kvstore
