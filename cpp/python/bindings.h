// This header declares what the binding files share: the native Store behind kvstore.Store, GIL
// handling, and conversions. Every function requires the GIL unless its comment says otherwise.
#pragma once

#include <cxxabi.h>
#include <pybind11/pybind11.h>
#include <unistd.h>

#include <atomic>
#include <memory>
#include <optional>
#include <string>
#include <type_traits>
#include <unordered_map>
#include <utility>
#include <vector>

#include "client/transport_choice.h"
#include "node/transport_local.h"
#include "python/bindings_memory.h"
#include "transfer/transfers.h"
#include "values/fork_aware.h"
#include "wire/sockets.h"

namespace kvstore {

// We keep the GIL when copying fewer bytes than this. Such a copy takes at most about 50 us, and
// reacquiring the GIL could take longer.
inline constexpr uint64_t kShortCopyBytes = uint64_t{256} << 10;

// A blocked call lets Python's signal handlers run at this interval.
inline constexpr Nanos kSignalCheckInterval = 100 * kMillisecond;

// Reacquires the GIL. Never returns if the interpreter is shutting down.
inline void take_gil_back(PyThreadState* state) {
  try {
    PyEval_RestoreThread(state);
  } catch (abi::__forced_unwind&) {
    // Python is trying to kill this thread by unwinding its stack. That would abort the process in
    // a noexcept function, so sleep forever instead.
    while (true) pause();
  }
}

// Interruptible lets Python's signal handlers run while a call waits without the GIL. An exception
// from a handler, such as KeyboardInterrupt, ends the call.
class Interruptible final : public Interrupt {
 public:
  // Passing false disables interrupts. Destructors do that, because they cannot raise exceptions.
  explicit Interruptible(bool may = true) : outer_(mine) { mine = may ? this : nullptr; }
  ~Interruptible() { mine = outer_; }
  Interruptible(const Interruptible&) = delete;
  Interruptible& operator=(const Interruptible&) = delete;
  // Rethrows the exception that a signal handler raised while the core was blocked, if any.
  void check() const {
    if (raised_.load()) throw pybind11::error_already_set();
  }

 private:
  template <class Work>
  friend void without_gil_if(bool condition, Work&& work);
  void begin(PyThreadState* state) {
    state_ = state;
    next_ = monotonic_now() + kSignalCheckInterval / 4;
  }
  void end() {
    state_ = nullptr;
    check();
  }
  void run_blocking(const std::function<void()>& wait) override;
  bool ask() override {
    // Python runs signal handlers only in the main thread.
    if (state_ == nullptr || monotonic_now() < next_ || gettid() != getpid()) return false;
    PyThreadState* const state = std::exchange(state_, nullptr);
    take_gil_back(state);
    const bool raised = PyErr_CheckSignals() != 0;
    PyEval_SaveThread();
    begin(state);
    return raised;
  }

  Interrupt* const outer_;
  PyThreadState* state_ = nullptr;  // `state_` saves Python's thread state during a blocking call.
  Nanos next_ = 0;
};

template <class Work>
void without_gil_if(bool condition, Work&& work) {
  if (!condition) return work();
  auto* const call = static_cast<Interruptible*>(Interrupt::mine);
  PyThreadState* const state = PyEval_SaveThread();
  if (call != nullptr) call->begin(state);
  try {
    work();
  } catch (...) {
    take_gil_back(state);
    if (call != nullptr) call->end();
    throw;
  }
  take_gil_back(state);
  if (call != nullptr) call->end();
}

template <class Work>
  requires(!std::is_void_v<std::invoke_result_t<Work>>)
std::invoke_result_t<Work> without_gil_if(bool condition, Work&& work) {
  if (!condition) return work();
  std::optional<std::invoke_result_t<Work>> result;
  without_gil_if(true, [&] { result.emplace(work()); });
  return *std::move(result);
}

// Calls done(until) without the GIL until it returns true or the deadline passes, and returns its
// last result. Signals are checked between the calls, so Ctrl-C ends the wait.
template <class Done>
bool wait_in_slices(Nanos deadline, Done&& done) {
  while (true) {
    const Nanos now = monotonic_now();
    const Nanos until =
        deadline - now > kSignalCheckInterval ? now + kSignalCheckInterval : deadline;
    const bool is_done = without_gil_if(true, [&] { return done(until); });
    if (is_done || until >= deadline) return is_done;
    if (PyErr_CheckSignals() != 0) throw pybind11::error_already_set();
  }
}

std::vector<BlockKey> to_keys(const pybind11::buffer& keys, size_t most = kBatchBlocksMax);
inline Nanos deadline_after(int64_t timeout_ns) { return later(monotonic_now(), timeout_ns); }
// Validates the arguments of a prefix match, and returns its keys.
std::vector<BlockKey> keys_to_match(const pybind11::buffer& keys, size_t skip, uint16_t ranks);
// Looks up a prefix. Returns nullopt if the server cannot be reached. The caller need not hold the
// GIL.
std::optional<Matched> try_match(const TransportChoice& choice, const std::vector<BlockKey>& keys,
                                 size_t skip, uint16_t ranks, bool throw_refusal);
// Converts the keys of a get. Raises InvalidArgument if the numbers of keys and buffers differ.
std::vector<BlockKey> keys_to_get(const pybind11::buffer& keys, const Buffers& buffers);
pybind11::bytes to_bytes(const std::vector<Status>& statuses);
pybind11::tuple to_python(const PutOutcome& outcome);
pybind11::object to_python(const std::optional<Matched>& matched);
pybind11::tuple to_python(const GetOutcome& outcome, const std::vector<BlockMemory>& blocks);
pybind11::dict to_python(const wire::NodeState& state);
void add_outcomes(const wire::NodeHealth& health, pybind11::dict* fields);
pybind11::tuple to_python(const wire::DrainProgress& progress);
// Decodes a string from a peer, replacing bytes that are not valid UTF-8.
pybind11::object text_of_peer(const std::string& bytes);
// Parses a list of addresses. Raises InvalidArgument if it is malformed.
std::vector<Address> to_addresses(const std::string& text);
// Raises InvalidArgument for an empty block, and BlockTooLarge for one that cannot fit the pool.
void check_lengths(std::span<const uint64_t> lengths, uint64_t pool_bytes);
void check_fork(pid_t owner);

// This guard marks the caller's buffers as in use for the duration of a call. It raises BufferBusy
// if that use conflicts with an unfinished transfer.
struct Lent : Loans::Loan {
  Lent(const TransportChoice& store, const Buffers& buffers, bool writable)
      : Loan(store.loans(), buffers.lent(), writable) {
    if (granted()) return;
    raise_error(
        "BufferBusy",
        "this memory is lent to a transfer that is not done; wait for it, or use other memory");
  }
};

// PutArguments validates and owns the arguments of a put. The spans in `request` point into this
// object, so it must not be moved.
struct PutArguments {
  PutArguments(Endpoint& store, const pybind11::buffer& key_bytes,
               std::vector<uint64_t> block_lengths, size_t skip, bool chain, uint32_t version,
               const std::vector<std::string>& texts_given, bool in_parts = false);
  PutArguments(const PutArguments&) = delete;
  PutArguments& operator=(const PutArguments&) = delete;

  std::vector<BlockKey> keys;
  std::vector<uint64_t> lengths;
  std::vector<std::string> texts;
  PutRequest request;
};

class Store {
 public:
  Store(const std::shared_ptr<Node>& node, const std::string& digest, uint64_t part_bytes);
  // Creates a store for a remote node or a cluster.
  explicit Store(std::unique_ptr<TransportChoice> choice);
  ~Store();
  Store(const Store&) = delete;
  Store& operator=(const Store&) = delete;

  // A Store method holds a Call while it runs, which makes close() wait for the method to return.
  //
  // A Python finalizer may interrupt a Store method and call close() on the same thread. close()
  // cannot wait for that method without deadlocking, so the store is closed when the method
  // returns.
  //
  // The constructor raises StoreClosed if the store is closed. In a forked child, it raises
  // ForkedStore.
  class Call {
   public:
    explicit Call(Store& store, bool interruptible = true);
    ~Call();
    Call(const Call&) = delete;
    Call& operator=(const Call&) = delete;
    void check_interrupt() const { interruptible_.check(); }
    Endpoint* operator->() const { return &current(); }
    Transport& current() const { return store_.choice_->current(); }
    const std::shared_ptr<TransportChoice>& choice() const { return store_.choice_; }
    // Passes the store's client to the `work` callback.
    //
    // A new store does not know whether its server is a node or a master, so its first request must
    // use run(). If the server is a master, run() repeats the request with a cluster client.
    template <class Work>
    auto run(bool releases_gil, const Work& work) const {
      return without_gil_if(releases_gil, [&] { return store_.choice_->call(work); });
    }

   private:
    Store& store_;
    // `outer_` is the enclosing Call on this thread, or null if this call is not nested.
    const Call* const outer_;
    const Interruptible interruptible_;
    static thread_local const Call* innermost_;
    friend class Store;
  };

  void close();
  pybind11::tuple put(const pybind11::buffer& keys, const Buffers& buffers, size_t skip, bool chain,
                      uint32_t version, const std::vector<std::string>& texts, int64_t timeout_ns,
                      const std::string& node, bool of_upsert);
  using SharedBy = std::pair<uint16_t, uint16_t>;  // These are the fields of a Sharing.
  pybind11::tuple get(const pybind11::buffer& keys, const Buffers& buffers, int64_t timeout_ns,
                      const std::optional<SharedBy>& shared_by);
  pybind11::object match(const pybind11::buffer& keys, size_t skip, uint16_t ranks);
  pybind11::bytes exists(const pybind11::buffer& keys);
  pybind11::tuple watch(const pybind11::buffer& keys);
  size_t apply(KeyOperation operation, const pybind11::buffer& keys);
  uint32_t clear();
  pybind11::list list();
  pybind11::dict usage();
  std::string audit();
  bool settle(int64_t timeout_ns);
  pybind11::bytes evicted();

  // The background calls below are defined in bindings_async.cc. `owner` is the Python Transfer
  // object that represents the call.
  std::shared_ptr<Transfer> put_async(const pybind11::buffer& keys,
                                      const std::shared_ptr<Buffers>& buffers, size_t skip,
                                      bool chain, uint32_t version,
                                      const std::vector<std::string>& texts, int64_t timeout_ns,
                                      const pybind11::object& owner, bool idle_timeout,
                                      const std::string& node);
  // The three numbers are the offset, length and stride of a partial read of a block.
  using Strided = std::optional<std::array<uint64_t, 3>>;
  std::shared_ptr<Transfer> get_async(const pybind11::buffer& keys,
                                      const std::shared_ptr<Buffers>& buffers, int64_t timeout_ns,
                                      const pybind11::object& owner, const Strided& strided,
                                      bool idle_timeout, const std::optional<SharedBy>& shared_by);
  std::shared_ptr<Transfer> match_async(const pybind11::buffer& keys, size_t skip, uint16_t ranks,
                                        const pybind11::object& owner);
  // A GroupAsked describes one KV cache group in a prefix lookup, such as a model's sliding-window
  // layers. The tuple has the same fields as wire::Group.
  using GroupAsked = std::tuple<std::string, uint32_t, uint32_t, std::vector<uint16_t>, uint32_t>;
  std::shared_ptr<Transfer> match_groups_async(const pybind11::buffer& keys,
                                               const std::vector<GroupAsked>& groups, bool counted,
                                               bool gaps, const pybind11::object& owner);
  std::shared_ptr<Transfer> exists_async(const pybind11::buffer& keys,
                                         const pybind11::object& owner);
  pybind11::list drain();  // Returns the Python objects of the finished transfers.
  bool wait(const std::shared_ptr<Transfer>& transfer, int64_t timeout_ns);
  void hurry(Transfer& transfer);
  void cancel(Transfer& transfer);
  void abandon(const std::shared_ptr<Transfer>& transfer);
  int event_fd();
  int await_fd();
  void set_awaiting(bool awaiting);

  // Returns the in-process node. Raises InvalidArgument if the store uses a remote server.
  std::shared_ptr<Node> node();
  // Returns the deadline and cancellation flag for a call. A timeout of zero has two effects: the
  // call has no deadline, and a put does not wait for free space.
  CallLimits limits_for(int64_t timeout_ns) const;
  // Returns whether a call that copies this many bytes should release the GIL.
  bool should_release_gil(uint64_t bytes) const { return bytes >= kShortCopyBytes || !quick_; }
  bool should_release_gil(const Buffers& buffers) const {
    return buffers.device() != nullptr || should_release_gil(total_bytes(buffers.blocks()));
  }
  pid_t pid() const { return pid_; }
  bool closed() const { return closed_.load(); }
  const std::string& transport_name() {
    // The transport can change when the store first reaches its server, so read the name again.
    if (!closed_.load()) transport_name_ = choice_->current().name();
    return transport_name_;
  }

 private:
  // A `Held` entry keeps a transfer's buffers and Python object alive until its result is
  // collected.
  struct Held {
    std::shared_ptr<Transfer> transfer;
    std::shared_ptr<Buffers> buffers;
    pybind11::object owner;
  };
  std::shared_ptr<Transfer> submit(std::function<void(Transfer&)> work, Transfers::Kind kind,
                                   std::shared_ptr<Buffers> buffers, const pybind11::object& owner,
                                   Transfer::Ids chain = {});
  Held take_back(uint64_t id);
  std::vector<Held> take_back_abandoned();
  bool inside_call() const;
  void finish_close();

  const pid_t pid_;
  std::string transport_name_;  // The name is cached so that it is available after close().
  const bool local_;
  const bool quick_;
  std::shared_ptr<Node> node_;  // `node_` is the in-process node, or null for a remote server.
  std::shared_ptr<TransportChoice> choice_;
  // The GIL guards the next two fields. They must be declared before transfers_, so that the
  // buffers outlive the worker threads that use them.
  std::unordered_map<uint64_t, Held> held_transfers_;
  std::vector<uint64_t> abandoned_;  // The caller will never collect the transfers with these ids.
  std::shared_ptr<Transfers> transfers_;
  std::atomic<uint32_t> calls_{0};
  std::atomic<bool> closed_{false};
  std::atomic<bool> finished_{false};
};

using NodeClass = pybind11::class_<Node, std::shared_ptr<Node>>;
using StoreClass = pybind11::class_<Store, std::shared_ptr<Store>>;
void bind_views(pybind11::module_& m, StoreClass& store);
void bind_async(pybind11::module_& m, StoreClass& store);
void bind_paged(pybind11::module_& m);
PolicyKind policy_named(const std::string& name);  // Raises InvalidArgument for an unknown name.
void bind_timing(pybind11::module_& m);
void bind_policy(pybind11::module_& m);
class Master;
using MasterClass = pybind11::class_<Master, std::shared_ptr<Master>>;
void bind_tenants(pybind11::module_& m, MasterClass& master);
void bind_master(pybind11::module_& m);
void bind_admin(pybind11::module_& m, StoreClass& store);
void bind_disk(pybind11::module_& m, NodeClass& node);
void bind_hit_stats(pybind11::module_& m, NodeClass& node, StoreClass& store);
void bind_remote(pybind11::module_& m, StoreClass& store);

}  // namespace kvstore
