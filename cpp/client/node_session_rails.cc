// A session's failover between the paths to its node (node_session.h, rails.h).
#include <algorithm>

#include "client/node_session.h"
#include "gpu/device.h"
#include "values/timing.h"

namespace kvstore {

// A path has stalled if nothing was acknowledged for an eighth of the call's time, within bounds.
Nanos NodeSession::stall_within(const Patience& wait) {
  return std::clamp((wait.deadline - monotonic_now()) / 8, timing.stall_min, timing.stall_max);
}

std::shared_ptr<Rails> NodeSession::rails() const {
  const std::lock_guard lock(mutex_);
  return rails_;
}

std::vector<PathReport> NodeSession::paths() const {
  std::vector<PathReport> all;
  if (const auto rdma = window(incarnation())) all = rdma->rails().report();
  if (const auto tcp = rails()) std::ranges::move(tcp->report(), std::back_inserter(all));
  return all;
}

Home NodeSession::home() const {
  const Device* const device = gpu();
  return {options_.nics, device == nullptr ? "" : device->bus_id(), ""};
}

std::shared_ptr<Rails> NodeSession::rails_of(Handshake& opened) const {
  const wire::Welcome& welcome = opened.control->welcome();
  if (welcome.paths.size() < 2 || opened.address.local()) return {};
  auto rails = std::make_shared<Rails>(options_.address.text(), welcome.paths, opened.address,
                                       opened.control->peer(), home());
  opened.control->take_rail(rails->first(), rails->number(rails->first()));
  rails->works(rails->first(), opened.control->own_nic());
  return rails;
}

// Those that have worked in the last incarnation come first, and then those that a master has named.
std::vector<Address> NodeSession::known_paths() const {
  const std::shared_ptr<Rails> last = rails();
  std::vector<Address> all = last == nullptr ? std::vector<Address>() : last->proven();
  const auto add = [&](const Address& address) {
    if (std::ranges::count(all, address.text(), &Address::text) == 0) all.push_back(address);
  };
  add(options_.address);
  std::ranges::for_each(options_.paths, add);
  return all;
}

std::unique_ptr<Link> NodeSession::open_on(Rails& rails, size_t rail, Link::Wanted wanted,
                                           const Patience& wait, Io* failed, std::string* error,
                                           wire::Why* why) {
  wanted.address = rails.address(rail);
  wanted.stall = rails.has_other(rail) ? stall_within(wait) : 0;
  auto link = Link::open(wanted, wait, failed, error, why);
  if (link != nullptr) link->take_rail(rail, rails.number(rail));
  return link;
}

// It runs before the probe of a silent node, whose last rail may be the one that has failed.
void NodeSession::probe_rails() {
  std::unique_lock lock(mutex_);
  const std::shared_ptr<Rails> rails = rails_;
  if (rails == nullptr || control_ == nullptr || !control_->idle_and_alive()) return;
  const size_t of_control = control_->rail();
  const bool stalled = control_->idle_and_stalled(timing.control_stall);
  const Link::Wanted wanted = data_connection(address_, session_, epoch_);
  const uint64_t incarnation = incarnation_.load();
  lock.unlock();
  if (stalled && rails->up(of_control)) rails->fail(of_control, "it has stalled");
  for (const size_t rail : rails->due()) {
    Io failed = Io::kDone;
    std::string error;
    const Patience wait = default_wait(8 * timing.stall_max);
    wire::Why why{};
    auto link = open_on(*rails, rail, wanted, wait, &failed, &error, &why);
    if (failed == Io::kCancelled) return;
    // The node has restarted or ended the session, which a dead control connection does not show.
    if (failed == Io::kRefused && why == wire::Why::kSession && rails->has_worked(rail)) {
      lock.lock();
      if (incarnation == incarnation_.load()) control_.reset();
      return;
    }
    if (link == nullptr) {
      rails->fail(rail, error.substr(rails->address(rail).text().size() + 2));
      continue;
    }
    rails->works(rail, link->own_nic());
    lock.lock();
    if (incarnation == incarnation_.load()) idle_.push_back(std::move(link));
    lock.unlock();
  }
}

void NodeSession::leave_failed_rails() {
  std::unique_lock lock(mutex_);
  const std::shared_ptr<Rails> rails = rails_;
  if (rails == nullptr || control_ == nullptr || silent_since_ != 0) return;
  const bool moves = !rails->up(control_->rail()) || !claimants_.empty();
  const auto stranded = std::exchange(stranded_, {});
  lock.unlock();
  if (moves) move_control();
  wire::Severed severed;
  for (const auto& link : stranded) {  // Those that are left end by TCP's keepalive.
    if (ask(link->severing(), &severed, default_wait(), true) != Io::kDone) return;
  }
  for (const size_t rail : rails->take_unreported())
    Exchange(*this, default_wait()).send(wire::Ping{rails->number(rail), true});
}

// The node ends a session with its control connection, so that must leave a failed rail. A
// connection that has claimed its place without an answer stays open until another has it.
void NodeSession::move_control() {
  Io failed = Io::kDone;
  Connection next = take(default_wait(), &failed, true, std::nullopt);
  std::unique_lock lock(mutex_);
  if (!next || next.incarnation != incarnation_.load() || control_ == nullptr || connecting_) {
    lock.unlock();
    give(std::move(next), true);
    return;
  }
  std::vector<wire::Sever> messages{control_->severing()};
  for (const auto& link : claimants_) messages.push_back(link->severing());
  connecting_ = true;  // Nobody takes the old one's end for the session's.
  lock.unlock();
  const bool moved = std::ranges::all_of(messages, [&](const wire::Sever& message) {
    wire::Severed severed;
    return next.link->ask(message, &severed, default_wait()) == Io::kDone;
  });
  auto link = give(std::move(next), false);
  lock.lock();
  connecting_ = false;
  if (moved) claimants_.clear();
  if (control_ != nullptr) (moved ? control_ : claimants_.emplace_back()) = std::move(link);
  given_.notify_all();
}

// ---- RDMA --------------------------------------------------------------------------------------

// Only connect() waits for a rail. After any other handshake, blocks go over TCP until one is up.
Io NodeSession::open_window(Handshake* opened, const Patience& wait, std::string* error) const {
  Io io = Io::kDone;
  opened->window = Window::open(
      *opened->control, {options_.address.text(), options_.fabrics, home(), options_.timeout}, wait,
      &io, error);
  if (opened->window != nullptr) {
    const wire::Welcome& welcome = opened->control->welcome();
    opened->window->probe(data_connection(opened->address, welcome.session, welcome.epoch));
    if (options_.wait && !handshake_done())
      io = opened->window->wait_for_rail(default_wait(options_.connect_timeout()), error);
  }
  if (io != Io::kDone)
    *error = options_.address.text() + ": " + *error + "; transport=\"tcp\" works";
  return io;
}

void NodeSession::tend_window() {
  std::unique_lock lock(mutex_);
  const std::shared_ptr<Window> window = window_;
  if (window == nullptr) return;
  const Address& address = rails_ == nullptr ? address_ : rails_->address(rails_->pick({}));
  const Link::Wanted wanted = data_connection(address, session_, epoch_);
  lock.unlock();
  window->probe(wanted);
  for (const wire::Ping& ping : window->take_news()) Exchange(*this, default_wait()).send(ping);
}

// ---- an exchange that goes on over another rail ------------------------------------------------

bool Exchange::fail_over() {
  const std::shared_ptr<Rails> rails = connection_.rails;
  if (!lost_ || rails == nullptr) return false;
  const wire::Sever message = connection_.link->severing();
  std::vector<std::unique_ptr<Link>> lost;  // They stay open until the node has heard why.
  const uint64_t last_request = connection_.link->said();
  const bool sent = sent_;
  while (std::exchange(lost_, false) && failovers_++ < rails->size()) {
    lost.push_back(session_.give(std::exchange(connection_, {}), false));
    connection_ = session_.take(wait, &io_, true, std::nullopt);
    if (connection_ && connection_.incarnation != incarnation_) {  // What was begun is gone.
      session_.give(std::exchange(connection_, {}), true);
      io_ = Io::kLost;
    }
    if (!connection_) {
      fail();
      break;
    }
    io_ = Io::kDone;
    send(message);
    receive(&severed_);
  }
  if (io_ == Io::kRefused) io_ = Io::kLost;  // It is not the request that was refused.
  sent_ = sent;
  served_ = severed_.served >= last_request;
  began_ = monotonic_now();
  return ok();
}

void Exchange::moved(Flow flow, uint64_t bytes) {
  if (ok() && connection_.rails != nullptr)
    connection_.rails->moved(connection_.link->rail(), flow, bytes, monotonic_now() - began_);
}

}  // namespace kvstore
