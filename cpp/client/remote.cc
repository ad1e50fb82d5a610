#include "client/remote.h"

#include <algorithm>
#include <cerrno>
#include <system_error>

namespace kvstore {
namespace {

constexpr unsigned kLinksMax = 32;
constexpr Nanos kFirstPause = 10 * kMillisecond;  // after a failed try, then twice as long
constexpr unsigned kPauseDoublings = 7;           // up to 1.28 s
constexpr Nanos kLastWords = 100 * kMillisecond;
constexpr size_t kLastReleasesMax = 64;         // so many fit into a socket that nobody reads
constexpr Nanos kSilence = 100 * kMillisecond;  // given to a node that may only have been busy

bool over(const Patience& patience, std::unique_lock<std::mutex>& lock, Io* failed) {
  lock.unlock();
  const Io io = patience_over(patience);
  lock.lock();
  if (io != Io::kDone) *failed = io;
  return io != Io::kDone;
}

std::chrono::steady_clock::time_point slice_end(const Patience& patience) {
  return to_time_point(std::min(patience.deadline, monotonic_now() + kIoSlice));
}

}  // namespace

std::shared_ptr<Remote> Remote::connect(const RemoteOptions& options, Io* failed,
                                        std::string* error) {
  std::shared_ptr<Remote> remote(new Remote(options));
  const Nanos until = monotonic_now() + (options.wait ? options.timeout : options.locate);
  Opened opened = remote->open_control({until, &remote->ending_}, failed, error);
  if (opened.control == nullptr && (options.wait || *failed == Io::kRefused)) return nullptr;
  if (opened.control == nullptr) {
    remote->last_error_ = *error;
  } else {
    *failed = Io::kLost;
    if (!remote->install(std::move(opened), error)) return nullptr;
  }
  remote->keeper_ = std::thread([self = remote.get()] { self->keep(); });
  return remote;
}

Remote::~Remote() { end(); }

void Remote::leave(bool views_open) {
  Nanos deadline = patience_to_give_back().deadline;
  std::unique_lock lock(mutex_);
  // A timeout drops the connection. Wait the full time if releases must still go over it.
  if (views_open || debts_.size() > kLastReleasesMax) deadline = patience().deadline;
  if (control_ == nullptr) return;
  auto control = std::move(control_);
  connecting_ = true;  // nobody misses it meanwhile
  say_releases(*control);
  lock.unlock();
  wire::Left left;
  const Io io = control->ask(wire::Leave{}, &left, {deadline});
  lock.lock();
  connecting_ = false;
  // A node that does not answer finds out by the connection's end.
  if (io == Io::kDone) control_ = std::move(control);
}

// By whoever comes first; who comes meanwhile waits for it.
void Remote::end() {
  std::call_once(ended_, [this] { end_once(); });
}

void Remote::end_once() {
  ending_.store(true);
  wake_keeper();
  given_.notify_all();
  if (keeper_.joinable()) keeper_.join();
  // A node may come to a reservation after its client has left, and grant it for ever.
  std::unique_lock lock(mutex_);
  silent_since_ = 0;  // the keeper would have asked
  if (control_ != nullptr) {
    lock.unlock();
    pay_debts({monotonic_now() + std::min(options_.timeout, kLastWords)});
    lock.lock();
  }
  if (control_ != nullptr) say_releases(*control_);
  idle_.clear();
  control_.reset();
}

// ---- the session -------------------------------------------------------------------------------

Link::Wanted Remote::wanted(const Address& address, bool wants_memory) const {
  Link::Wanted wanted;
  wanted.address = address;
  wanted.token = options_.token;
  wanted.hello.record = options_.record;
  wanted.hello.part_bytes = options_.part_bytes;
  if (!address.local()) return wanted;
  const std::lock_guard lock(mutex_);
  wanted.hello.wants_memory = wants_memory;
  wanted.hello.session = session_;
  wanted.hello.epoch = epoch_;
  return wanted;
}

// The node's memory is shared if its unix socket can be reached from here, and the node behind it
// has the epoch of the one at the address: names and addresses prove nothing.
Remote::Opened Remote::open_control(const Patience& patience, Io* failed, std::string* error) {
  Opened opened;
  opened.address = options_.address;
  const bool by_socket = options_.way == Way::kTcp || options_.way == Way::kUcx;
  const bool may_share = !by_socket && (shares_memory() || !met());
  opened.control = Link::open(wanted(options_.address, may_share), patience, failed, error);
  if (opened.control == nullptr || opened.control->welcome().master) return opened;
  if (options_.way == Way::kUcx) {
    *failed = open_window(&opened, patience, error);
    if (*failed != Io::kDone) opened.control.reset();
    return opened;
  }
  opened.reason = "the node cannot tell which process this is: another container?";
  if (!may_share) {
    opened.reason = by_socket ? "transport=\"tcp\" was asked for" : reason();
  } else if (!options_.address.local() && opened.control->welcome().socket.empty()) {
    opened.reason = "the node has no unix socket";
  } else if (!options_.address.local()) {
    Address near;
    near.path = opened.control->welcome().socket;
    Link::Wanted second = wanted(near, true);
    second.only_epoch = opened.control->welcome().epoch;
    auto local = Link::open(second, patience, failed, error);
    if (local == nullptr) opened.reason = "no way to the node's unix socket, " + *error;
    if (local == nullptr && *failed == Io::kTimedOut && !options_.wait) {  // decided another time
      opened.control.reset();
      return opened;
    }
    if (local != nullptr && local->welcome().header_bytes > 0) {
      opened.control = std::move(local);
      opened.address = near;
    }
  }
  opened.shares_memory = opened.control->welcome().header_bytes > 0;
  const bool must_share = options_.way == Way::kShm || shares_memory();
  if (!must_share || opened.shares_memory) return opened;
  *failed = Io::kRefused;
  *error = options_.address.text() + ": the node's memory cannot be shared with this process (" +
           opened.reason + "); transport=\"tcp\" works";
  opened.control.reset();
  return opened;
}

// Both sides tell each other how they are reached.
Io Remote::open_window(Opened* opened, const Patience& patience, std::string* error) {
  auto fabric = Fabric::open(error);
  wire::Reached node;
  Io failed = Io::kRefused;
  if (fabric != nullptr) {
    failed = opened->control->ask(Window::greeting(*fabric), &node, patience);
    if (failed != Io::kDone) *error = "no answer to how it is reached over UCX";
  }
  if (failed == Io::kDone)
    opened->window = Window::open(std::move(fabric), std::move(node), patience, &failed, error);
  if (opened->window == nullptr) {
    *error = options_.address.text() + ": " + *error + "; transport=\"tcp\" works";
    return failed;
  }
  opened->reason = opened->window->lanes();
  return Io::kDone;
}

bool Remote::install(Opened opened, std::string* error) {
  const wire::Welcome& welcome = opened.control->welcome();
  auto mapping = welcome.taken_over ? this->mapping(incarnation()) : nullptr;
  if (opened.shares_memory && mapping == nullptr) {
    auto& passed = opened.control->descriptors();
    if (passed.size() != 2) {
      *error = "the node passed " + std::to_string(passed.size()) + " descriptors, not 2";
      return false;
    }
    mapping = Mapping::map(std::move(passed[0]), passed[1], welcome.pool_bytes,
                           welcome.header_bytes, error);
    if (mapping == nullptr) return false;
  }
  opened.control->descriptors().clear();
  const std::lock_guard lock(mutex_);
  if (!welcome.taken_over) {
    shares_memory_.store(opened.shares_memory);
    reason_ = opened.shares_memory ? "" : opened.reason;
    incarnation_.fetch_add(1);
    version_.store(welcome.namespace_version);
    if (mapping_ != nullptr) retired_.push_back(std::move(mapping_));
    window_ = std::move(opened.window);
    idle_.clear();
  }
  mapping_ = std::move(mapping);
  session_ = welcome.session;
  epoch_ = welcome.epoch;
  address_ = opened.address;
  master_.store(welcome.master);
  pool_bytes_.store(welcome.pool_bytes);
  view_bytes_max_.store(welcome.view_bytes_max);
  control_ = std::move(opened.control);
  last_error_.clear();
  return true;
}

// One thread connects, the others wait for what comes of it.
bool Remote::ensure_session(const Patience& patience, Io* failed) {
  std::unique_lock lock(mutex_);
  while (true) {
    if (control_ != nullptr && control_->idle_and_alive()) return true;
    if (!connecting_) break;
    given_.wait_until(lock, slice_end(patience));
    if (over(patience, lock, failed)) return false;
  }
  *failed = Io::kLost;
  if (monotonic_now() < next_try_) return false;
  connecting_ = true;
  lock.unlock();
  const Nanos began = monotonic_now();
  std::string error;
  Opened opened = open_control(patience, failed, &error);
  if (opened.control != nullptr && opened.control->welcome().master && !master()) {
    opened.control.reset();
    *failed = Io::kRefused;
    error = options_.address.text() + ": a master has come there; connect again, to its cluster";
  }
  const bool connected = opened.control != nullptr && install(std::move(opened), &error);
  lock.lock();
  connecting_ = false;
  next_try_ =
      connected ? 0 : monotonic_now() + (kFirstPause << std::min(failures_, kPauseDoublings));
  failures_ = connected ? 0 : failures_ + 1;
  refused_ = !connected && *failed == Io::kRefused;
  if (!connected) last_error_ = std::move(error);
  if (!connected && *failed == Io::kTimedOut) {
    suspect(began);
  } else {
    silent_since_ = 0;  // it answers, or is known to be gone
  }
  // A dead node's memory stays as long as anybody maps it, and the next node needs it to start.
  const bool gone = !connected && (*failed == Io::kLost || *failed == Io::kRefused);
  if (gone && mapping_ != nullptr) retired_.push_back(std::move(mapping_));
  given_.notify_all();
  return connected;
}

// For one exchange, or several in a row.
std::unique_ptr<Link> Remote::open_link(const Patience& patience, Io* failed, wire::Why* why,
                                        uint64_t* incarnation) {
  if (!ensure_session(patience, failed)) return nullptr;
  Link::Wanted next;
  next.token = options_.token;
  {
    const std::lock_guard lock(mutex_);
    next.address = address_;
    next.hello.data = true;
    next.hello.session = session_;
    next.only_epoch = epoch_;
    *incarnation = incarnation_.load();
  }
  std::string error;
  const Nanos began = monotonic_now();
  auto link = Link::open(next, patience, failed, &error, why);
  const std::lock_guard lock(mutex_);
  if (link == nullptr) last_error_ = std::move(error);
  if (link == nullptr && *failed == Io::kTimedOut) suspect(began);
  return link;
}

// ---- a node that does not answer ---------------------------------------------------------------

// By one call, whose own deadline may have been short: the keeper finds out at once.
void Remote::suspect(Nanos since) {
  if (silent_since_ != 0) return;
  silent_since_ = since;
  hopeless_at_ = std::max(since + options_.timeout, monotonic_now() + kSilence);
  last_error_ = options_.address.text() + ": no answer in time; nothing is asked until it answers";
  woken_ = true;
  keeper_wakes_.notify_all();
}

void Remote::probe() {
  {
    const std::lock_guard lock(mutex_);
    if (silent_since_ == 0) return;
    ++num_out_;
  }
  Io failed = Io::kDone;
  wire::Why why{};
  Line line;
  line.link = open_link(patience(), &failed, &why, &line.incarnation);
  {
    const std::lock_guard lock(mutex_);
    if (failed == Io::kTimedOut) {
      --num_out_;
      return;
    }
    silent_since_ = 0;
    if (!line) --num_out_;
  }
  give(std::move(line), true);
  given_.notify_all();
}

std::string Remote::reason() const {
  const std::lock_guard lock(mutex_);
  return met() ? reason_ : last_error_;
}

bool Remote::refused() const {
  const std::lock_guard lock(mutex_);
  return refused_ && !met();
}

bool Remote::silent() const {
  const std::lock_guard lock(mutex_);
  return silent_since_ != 0 && monotonic_now() - silent_since_ >= options_.locate;
}

bool Remote::answers() const {
  const std::lock_guard lock(mutex_);
  return control_ != nullptr && failures_ == 0 && silent_since_ == 0;
}

bool Remote::nobody_there() const {
  const std::lock_guard lock(mutex_);
  return last_error_.ends_with(errno_text(ECONNREFUSED));
}

std::string Remote::last_error() const {
  const std::lock_guard lock(mutex_);
  return last_error_.empty() ? options_.address.text() + ": the connection was lost" : last_error_;
}

std::shared_ptr<Mapping> Remote::mapping(uint64_t incarnation) const {
  const std::lock_guard lock(mutex_);
  return incarnation == incarnation_.load() ? mapping_ : nullptr;
}

std::shared_ptr<Window> Remote::window(uint64_t incarnation) const {
  const std::lock_guard lock(mutex_);
  return incarnation == incarnation_.load() ? window_ : nullptr;
}

// Versions only grow, within one life of the node.
void Remote::saw_version(uint32_t version, uint64_t incarnation) {
  uint32_t known = version_.load();
  while (version > known && incarnation == incarnation_.load() &&
         !version_.compare_exchange_weak(known, version)) {
  }
}

// ---- connections -------------------------------------------------------------------------------

Remote::Line Remote::take(const Patience& patience, Io* failed, bool check) {
  bool tried_again = false;
  wire::Why why{};
  std::unique_lock lock(mutex_);
  while (true) {
    if (silent_since_ != 0 && monotonic_now() >= hopeless_at_) {
      *failed = Io::kLost;
      return {};
    }
    while (silent_since_ == 0 && !idle_.empty()) {
      Line line{std::move(idle_.back()), incarnation_.load()};
      idle_.pop_back();
      if (check && !line.link->idle_and_alive()) continue;
      ++num_out_;
      return line;
    }
    if (over(patience, lock, failed)) return {};
    if (silent_since_ != 0 || num_out_ >= kLinksMax) {
      given_.wait_until(lock, slice_end(patience));
      continue;
    }
    ++num_out_;
    lock.unlock();
    Line line;
    line.link = open_link(patience, failed, &why, &line.incarnation);
    lock.lock();
    if (line) return line;
    --num_out_;
    given_.notify_all();
    // The session has ended, or the node is another by now: once more, with a new one.
    const bool ended = *failed == Io::kRefused && why == wire::Why::kSession;
    if (!ended || tried_again) return {};
    tried_again = true;
    control_.reset();
  }
}

void Remote::give(Line line, bool whole) {
  if (!line) return;
  {
    const std::lock_guard lock(mutex_);
    --num_out_;
    if (!whole) {
      if (!line.link->refusal().empty()) last_error_ = line.link->refusal();
      if (const Nanos since = line.link->silent_since()) suspect(since);
    } else if (line.incarnation == incarnation_.load() && !ending_.load()) {
      idle_.push_back(std::move(line.link));
    }
  }
  given_.notify_all();
}

// ---- what is owed ------------------------------------------------------------------------------

Patience Remote::patience_to_give_back() const {
  Patience most = patience();
  const std::lock_guard lock(mutex_);
  if (silent_since_ != 0) most.deadline = std::min(most.deadline, silent_since_ + options_.locate);
  return most;
}

void Remote::tell_release(uint64_t lease, uint64_t incarnation) {
  if (incarnation != incarnation_.load()) return;  // gone with the node it was leased of
  Io io = Io::kDone;
  // The end of a view waits for nobody: it may come from any of Python's threads, at any time.
  const Patience patience{monotonic_now() + std::min(options_.timeout, kLastWords), nullptr};
  Line line = silent() ? Line{} : take(patience, &io);
  const bool told = line && line.incarnation == incarnation &&
                    line.link->say(wire::Release{lease, true}, patience) == Io::kDone;
  give(std::move(line), told);
  if (!told) owe_release(lease, incarnation);
}

void Remote::owe_release(uint64_t lease, uint64_t incarnation) {
  const std::lock_guard lock(mutex_);
  debts_.push_back({{}, lease, incarnation});
}

void Remote::owe_abort(const Id& attempt, uint64_t incarnation) {
  {
    const std::lock_guard lock(mutex_);
    debts_.push_back({attempt, 0, incarnation});
  }
  wake_keeper();
}

// Into the socket, without waiting: a frozen node reads them later. Else it would keep the views
// of a closed store as long as the process lives.
void Remote::say_releases(Link& control) const {
  for (const Debt& debt : std::span(debts_).first(std::min(debts_.size(), kLastReleasesMax))) {
    if (debt.lease == 0 || debt.incarnation != incarnation_.load()) continue;
    if (control.say(wire::Release{debt.lease, true}, {0, nullptr, nullptr}) != Io::kDone) return;
  }
}

// False: some are left. Each stays on the list until it is paid. REQUIRES: one thread at a time.
bool Remote::pay_debts(const Patience& patience) {
  std::unique_lock lock(mutex_);
  while (!debts_.empty()) {
    const auto last = std::ssize(debts_) - 1;  // others only append
    const Debt debt = debts_.back();
    lock.unlock();
    Io io = Io::kDone;
    if (debt.incarnation == incarnation_.load()) {
      wire::Released released;
      wire::PutDone done;
      wire::Commit abort;
      abort.attempt = debt.attempt;
      io = debt.lease != 0 ? ask(wire::Release{debt.lease, false}, &released, patience, true)
                           : ask(abort, &done, patience, true);
    }
    if (io != Io::kDone) return false;
    lock.lock();
    debts_.erase(debts_.begin() + last);
  }
  return true;
}

}  // namespace kvstore
