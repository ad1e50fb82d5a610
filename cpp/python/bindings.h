// What the binding files share: the store as Python holds it, and conversions.
// Threads: the interpreter's lock is held unless said otherwise.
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

#include "client/transfers.h"
#include "client/transport_choice.h"
#include "node/transport_local.h"
#include "python/bindings_memory.h"
#include "wire/sockets.h"

namespace kvstore {

// A copy below this takes about 50 us: giving up the interpreter's lock would cost more when
// another thread wants it.
inline constexpr uint64_t kShortCopyBytes = uint64_t{256} << 10;

// Waits give signal handlers their turn this often.
inline constexpr Nanos kSignalPause = 100 * kMillisecond;

// Takes the interpreter's lock back. In a daemon thread the interpreter may have ended meanwhile,
// and ends such a thread by unwinding its stack: through frames that cannot be unwound, which would
// end the process. So the thread stays here, as newer Pythons let it.
inline void take_gil_back(PyThreadState* state) {
  try {
    PyEval_RestoreThread(state);
  } catch (abi::__forced_unwind&) {
    while (true) pause();
  }
}

// Gives signal handlers their turn while a call waits without the interpreter's lock; what they
// raise (Ctrl-C) ends the call.
class Interruptible final : public Interrupt {
 public:
  // Not for destructors, which cannot raise: there `may` is false.
  explicit Interruptible(bool may = true) : outer_(mine) { mine = may ? this : nullptr; }
  ~Interruptible() { mine = outer_; }
  Interruptible(const Interruptible&) = delete;
  Interruptible& operator=(const Interruptible&) = delete;
  // Raises what a signal's handler raised while the core blocked in a call that kept the GIL.
  void check() const {
    if (raised_.load()) throw pybind11::error_already_set();
  }

 private:
  template <class Work>
  friend void without_gil_if(bool condition, Work&& work);
  void begin(PyThreadState* state) {
    state_ = state;
    next_ = monotonic_now() + kSignalPause / 4;
  }
  void end() {
    state_ = nullptr;
    check();
  }
  void run_blocking(const std::function<void()>& wait) override;
  bool ask() override {
    // Handlers run in the main thread only.
    if (state_ == nullptr || monotonic_now() < next_ || gettid() != getpid()) return false;
    PyThreadState* const state = std::exchange(state_, nullptr);
    take_gil_back(state);
    const bool raised = PyErr_CheckSignals() != 0;
    PyEval_SaveThread();
    begin(state);
    return raised;
  }

  Interrupt* const outer_;
  PyThreadState* state_ = nullptr;  // while the lock is given up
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

// In a forked child threads are gone and locks may be held by nobody: what the parent owns is left
// alone.
struct ForkAware {
  pid_t owner;
  template <class T>
  void operator()(T* object) const {
    if (getpid() == owner) delete object;
  }
};

// done(until) waits for something without the lock; true once it is there. Ctrl-C ends the wait.
template <class Done>
bool wait_in_slices(Nanos deadline, Done&& done) {
  while (true) {
    const Nanos now = monotonic_now();
    const Nanos until = deadline - now > kSignalPause ? now + kSignalPause : deadline;
    const bool is_done = without_gil_if(true, [&] { return done(until); });
    if (is_done || until >= deadline) return is_done;
    if (PyErr_CheckSignals() != 0) throw pybind11::error_already_set();
  }
}

std::vector<BlockKey> to_keys(const pybind11::buffer& keys, size_t most = kBatchBlocksMax);
inline Nanos deadline_after(int64_t timeout_ns) { return later(monotonic_now(), timeout_ns); }
// A match's keys; and what came of it: nothing where the node cannot be asked.
std::vector<BlockKey> keys_to_match(const pybind11::buffer& keys, size_t skip, uint16_t ranks);
std::optional<Matched> match_or_not(const TransportChoice& choice,
                                    const std::vector<BlockKey>& keys, size_t skip, uint16_t ranks,
                                    bool throw_refusal);
// A get's keys, as many as there are targets.
std::vector<BlockKey> keys_to_get(const pybind11::buffer& keys, const Buffers& buffers);
pybind11::bytes to_bytes(const std::vector<Status>& statuses);
pybind11::tuple to_python(const PutOutcome& outcome);
pybind11::object to_python(const std::optional<Matched>& matched);
pybind11::tuple to_python(const GetOutcome& outcome, const std::vector<BlockMemory>& blocks);
pybind11::dict to_python(const wire::NodeState& state);
pybind11::tuple to_python(const wire::DrainProgress& progress);
pybind11::object text_of_peer(const std::string& bytes);     // A peer's names need not be UTF-8.
std::vector<Address> to_addresses(const std::string& text);  // raises InvalidArgument
void check_lengths(std::span<const uint64_t> lengths, uint64_t pool_bytes);  // the same
void check_fork(pid_t owner);

// Memory lent to a call. Raises BufferBusy.
struct Lent : Loans::Loan {
  Lent(const TransportChoice& store, const Buffers& buffers, bool writable)
      : Loan(store.loans(), buffers.lent(), writable) {
    if (granted()) return;
    raise_error(
        "BufferBusy",
        "this memory is lent to a transfer that is not done; wait for it, or use other memory");
  }
};

// A put's arguments as the core takes them, checked; owns what the request's spans point to, so it
// must not move.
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
  explicit Store(std::unique_ptr<TransportChoice> choice);  // a node elsewhere
  ~Store();
  Store(const Store&) = delete;
  Store& operator=(const Store&) = delete;

  // One call under way: close() waits for it. Raises ForkedStore or StoreClosed. A close() from
  // within it (a finalizer that the garbage collector runs) takes effect when it returns.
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
    // Returns work(transport). Every call that may be the first to reach the server is made so.
    template <class Work>
    auto run(bool releases_gil, const Work& work) const {
      return without_gil_if(releases_gil, [&] { return store_.choice_->call(work); });
    }

   private:
    Store& store_;
    const Call* const outer_;  // of this thread, any store's
    const Interruptible interruptible_;
    static thread_local const Call* innermost_;
    friend class Store;
  };

  void close();
  pybind11::tuple put(const pybind11::buffer& keys, const Buffers& buffers, size_t skip, bool chain,
                      uint32_t version, const std::vector<std::string>& texts, int64_t timeout_ns,
                      const std::string& node);
  pybind11::tuple get(const pybind11::buffer& keys, const Buffers& buffers, int64_t timeout_ns);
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

  // Transfers (bindings_async.cc). `owner` is Python's object for it.
  std::shared_ptr<Transfer> put_async(const pybind11::buffer& keys,
                                      const std::shared_ptr<Buffers>& buffers, size_t skip,
                                      bool chain, uint32_t version,
                                      const std::vector<std::string>& texts, int64_t timeout_ns,
                                      const pybind11::object& owner, bool idle_timeout,
                                      const std::string& node);
  using Strided = std::optional<std::array<uint64_t, 3>>;  // first, bytes, stride
  std::shared_ptr<Transfer> get_async(const pybind11::buffer& keys,
                                      const std::shared_ptr<Buffers>& buffers, int64_t timeout_ns,
                                      const pybind11::object& owner, const Strided& strided,
                                      bool idle_timeout);
  std::shared_ptr<Transfer> match_async(const pybind11::buffer& keys, size_t skip, uint16_t ranks,
                                        const pybind11::object& owner);
  using GroupAsked =
      std::tuple<std::string, uint32_t, uint32_t, std::vector<uint16_t>, uint32_t>;  // wire::Group
  std::shared_ptr<Transfer> match_groups_async(const pybind11::buffer& keys,
                                               const std::vector<GroupAsked>& groups, bool counted,
                                               bool gaps, const pybind11::object& owner);
  std::shared_ptr<Transfer> exists_async(const pybind11::buffer& keys,
                                         const pybind11::object& owner);
  pybind11::list drain();  // owners
  bool wait(const std::shared_ptr<Transfer>& transfer, int64_t timeout_ns);
  void hurry(Transfer& transfer);
  void cancel(Transfer& transfer);
  void abandon(const std::shared_ptr<Transfer>& transfer);
  int event_fd();
  int await_fd();
  void set_awaiting(bool awaiting);

  std::shared_ptr<Node> node();                     // embedded stores only
  CallLimits limits_for(int64_t timeout_ns) const;  // zero: wait for nothing
  // Whether a call that copies this much lets other Python threads run meanwhile.
  bool gives_up_lock(uint64_t bytes) const { return bytes >= kShortCopyBytes || !quick_; }
  bool gives_up_lock(const Buffers& buffers) const {
    return buffers.device() != nullptr || gives_up_lock(total_bytes(buffers.blocks()));
  }
  pid_t pid() const { return pid_; }
  bool closed() const { return closed_.load(); }
  const std::string& way() {
    if (!closed_.load())
      transport_name_ = choice_->current().name();  // a node that comes late decides it
    return transport_name_;
  }

 private:
  // What Python has lent to a transfer, and the object that stands for it there: kept until it is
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
  std::string transport_name_;  // also after close()
  const bool local_;
  const bool quick_;
  std::shared_ptr<Node> node_;  // null where it is elsewhere
  std::shared_ptr<TransportChoice> choice_;
  // Guarded by the interpreter's lock; they outlive the workers that use what is lent.
  std::unordered_map<uint64_t, Held> lent_;
  std::vector<uint64_t> abandoned_;  // nobody will collect these
  std::shared_ptr<Transfers> transfers_;
  std::atomic<uint32_t> calls_{0};
  std::atomic<bool> closed_{false};
  std::atomic<bool> finished_{false};
};

using NodeClass = pybind11::class_<Node, std::shared_ptr<Node>>;
using StoreClass = pybind11::class_<Store, std::shared_ptr<Store>>;
void bind_views(pybind11::module_& m, StoreClass& store);  // leases and grants
void bind_async(pybind11::module_& m, StoreClass& store);  // transfers
void bind_paged(pybind11::module_& m);                     // an engine's own pages
PolicyKind policy_named(const std::string& name);          // raises InvalidArgument
void bind_timing(pybind11::module_& m);
void bind_policy(pybind11::module_& m);  // policies without a store
class Master;
using MasterClass = pybind11::class_<Master, std::shared_ptr<Master>>;
void bind_tenants(pybind11::module_& m, MasterClass& master);
void bind_master(pybind11::module_& m);
void bind_admin(pybind11::module_& m, StoreClass& store);
void bind_disk(pybind11::module_& m, NodeClass& node);  // the SSD tier's journal
void bind_hit_stats(pybind11::module_& m, NodeClass& node, StoreClass& store);  // causes of misses
void bind_remote(pybind11::module_& m, StoreClass& store);  // a node elsewhere, and serving one

}  // namespace kvstore
