// A node in another process, as its client knows it: a session, a pool of connections, and what is
// still owed to the node.
//
// Life: connect() → take() a connection, talk, give() it back → end(). A lost node is tried again
//   with growing pauses; a node that has come back under another epoch begins a new *incarnation*,
//   and what was leased or granted in an older one is gone. A node that has not answered in time is
//   *silent* until the keeper has had an answer: meanwhile nobody locates by it, and other calls
//   wait only until it has been silent for a call's usual time.
// Threads: any. Its own: the keeper, which reconnects, pays debts and fills page tables.
// Owns: its connections and the mapping, which leases and views hold too.
#pragma once

#include <atomic>
#include <condition_variable>
#include <memory>
#include <mutex>
#include <string>
#include <thread>
#include <vector>

#include "client/link.h"
#include "client/mapping.h"
#include "client/window.h"

namespace kvstore {

enum class Way : uint8_t { kAuto, kShm, kTcp, kUcx };

struct RemoteOptions {
  Address address;
  std::string token;
  std::string record;  // of the namespace
  uint64_t part_bytes = 0;
  Way way = Way::kAuto;
  unsigned connections = 4;  // for one large batch
  Nanos timeout = 1'000 * kMillisecond;
  Nanos locate = 100 * kMillisecond;  // of a match: a scheduler waits for it
  bool wait = true;                   // for the node, when connecting: else it may come later
  unsigned replicas = 1;              // in a cluster: nodes that each put goes to
};

class Remote {
 public:
  // Null, with `failed` (kRefused, or another reason) and what a person should know.
  static std::shared_ptr<Remote> connect(const RemoteOptions& options, Io* failed,
                                         std::string* error);
  ~Remote();
  Remote(const Remote&) = delete;
  Remote& operator=(const Remote&) = delete;

  const RemoteOptions& options() const { return options_; }
  bool met() const { return incarnation_.load() > 0; }
  bool master() const { return master_.load(); }  // who answers is one; it has no blocks
  bool shares_memory() const { return shares_memory_.load(); }  // constant once met
  std::string reason() const;  // why no memory is shared, or nobody met; else empty
  bool refused() const;        // by the first node met, so far: whoever waits for it should know
  // For calls without a deadline of their own.
  Patience patience() const { return {monotonic_now() + options_.timeout, &ending_}; }

  bool silent() const;        // for longer than a match may take
  bool answers() const;       // as far as is known
  bool nobody_there() const;  // nobody listens at its address any more

  // A connection, for one exchange or several in a row.
  struct Line {
    std::unique_ptr<Link> link;
    uint64_t incarnation = 0;
    explicit operator bool() const { return link != nullptr; }
  };
  // `check`: not one whose node is known to have gone; where asking again is no harm, that need not
  // be looked at before.
  Line take(const Patience& patience, Io* failed, bool check = true);
  // `whole`: what was asked has been answered; else it is broken, or in the middle of something.
  void give(Line line, bool whole);

  // One exchange, in some incarnation. `again`: it may be asked twice, where the node was lost in
  // between.
  template <class Message, class Answer>
  Io ask(const Message& message, Answer* answer, const Patience& patience, bool again,
         uint64_t* incarnation = nullptr) {
    while (true) {
      Io io = Io::kDone;
      Line line = take(patience, &io, !again);
      if (!line) return io;
      if (incarnation != nullptr) *incarnation = line.incarnation;
      io = line.link->ask(message, answer, patience);
      give(std::move(line), io == Io::kDone);
      if (io != Io::kLost || !again) return io;
      again = false;
    }
  }
  // For a release, an abort or leaving: a node that is silent already is not waited for again.
  Patience patience_to_give_back() const;
  // Without an answer; on failure it stays owed.
  void tell_release(uint64_t lease, uint64_t incarnation);
  void owe_release(uint64_t lease, uint64_t incarnation);
  void owe_abort(const Id& attempt, uint64_t incarnation);

  uint64_t incarnation() const { return incarnation_.load(); }
  uint64_t pool_bytes() const { return pool_bytes_.load(); }
  uint64_t view_bytes_max() const { return view_bytes_max_.load(); }
  std::shared_ptr<Mapping> mapping(uint64_t incarnation) const;  // null: over, or none is shared
  std::shared_ptr<Window> window(uint64_t incarnation) const;    // the same over UCX
  void wake_keeper();  // there is a writable mapping to fill
  uint32_t version() const { return version_.load(); }
  void saw_version(uint32_t version, uint64_t incarnation);
  std::string last_error() const;

  void leave(bool views_open);  // gives up every grant and copying lease; views stay
  void end();                   // from any threads at once

 private:
  void end_once();
  struct Debt {
    Id attempt;          // to give up
    uint64_t lease = 0;  // to release, if not zero
    uint64_t incarnation = 0;
  };
  struct Opened {
    std::unique_ptr<Link> control;
    Address address;  // of the connections to come
    bool shares_memory = false;
    std::string reason;  // why not
    std::shared_ptr<Window> window;
  };
  Io open_window(Opened* opened, const Patience& patience, std::string* error);
  explicit Remote(const RemoteOptions& options) : options_(options) {}
  bool ensure_session(const Patience& patience, Io* failed);
  std::unique_ptr<Link> open_link(const Patience& patience, Io* failed, wire::Why* why,
                                  uint64_t* incarnation);
  void say_releases(Link& control) const;  // REQUIRES: mutex_
  void suspect(Nanos since);               // REQUIRES: mutex_
  void probe();
  Opened open_control(const Patience& patience, Io* failed, std::string* error);
  bool install(Opened opened, std::string* error);
  Link::Wanted wanted(const Address& address, bool wants_memory) const;
  void keep();
  void unmap_retired();
  bool pay_debts(const Patience& patience);
  bool populate();

  const RemoteOptions options_;
  std::atomic<bool> shares_memory_{false};
  std::atomic<bool> master_{false};
  std::atomic<bool> ending_{false};
  std::atomic<uint64_t> incarnation_{0};
  std::atomic<uint64_t> pool_bytes_{UINT64_MAX};  // nobody knows yet
  std::atomic<uint64_t> view_bytes_max_{0};
  std::atomic<uint32_t> version_{0};

  std::once_flag ended_;
  mutable std::mutex mutex_;
  // Guarded by mutex_.
  std::unique_ptr<Link> control_;
  bool connecting_ = false;  // somebody is at it
  bool refused_ = false;     // the last try
  unsigned failures_ = 0;    // in a row
  Nanos next_try_ = 0;
  Nanos silent_since_ = 0;  // zero: it answers
  Nanos hopeless_at_ = 0;   // from then on nobody waits for a silent node
  Id session_;
  uint64_t epoch_ = 0;
  Address address_;
  std::shared_ptr<Mapping> mapping_;
  std::shared_ptr<Window> window_;
  std::vector<std::shared_ptr<Mapping>> retired_;  // of nodes that are dead
  std::vector<std::unique_ptr<Link>> idle_;
  unsigned num_out_ = 0;
  std::vector<Debt> debts_;
  std::string last_error_;
  std::string reason_;
  bool woken_ = false;
  std::condition_variable given_;  // a connection, or the end of connecting
  std::condition_variable keeper_wakes_;
  std::thread keeper_;
};

}  // namespace kvstore
