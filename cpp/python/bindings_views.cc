// This file binds leases, zero-copy views and grants (the reserved slots of a put).
#include <pybind11/stl.h>

#include <algorithm>
#include <cstdint>
#include <mutex>
#include <optional>

#include "python/bindings.h"

namespace py = pybind11;

namespace kvstore {
namespace {

// This struct keeps blocks leased while Python reads them through memoryviews. The lease ends once
// the lookup's result is closed and all its extents are freed. An open memoryview refers to its
// extent, and so does an array from `np.ndarray(buffer=view)`, which holds no buffer.
struct ViewHold {
  // This keeps a closed store's pool mapped even after the lease, because some arrays point into a
  // view without holding its buffer.
  std::shared_ptr<Transport> store;
  std::shared_ptr<LeaseBatch> leases;
  pid_t pid;
  size_t extents = 0;
  size_t exports = 0;
  bool closed = false;

  void end_if_unused() {
    if (!closed || extents > 0 || leases == nullptr || getpid() != pid) return;
    store->release(*std::exchange(leases, nullptr));
  }
};

// ExtentObject exposes one contiguous piece of a block through Python's buffer protocol. It uses
// the C API because pybind11 cannot count how many memoryviews are open.
struct ExtentObject {
  PyObject_HEAD std::shared_ptr<ViewHold>* hold;
  uint8_t* data;
  Py_ssize_t bytes;
};

int extent_getbuffer(PyObject* self, Py_buffer* view, int flags) {
  auto* extent = reinterpret_cast<ExtentObject*>(self);
  ViewHold& hold = **extent->hold;
  if (hold.closed && hold.exports == 0) {
    PyErr_SetString(PyExc_BufferError, "the hit of this view is closed; match again");
    return -1;
  }
  if (PyBuffer_FillInfo(view, self, extent->data, extent->bytes, 1, flags) != 0) return -1;
  ++hold.exports;
  return 0;
}

void extent_releasebuffer(PyObject* self, Py_buffer*) {
  --(*reinterpret_cast<ExtentObject*>(self)->hold)->exports;
}

void extent_dealloc(PyObject* self) {
  PyTypeObject* const type = Py_TYPE(self);
  if (const auto* const hold = reinterpret_cast<ExtentObject*>(self)->hold) {
    --(*hold)->extents;
    (*hold)->end_if_unused();
    delete hold;
  }
  type->tp_free(self);
  Py_DECREF(type);
}

PyTypeObject* extent_type() {
  static PyType_Slot slots[] = {
      {Py_tp_dealloc, reinterpret_cast<void*>(extent_dealloc)},
      {Py_bf_getbuffer, reinterpret_cast<void*>(extent_getbuffer)},
      {Py_bf_releasebuffer, reinterpret_cast<void*>(extent_releasebuffer)},
      {0, nullptr},
  };
  static PyType_Spec spec = {"kvstore._core.Extent", sizeof(ExtentObject), 0,
                             Py_TPFLAGS_DEFAULT | Py_TPFLAGS_DISALLOW_INSTANTIATION, slots};
  static PyObject* const type = PyType_FromSpec(&spec);
  if (type == nullptr) throw py::error_already_set();
  return reinterpret_cast<PyTypeObject*>(type);
}

py::object make_view(const std::shared_ptr<ViewHold>& hold, uint8_t* data, uint64_t bytes) {
  PyTypeObject* const type = extent_type();
  const py::object extent = py::reinterpret_steal<py::object>(type->tp_alloc(type, 0));
  if (!extent) throw py::error_already_set();
  auto* object = reinterpret_cast<ExtentObject*>(extent.ptr());
  object->hold = new std::shared_ptr<ViewHold>(hold);
  ++hold->extents;
  object->data = data;
  object->bytes = static_cast<Py_ssize_t>(bytes);
  return py::reinterpret_steal<py::object>(PyMemoryView_FromObject(extent.ptr()));
}

void check_parts(ByteRange range, uint64_t length, uint64_t part_bytes) {
  if (range.first >= length) raise_error("InvalidArgument", "the part lies beyond the block's end");
  if (!range.cuts_parts(length, part_bytes)) return;
  raise_error("SpecMismatch", "this block was put in parts of " + std::to_string(part_bytes) +
                                  " bytes (another number of ranks?); read it whole");
}

// ---- leases ------------------------------------------------------------------------------------

class Leases {
 public:
  Leases(std::shared_ptr<Store> store, std::shared_ptr<Transport> transport,
         std::shared_ptr<LeaseBatch> batch, KeySpan asked = {})
      : store_(std::move(store)), transport_(std::move(transport)), batch_(std::move(batch)) {
    lengths_.reserve(batch_->items.size());
    for (const auto& item : batch_->items) lengths_.push_back(item ? item->length : 0);
    awaited_ = transport_->read_counts.leased(asked, {lengths_.begin(), lengths_.end()});
  }
  ~Leases() {
    const Interruptible no(false);
    release();
  }
  Leases(const Leases&) = delete;
  Leases& operator=(const Leases&) = delete;

  std::vector<uint64_t> lengths() const { return lengths_; }

  // Copies leased blocks into `buffers`, starting at block index `first`. If `count` is given, at
  // most that many blocks are copied.
  py::tuple read(size_t first, const Buffers& buffers, uint64_t range_first, uint64_t range_bytes,
                 int64_t timeout_ns, std::optional<size_t> count) {
    const Store::Call call(*store_);
    const ByteRange range{range_first, range_bytes};
    const auto batch = open_batch();
    std::optional<std::vector<BlockMemory>> some;
    if (count && *count < buffers.blocks().size()) some = slice(buffers.blocks(), 0, *count);
    const std::vector<BlockMemory>& blocks = some ? *some : buffers.blocks();
    if (first + blocks.size() > batch->items.size()) {
      raise_error("InvalidArgument", "more targets than leased blocks");
    }
    for (size_t i = 0; i < blocks.size(); ++i) {
      const auto& item = batch->items[first + i];
      if (item) check_parts(range, item->length, item->part_bytes);
    }
    const Lent lent(*call.choice(), buffers, true);
    const auto fetch = [&](size_t from, const auto& targets, const CallLimits& limits) {
      return lease_transport_.read(*batch, first + from, targets, range, limits);
    };
    const GetOutcome outcome = without_gil_if(store_->should_release_gil(buffers), [&] {
      return fill_blocks(lease_transport_, blocks, buffers.device(), store_->limits_for(timeout_ns),
                         fetch);
    });
    if (!outcome.too_small) {
      lease_transport_.read_counts.read_leased(
          &awaited_, first,
          outcome.revoked ? std::vector(blocks.size(), Status::kMiss) : outcome.statuses);
    }
    if (outcome.revoked) {
      raise_error("LeaseRevoked",
                  "the lease passed its deadline and its memory was needed; match again");
    }
    return to_python(outcome, blocks);
  }

  // Returns a list of memoryviews for each block. A block may be scattered in memory, so each
  // contiguous piece gets its own memoryview.
  py::list views() {
    const Store::Call call(*store_);
    const auto batch = open_batch();
    if (batch->items.empty()) return py::list();
    if (hold_ == nullptr) {
      const bool view_granted = without_gil_if(store_->should_release_gil(0), [&] {
        const std::lock_guard lock(batch_mutex_);
        return lease_transport_.make_view(*batch);
      });
      const std::string transport = store_->transport_name();
      if (!view_granted && (transport == "tcp" || transport == "ucx")) {
        raise_error("ViewsRefused", std::string("there are no views over ") +
                                        (transport == "tcp" ? "TCP" : "UCX") +
                                        ", only copies; use read()");
      }
      const uint64_t bytes_max =
          view_granted ? 0 : without_gil_if(store_->should_release_gil(0), [&] {
            return call->view_bytes_max();
          });
      if (!view_granted && bytes_max == 0 && transport == "cluster") {
        raise_error("ViewsRefused", "no node shares memory for views with this client; use read()");
      }
      if (!view_granted) {
        raise_error("ViewsRefused",
                    "the lease has ended, or views would hold " + std::to_string(batch->bytes) +
                        " more bytes, the limit is " + std::to_string(bytes_max) +
                        " in all; use read(), close other views, or open with a larger "
                        "view_fraction");
      }
      // Check the lease and hold_ again. Another thread may have changed them while the GIL was
      // released.
      open_batch();
      if (hold_ == nullptr)
        hold_ = make_fork_aware<ViewHold>(
            ViewHold{{call.choice(), &lease_transport_}, batch, store_->pid()});
    }
    py::list blocks;
    for (size_t i = 0; i < batch->items.size(); ++i) {
      py::list extents;
      for (const std::span<uint8_t> piece : lease_transport_.view(*batch, i)) {
        extents.append(make_view(hold_, piece.data(), piece.size()));
      }
      blocks.append(std::move(extents));
    }
    return blocks;
  }

  py::bytes verify() {
    const Store::Call call(*store_);
    const auto batch = open_batch();
    return to_bytes(without_gil_if(true, [&] { return lease_transport_.verify(*batch); }));
  }

  py::bytes ticket() {
    const Store::Call call(*store_);
    const auto batch = open_batch();
    const Id ticket = without_gil_if(store_->should_release_gil(0), [&] {
      const std::lock_guard lock(batch_mutex_);
      return lease_transport_.ticket(*batch);
    });
    return {reinterpret_cast<const char*>(&ticket), sizeof ticket};
  }

  // Releases the lease, and returns whether it was still valid. If extents are still in use, the
  // lease lasts until they are freed. This may be called after the store is closed.
  bool release() {
    check_fork(store_->pid());
    if (released_) return held_;
    released_ = true;
    if (hold_ != nullptr) {
      hold_->closed = true;
      hold_->end_if_unused();
    } else {
      without_gil_if(store_->should_release_gil(0),
                     [&] { held_ = transport_->release(*batch_) == Released::kHeld; });
    }
    transport_.reset();
    // `batch_` keeps the node's shared memory mapped. Drop it now, so that the memory can be freed
    // if the node dies.
    batch_.reset();
    return held_;
  }

  size_t num_exported() const { return hold_ == nullptr ? 0 : hold_->exports; }

 private:
  // Returns the leased blocks as a shared_ptr, which keeps them valid even if another thread calls
  // release() meanwhile.
  std::shared_ptr<LeaseBatch> open_batch() const {
    if (released_) raise_error("StoreClosed", "the lease was given back; match again");
    return batch_;
  }

  const std::shared_ptr<Store> store_;
  std::shared_ptr<Transport> transport_;  // transport_ is null once the lease has been released.
  // This refers to the same object as transport_, and is valid while the store is open. Methods use
  // it because release() may reset transport_ from another thread.
  Transport& lease_transport_ = *transport_;
  std::shared_ptr<LeaseBatch> batch_;  // batch_ holds the leased blocks until release() is called.
  std::vector<uint64_t> lengths_;
  // The client counts how many cache hits later fail to load. These flags prevent it from counting
  // a block twice.
  std::vector<bool> awaited_;
  // make_view() and ticket() modify the batch without the GIL, so they hold batch_mutex_.
  std::mutex batch_mutex_;
  std::shared_ptr<ViewHold> hold_;
  bool released_ = false;
  bool held_ = true;
};

// ---- grants ------------------------------------------------------------------------------------

class Grants {
 public:
  Grants(std::shared_ptr<Store> store, Transport& transport, std::shared_ptr<GrantBatch> batch)
      : store_(std::move(store)), transport_(transport), batch_(std::move(batch)) {}
  ~Grants() {
    // Abort an unfinished put to free its memory, unless closing the store has already freed it.
    if (!ended_ && !store_->closed()) end(0, false);
  }
  Grants(const Grants&) = delete;
  Grants& operator=(const Grants&) = delete;

  py::bytes statuses() const { return to_bytes(batch_->statuses); }

  // Writes a byte range of every block, and returns a single Status for all of them.
  int write(const Buffers& buffers, uint64_t range_first, uint64_t range_bytes,
            int64_t timeout_ns) {
    const Store::Call call(*store_);
    const ByteRange range{range_first, range_bytes};
    check_open();
    if (buffers.blocks().size() != batch_->items.size()) {
      raise_error("InvalidArgument", "blocks and keys differ in number");
    }
    for (size_t i = 0; i < batch_->items.size(); ++i) {
      const uint64_t length = batch_->items[i].length;
      const uint64_t offered = buffers.blocks()[i].bytes();
      check_parts(range, length, batch_->part_bytes);
      const uint64_t needed = range.end(length) - range.first;
      if (offered != needed) {
        raise_error("InvalidArgument", "block " + std::to_string(i) + " offers " +
                                           std::to_string(offered) + " bytes for a part of " +
                                           std::to_string(needed));
      }
    }
    const Lent lent(*call.choice(), buffers, false);
    ++num_writing_;
    std::string device_error;
    const Status written = without_gil_if(store_->should_release_gil(buffers), [&] {
      return write_blocks(transport_, *batch_, buffers.blocks(), buffers.device(), range,
                          store_->limits_for(timeout_ns), &device_error);
    });
    --num_writing_;
    check_device(device_error);
    return static_cast<int>(written);
  }

  py::tuple commit() {
    check_open();
    return to_python(end(batch_->items.size()));
  }

  void abort() {
    check_fork(store_->pid());
    if (!ended_) end(0);
  }

 private:
  void check_open() const {
    check_fork(store_->pid());
    if (ended_) raise_error("StoreClosed", "the put has been committed or given up");
  }

  PutOutcome end(size_t end, bool interruptible = true) {
    const Store::Call call(*store_, interruptible);
    if (num_writing_ > 0) {
      raise_error("InvalidArgument", "another thread is still writing a part of this put");
    }
    ended_ = true;
    return without_gil_if(store_->should_release_gil(0),
                          [&] { return transport_.commit(*batch_, end, Status::kCancelled); });
  }

  const std::shared_ptr<Store> store_;
  // `transport_` is the transport that reserved the blocks. It is valid while the store is open.
  Transport& transport_;
  const std::shared_ptr<GrantBatch> batch_;
  // The GIL guards the fields below.
  unsigned num_writing_ = 0;
  bool ended_ = false;
};

// ---- creating leases and grants -----------------------------------------------------------------

// Calls `open` to lease or reserve blocks. Returns the transport that was used, and the blocks. The
// caller must release the blocks through that transport, even if the store has switched to another.
auto open_batch(const Store& store, const Store::Call& call, const auto& open) {
  return call.run(store.should_release_gil(0), [&](Transport& to) {
    return std::pair(std::shared_ptr<Transport>(call.choice(), &to), open(to));
  });
}

std::shared_ptr<Leases> lookup(const std::shared_ptr<Store>& store, const py::buffer& keys,
                               size_t skip, bool run) {
  const Store::Call call(*store);
  const std::vector<BlockKey> wanted = to_keys(keys);
  auto [transport, batch] =
      open_batch(*store, call, [&](Transport& to) { return to.lookup(wanted, skip, run); });
  return make_fork_aware<Leases>(store, std::move(transport), std::move(batch),
                                 KeySpan(wanted).subspan(std::min(skip, wanted.size())));
}

std::shared_ptr<Leases> redeem(const std::shared_ptr<Store>& store, const std::string& ticket) {
  const Store::Call call(*store);
  Id name;
  if (ticket.size() != sizeof name) raise_error("InvalidArgument", "a ticket has 16 bytes");
  memcpy(&name, ticket.data(), sizeof name);
  auto [transport, batch] =
      open_batch(*store, call, [&](Transport& to) { return to.redeem(name); });
  return batch == nullptr ? nullptr
                          : make_fork_aware<Leases>(store, std::move(transport), std::move(batch));
}

std::shared_ptr<Grants> reserve(const std::shared_ptr<Store>& store, const py::buffer& keys,
                                const std::vector<uint64_t>& lengths, size_t skip, bool chain,
                                uint32_t version, const std::vector<std::string>& texts,
                                int64_t timeout_ns, const std::string& node) {
  const Store::Call call(*store);
  PutArguments put(call.current(), keys, lengths, skip, chain, version, texts, true);
  put.request.node = node;
  const CallLimits limits = store->limits_for(timeout_ns);
  const auto opened =
      open_batch(*store, call, [&](Transport& to) { return to.reserve(put.request, limits); });
  Transport& transport = *opened.first;
  // Create `grants` before waiting for free space. If the wait is interrupted, the destructor of
  // `grants` aborts the put.
  auto grants = make_fork_aware<Grants>(store, transport, opened.second);
  without_gil_if(store->should_release_gil(0),
                 [&] { transport.reserve_more(*opened.second, chain, limits); });
  call.check_interrupt();
  return grants;
}

}  // namespace

void bind_views(py::module_& m, StoreClass& store) {
  using py::literals::operator""_a;
  store.def("lookup", &lookup).def("redeem", &redeem).def("reserve", &reserve);
  py::class_<Leases, std::shared_ptr<Leases>>(m, "Leases")
      .def("lengths", &Leases::lengths)
      .def("read", &Leases::read, "first"_a, "buffers"_a, "range_first"_a, "range_bytes"_a,
           "timeout_ns"_a, "count"_a = py::none())
      .def("views", &Leases::views)
      .def("verify", &Leases::verify)
      .def("ticket", &Leases::ticket)
      .def("release",
           [](Leases& self) {
             const Interruptible here;
             return self.release();
           })
      .def("num_exported", &Leases::num_exported);
  py::class_<Grants, std::shared_ptr<Grants>>(m, "Grants")
      .def("statuses", &Grants::statuses)
      .def("write", &Grants::write)
      .def("commit", &Grants::commit)
      .def("abort", &Grants::abort);
}

}  // namespace kvstore
