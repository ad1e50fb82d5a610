// This file defines the module kvstore._core. The bindings convert arguments and results, release
// the GIL around waits and long copies, and raise the exceptions of kvstore.errors. All store logic
// belongs in the core.
#include "python/bindings.h"

#include <pybind11/stl.h>
#include <unistd.h>

#include <algorithm>
#include <thread>
#include <utility>

#include "python/bindings_memory.h"
#include "values/crc32c.h"

namespace py = pybind11;

namespace kvstore {

void bind_keys(py::module_& m);

std::vector<BlockKey> to_keys(const py::buffer& keys, size_t most) {
  const py::buffer_info info = keys.request();
  py::ssize_t stride = info.itemsize;
  for (py::ssize_t dim = info.ndim; dim-- > 0; stride *= info.shape[dim]) {
    if (info.shape[dim] > 1 && info.strides[dim] != stride)
      raise_error("InvalidArgument", "keys are not one contiguous piece of memory");
  }
  const auto bytes = static_cast<size_t>(info.size * info.itemsize);
  if (bytes % kKeyBytes != 0) raise_error("InvalidArgument", "keys are not (n, 32) bytes");
  std::vector<BlockKey> copied(bytes / kKeyBytes);
  memcpy(copied.data(), info.ptr, bytes);
  if (copied.size() > most) {
    raise_error("InvalidArgument", "a batch of " + std::to_string(copied.size()) +
                                       " blocks; the limit is " + std::to_string(kBatchBlocksMax) +
                                       ", send it in several calls");
  }
  return copied;
}

CallLimits Store::limits_for(int64_t timeout_ns) const {
  if (timeout_ns == 0) return {kNever, &closed_, false};
  return {deadline_after(timeout_ns), &closed_, true};
}

py::bytes to_bytes(const std::vector<Status>& statuses) {
  return {reinterpret_cast<const char*>(statuses.data()), statuses.size()};
}

std::vector<BlockKey> keys_to_match(const py::buffer& keys, size_t skip, uint16_t ranks) {
  std::vector<BlockKey> wanted = to_keys(keys);
  if (skip > wanted.size())
    raise_error("InvalidArgument", "more blocks are skipped than there are keys");
  if (ranks == 0) raise_error("InvalidArgument", "a match asks for at least one rank");
  return wanted;
}

std::optional<Matched> try_match(const TransportChoice& choice, const std::vector<BlockKey>& keys,
                                 size_t skip, uint16_t ranks, bool throw_refusal) {
  try {
    Matched matched = choice.call([&](Transport& to) { return to.match(keys, skip, ranks); });
    choice.current().read_counts.matched(KeySpan(keys).subspan(skip), matched.blocks);
    return matched;
  } catch (const std::system_error& lost) {
    if (throw_refusal && lost.code() == std::errc::permission_denied) throw;
    return std::nullopt;
  }
}

std::vector<BlockKey> keys_to_get(const py::buffer& keys, const Buffers& buffers) {
  std::vector<BlockKey> wanted = to_keys(keys);
  if (wanted.size() != buffers.blocks().size())
    raise_error("InvalidArgument", "keys and targets differ in number");
  return wanted;
}

py::tuple to_python(const PutOutcome& outcome) {
  check_device(outcome.device_error);
  if (outcome.stale) {
    raise_error(
        "StaleKeys",
        "the namespace was cleared after these keys were made; make them again with store.keys()");
  }
  return py::make_tuple(to_bytes(outcome.statuses), outcome.parent_held, outcome.message,
                        outcome.visible, outcome.replicas);
}

py::object to_python(const std::optional<Matched>& matched) {
  log_notices();
  if (!matched) return py::none();
  py::dict by_node;
  for (const auto& [node, blocks] : matched->by_node) by_node[py::str(node)] = blocks;
  return py::make_tuple(matched->blocks, by_node, matched->on_disk);
}

py::tuple to_python(const GetOutcome& outcome, const std::vector<BlockMemory>& blocks) {
  check_device(outcome.device_error);
  if (outcome.too_small) {
    const auto [item, length] = *outcome.too_small;
    raise_error("InvalidArgument", "target " + std::to_string(item) + " has " +
                                       std::to_string(blocks[item].bytes()) +
                                       " bytes, its block has " + std::to_string(length));
  }
  const auto* bytes = reinterpret_cast<const char*>(outcome.bytes.data());
  return py::make_tuple(to_bytes(outcome.statuses),
                        py::bytes(bytes, outcome.bytes.size() * sizeof(uint64_t)));
}

// Runs the `wait` callback without the GIL.
void Interruptible::run_blocking(const std::function<void()>& wait) {
  try {
    without_gil_if(state_ == nullptr, wait);
  } catch (py::error_already_set& raised) {
    // A signal handler's exception must not unwind through the C++ core. check() rethrows it later.
    raised.restore();
  }
}

void check_fork(pid_t owner) {
  if (getpid() != owner) {
    raise_error("ForkedStore", "this store belongs to process " + std::to_string(owner) +
                                   ", this is process " + std::to_string(getpid()) +
                                   "; open a store of its own after fork");
  }
}

PutArguments::PutArguments(Endpoint& store, const py::buffer& key_bytes,
                           std::vector<uint64_t> block_lengths, size_t skip, bool chain,
                           uint32_t version, const std::vector<std::string>& texts_given,
                           bool in_parts)
    : keys(to_keys(key_bytes, chain && !in_parts ? SIZE_MAX : kBatchBlocksMax)),
      lengths(std::move(block_lengths)),
      texts(texts_given) {
  request = {keys, skip, lengths, texts, version, chain};
  if (version == 0 && store.local()) request.version = store.version();
  if (skip + lengths.size() != keys.size())
    raise_error("InvalidArgument", "keys and blocks differ in number");
  if (!texts.empty() && texts.size() != keys.size())
    raise_error("InvalidArgument", "keys and texts differ in number");
  check_lengths(lengths, store.pool_bytes());
}

void check_lengths(std::span<const uint64_t> lengths, uint64_t pool_bytes) {
  const uint64_t most = std::min(pool_bytes, kBlockBytesMax);
  for (size_t i = 0; i < lengths.size(); ++i) {
    if (lengths[i] == 0)
      raise_error("InvalidArgument", "block " + std::to_string(i) + " has no bytes");
    if (lengths[i] > most || shape_bytes(shape_of(lengths[i])) > pool_bytes) {
      raise_error("BlockTooLarge", "block " + std::to_string(i) + " has " +
                                       std::to_string(lengths[i]) + " bytes, the whole pool has " +
                                       std::to_string(pool_bytes) +
                                       "; give the node more memory (dram=)");
    }
  }
}

namespace {

// OptionCoder fills NodeOptions from Python keyword arguments. It removes each argument that it
// uses from the dict, so that the caller can report the rest as unknown.
struct OptionCoder {
  template <class T>
  OptionCoder& operator()(const char* name, T& field) {
    defaults[name] = field;
    try {
      if (given.contains(name)) field = given.attr("pop")(name).cast<T>();
    } catch (const py::cast_error&) {
      throw py::type_error(std::string("the option ") + name + " has a wrong type or range");
    }
    return *this;
  }
  OptionCoder& operator()(const char* name, PolicyKind& field) {
    std::string text(kPolicies[static_cast<size_t>(field)]);
    (*this)(name, text);
    field = policy_named(text);
    return *this;
  }
  py::dict given, defaults;
};

// Prepares the cached blocks to survive a restart. Returns file descriptors for the memory pool and
// for the list of its blocks. The caller must close both.
std::pair<int, int> write_manifest(Node& node) {
  std::string error;
  const Descriptor manifest = without_gil_if(true, [&] { return node.write_manifest(&error); });
  if (!manifest) raise_error("NotEnoughMemory", error);
  const py::object duplicate = py::module_::import("os").attr("dup");
  return {duplicate(node.segment().data_fd()).cast<int>(), duplicate(manifest.fd()).cast<int>()};
}

std::shared_ptr<Node> open_node(const py::object& claim_pool, const py::kwargs& given) {
  NodeOptions options;
  OptionCoder coder{given.attr("copy")(), {}};
  options.fields(coder);
  if (!coder.given.empty())
    throw py::type_error("unknown options: " + std::string(py::str(coder.given)));
  if (options.copy_threads > 4096) raise_error("InvalidArgument", "more than 4096 copy threads");
  std::string error = Interleave::check(HostLimits(options.host_root), options.numa);
  if (!error.empty()) raise_error("InvalidArgument", error);
  std::unique_ptr<Tier> tier;
  if (!options.ssd.empty()) {
    auto disks = without_gil_if(true, [&] {
      return Disks::open(disk_options(options), &error, nullptr, &options.dead_disks);
    });
    if (disks == nullptr && options.dead_disks.empty()) raise_error("DiskUnavailable", error);
    if (disks != nullptr) tier = std::make_unique<SsdTier>(std::move(disks));
  }
  // Take over the blocks that the previous node process left in memory. Do this only after the
  // disks have opened. Otherwise a disk error would abort the startup and lose those blocks.
  if (!claim_pool.is_none()) options.kept_pool = claim_pool().cast<std::vector<int>>();
  std::shared_ptr<Node> node;
  try {
    node = Node::open(options, &error, std::move(tier));
  } catch (const std::bad_alloc&) {
    error =
        "no memory for the tables of a pool of " + std::to_string(options.dram_bytes) + " bytes";
  } catch (const std::system_error& failed) {
    error = std::string("cannot start the pool's threads: ") + failed.what();
  }
  if (node == nullptr) raise_error("NotEnoughMemory", error);
  // The deleter releases the GIL, because the node's threads are slow to stop and may need the GIL.
  Node* const memory = node.get();
  return {memory, [last = std::move(node)](Node*) mutable {
            without_gil_if(PyGILState_Check() != 0, [&] { last.reset(); });
          }};
}

py::dict host_memory(const std::string& root) {
  const HostLimits host(root);
  const MemoryRoom room = host.memory();
  py::dict found;
  found["available"] = room.available;
  found["of_machine"] = host.machine_memory().available;
  found["of_cgroup"] = host.cgroup_memory().available;
  found["words"] = room.describe();
  found["huge_bytes"] = host.huge_bytes();
  found["transparent_huge"] = host.transparent_huge_pages();
  found["lockable"] = host.lockable_bytes();
  found["sockets"] = host.socket_nodes();
  return found;
}

std::unique_ptr<Transport> open_local(const std::shared_ptr<Node>& node, const std::string& digest,
                                      uint64_t part_bytes) {
  if (part_bytes == 0) raise_error("InvalidArgument", "a part has at least one byte");
  try {
    return std::make_unique<LocalTransport>(node, digest, part_bytes);
  } catch (const std::length_error& full) {
    raise_error("KvstoreError", full.what());
  }
}

}  // namespace

// ---- Store -------------------------------------------------------------------------------------

Store::Store(const std::shared_ptr<Node>& node, const std::string& digest, uint64_t part_bytes)
    : Store(std::make_unique<TransportChoice>(open_local(node, digest, part_bytes))) {
  node_ = node;
}

Store::Store(std::unique_ptr<TransportChoice> choice)
    : pid_(getpid()),
      transport_name_(choice->current().name()),
      local_(choice->current().local()),
      quick_(choice->current().quick()),
      choice_(choice.release(), [owner = pid_](TransportChoice* ended) {
        // The destructor may wait for another process, so it runs without the GIL.
        if (getpid() == owner) without_gil_if(PyGILState_Check() != 0, [&] { delete ended; });
      }) {
  try {
    transfers_ = make_fork_aware<Transfers>();
  } catch (const std::system_error& error) {
    errno = error.code().value();
    PyErr_SetFromErrno(PyExc_OSError);
    throw py::error_already_set();
  }
}

Store::~Store() {
  const Interruptible no(false);
  if (getpid() == pid_) close();
}

void Store::close() {
  check_fork(pid_);
  if (!closed_.exchange(true)) {
    transfers_->cancel_all();
    choice_->current().wake();  // Wake blocked calls so that they notice the store is closing.
  }
  // A repeated call finishes a close that Ctrl-C has interrupted.
  if (!inside_call()) finish_close();
}

void Store::finish_close() {
  if (finished_.exchange(true)) return;
  // Wait for running calls and transfers to finish. This cannot hang, because calls have deadlines
  // and the transfers have been cancelled.
  without_gil_if(true, [&] {
    while (calls_.load() > 0 || transfers_->num_unfinished() > 0) {
      // If the user presses Ctrl-C, stop waiting. Any call that is still running will finish
      // closing the store when it returns.
      if (Interrupt::look()) return finished_.store(false);
      std::this_thread::sleep_for(std::chrono::milliseconds(1));
    }
    choice_->current().end();
    choice_.reset();
    // The memory pool is freed once no other store or zero-copy view refers to the node.
    node_.reset();
  });
  // Free the transfers whose results were never collected, since they hold references to this
  // store. This step comes last because it may run Python finalizers.
  if (finished_.load()) const auto uncollected = std::exchange(held_transfers_, {});
}

bool Store::inside_call() const {
  for (const Call* call = Call::innermost_; call != nullptr; call = call->outer_) {
    if (&call->store_ == this) return true;
  }
  return false;
}

std::shared_ptr<Node> Store::node() {
  const Call call(*this);
  if (node_ == nullptr)
    raise_error("InvalidArgument", "the node of this store is another process; connect to it");
  return node_;
}

thread_local const Store::Call* Store::Call::innermost_ = nullptr;

Store::Call::Call(Store& store, bool interruptible)
    : store_(store), outer_(innermost_), interruptible_(interruptible) {
  check_fork(store.pid_);
  store_.calls_.fetch_add(1);
  if (store_.closed_.load()) {
    store_.calls_.fetch_sub(1);
    raise_error("StoreClosed",
                "the store is closed; make another with kvstore.open(...) or kvstore.connect(...)");
  }
  innermost_ = this;
}

Store::Call::~Call() {
  const Interruptible no(false);
  innermost_ = outer_;
  store_.calls_.fetch_sub(1);
  if (store_.closed_.load() && !store_.finished_.load() && !store_.inside_call())
    store_.finish_close();
}

py::tuple Store::put(const py::buffer& keys, const Buffers& buffers, size_t skip, bool chain,
                     uint32_t version, const std::vector<std::string>& texts, int64_t timeout_ns,
                     const std::string& node, bool of_upsert) {
  const Call call(*this);
  PutArguments put(call.current(), keys, lengths_of(buffers.blocks()), skip, chain, version, texts);
  put.request.node = node;
  put.request.of_upsert = of_upsert;
  const Lent lent(*choice_, buffers, false);
  const PutOutcome outcome = call.run(should_release_gil(buffers), [&](auto& to) {
    return put_blocks(to, put.request, buffers.blocks(), buffers.device(), limits_for(timeout_ns));
  });
  call.check_interrupt();
  return to_python(outcome);
}

py::tuple Store::get(const py::buffer& keys, const Buffers& buffers, int64_t timeout_ns,
                     const std::optional<SharedBy>& shared_by) {
  const Call call(*this);
  const std::vector<BlockKey> wanted = keys_to_get(keys, buffers);
  const Lent lent(*choice_, buffers, true);
  const GetOutcome outcome = call.run(should_release_gil(buffers), [&](auto& to) {
    CallLimits limits = limits_for(timeout_ns);
    if (shared_by) limits.sharing = {shared_by->first, shared_by->second};
    return get_blocks(to, wanted, buffers.blocks(), buffers.device(), {}, limits);
  });
  return to_python(outcome, buffers.blocks());
}

py::object Store::match(const py::buffer& keys, size_t skip, uint16_t ranks) {
  const Call call(*this);
  const std::vector<BlockKey> wanted = keys_to_match(keys, skip, ranks);
  return to_python(
      without_gil_if(!local_, [&] { return try_match(*choice_, wanted, skip, ranks, true); }));
}

py::bytes Store::exists(const py::buffer& keys) {
  const Call call(*this);
  const std::vector<BlockKey> wanted = to_keys(keys);
  const auto held = call.run(!local_, [&](auto& to) { return to.exists(wanted); });
  return {std::string(held.begin(), held.end())};
}

py::tuple Store::watch(const py::buffer& keys) {
  const Call call(*this);
  const std::vector<BlockKey> wanted = to_keys(keys);
  const wire::Watched watched = call.run(true, [&](auto& to) { return to.watch(wanted); });
  const auto* const changed = reinterpret_cast<const char*>(watched.changed.data());
  return py::make_tuple(py::bytes(std::string(watched.tiers.begin(), watched.tiers.end())),
                        py::bytes(changed, watched.changed.size() * kKeyBytes), watched.resync);
}

uint32_t Store::clear() {
  const Call call(*this);
  return call.run(true, [&](auto& to) { return to.clear(0); });
}

py::list Store::list() {
  const Call call(*this);
  py::list listed;
  for (const Listed& block : call.run(true, [&](auto& to) { return to.list(); })) {
    const auto* key = reinterpret_cast<const char*>(block.key.bytes.data());
    listed.append(py::make_tuple(py::bytes(key, kKeyBytes), block.length, py::bytes(block.text),
                                 block.pinned, block.kept));
  }
  return listed;
}

py::dict Store::usage() {
  const Call call(*this);
  const UsageReport report = call.run(should_release_gil(0), [&](auto& to) { return to.usage(); });
  py::dict usage;
  for (const auto& [name, count] : report.counts) usage[name.c_str()] = count;
  for (const char* const truth : {"populating", "ssd_on"})
    usage[truth] = usage.contains(truth) && usage[truth].cast<uint64_t>() != 0;
  usage["pages"] = report.pages;
  return usage;
}

size_t Store::apply(KeyOperation operation, const py::buffer& keys) {
  const Call call(*this);
  const std::vector<BlockKey> named = to_keys(keys);
  return call.run(should_release_gil(0), [&](auto& to) { return to.apply(operation, named); });
}

std::string Store::audit() {
  const Call call(*this);
  return call.run(true, [&](auto& to) { return to.audit(); });
}

bool Store::settle(int64_t timeout_ns) {
  const Call call(*this);
  return wait_in_slices(deadline_after(timeout_ns), [&](Nanos until) {
    return choice_->call([&](Transport& to) { return to.settle(until); });
  });
}

py::bytes Store::evicted() {
  const Call call(*this);
  const std::vector<BlockKey> keys = choice_->current().take_evicted();
  return {reinterpret_cast<const char*>(keys.data()), keys.size() * kKeyBytes};
}

}  // namespace kvstore

PYBIND11_MODULE(_core, m) {
  using kvstore::KeyOperation;
  using kvstore::Node;
  using kvstore::Store;
  m.doc() = "The native core of kvstore. Use it through `kvstore`.";
  m.attr("__version__") = KVSTORE_VERSION;
  kvstore::bind_keys(m);
  kvstore::bind_memory(m);
  kvstore::bind_device(m);
  kvstore::bind_paged(m);
  kvstore::bind_policy(m);
  kvstore::bind_timing(m);

  m.attr("BATCH_BLOCKS_MAX") = kvstore::kBatchBlocksMax;
  m.attr("FRAME_BYTES") = kvstore::kFrameBytes;
  m.def("slots_in", [](uint64_t frames, uint64_t block_bytes) {
    return kvstore::slots_in(frames, kvstore::shape_of(block_bytes));
  });
  m.def("frames_for", [](uint64_t slots, uint64_t block_bytes) {
    return kvstore::frames_for(slots, kvstore::shape_of(block_bytes));
  });

  kvstore::NodeClass node(m, "Node");
  node.def(py::init(&kvstore::open_node), py::arg("claim_pool") = py::none())
      .def("pages", [](Node& self) { return self.segment().pages(); })
      .def("numa", [](Node& self) { return self.segment().numa(); })
      .def("failure", &Node::failure)
      .def("num_lookups",
           [](Node& self) {
             uint64_t sum = 0;
             self.blocks().stripes.for_each([&](const auto& one) { sum += one->num_lookups(); });
             return sum;
           })
      .def("inherit",
           [](Node& self) { kvstore::without_gil_if(true, [&] { self.restore_kept(); }); })
      .def("begin_keeping_pool", &Node::begin_keeping_pool)
      .def("write_manifest", &kvstore::write_manifest);
  m.def("host_memory", &kvstore::host_memory, py::arg("root") = "");
  kvstore::OptionCoder coder;
  kvstore::NodeOptions().fields(coder);
  m.attr("NODE_DEFAULTS") = coder.defaults;
  kvstore::bind_disk(m, node);
  kvstore::bind_master(m);

  const auto applies = [](KeyOperation operation) {
    return [=](Store& self, const py::buffer& keys) { return self.apply(operation, keys); };
  };
  kvstore::StoreClass store(m, "Store");
  store
      .def(py::init<const std::shared_ptr<Node>&, const std::string&, uint64_t>(), py::arg("node"),
           py::arg("digest"), py::arg("part_bytes"))
      .def("close",
           [](Store& self) {
             const kvstore::Interruptible here;
             self.close();
           })
      .def("version", [](Store& self) { return Store::Call(self)->version(); })
      .def("begin_handovers", [](Store& self) { Store::Call(self)->begin_handovers(); })
      .def(
          "evict_by_lru",
          [](Store& self, uint16_t before_wire) { Store::Call(self)->evict_by_lru(before_wire); },
          py::arg("before_wire") = UINT16_MAX)
      .def("node", &Store::node)
      .def("put", &Store::put, py::arg("keys"), py::arg("buffers"), py::arg("skip"),
           py::arg("chain"), py::arg("version"), py::arg("texts"), py::arg("timeout_ns"),
           py::arg("node") = "", py::arg("of_upsert") = false)
      .def("get", &Store::get, py::arg("keys"), py::arg("buffers"), py::arg("timeout_ns"),
           py::arg("shared_by") = py::none())
      .def("match", &Store::match)
      .def("exists", &Store::exists)
      .def("watch", &Store::watch)
      .def("remove", applies(KeyOperation::kRemove))
      .def("touch", applies(KeyOperation::kTouch))
      .def("pin",
           [](Store& self, const py::buffer& keys, bool keep) {
             return self.apply(keep ? KeyOperation::kKeep : KeyOperation::kPin, keys);
           })
      .def("pin_for",
           [](Store& self, const py::buffer& keys, int64_t ttl_ns, bool soft) {
             const Store::Call call(self);
             const auto named = kvstore::to_keys(keys);
             return call.run(true, [&](auto& to) {
               return to.pin_for(named, {std::max<int64_t>(ttl_ns, 1), soft});
             });
           })
      .def("unpin", applies(KeyOperation::kUnpin))
      .def("unpin_own", applies(KeyOperation::kUnpinOwn))
      .def("prefetch_later", applies(KeyOperation::kPrefetchLater))
      .def("prefetch", applies(KeyOperation::kPrefetch))
      .def("clear", &Store::clear)
      .def("list", &Store::list)
      .def("usage", &Store::usage)
      .def("audit", &Store::audit)
      .def("settle", &Store::settle)
      .def("evicted", &Store::evicted);
  kvstore::bind_views(m, store);
  kvstore::bind_async(m, store);
  kvstore::bind_remote(m, store);
  kvstore::bind_admin(m, store);
  kvstore::bind_hit_stats(m, node, store);
}
