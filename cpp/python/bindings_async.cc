// This file binds the store's background transfers.
#include <pybind11/stl.h>

#include <system_error>
#include <utility>

#include "python/bindings.h"
#include "transfer/group_match.h"

namespace py = pybind11;

namespace kvstore {
namespace {

using Kind = Transfers::Kind;

// A Job holds the arguments of a background transfer. It only borrows the buffers, which is safe
// because the Job is destroyed before the transfer is marked done.
template <class Arguments>
struct Job {
  template <class... Given>
  Job(std::shared_ptr<TransportChoice> at, const Buffers& memory, bool writable, Given&&... given)
      : store(std::move(at)),
        buffers(memory),
        arguments(std::forward<Given>(given)...),
        lent(*store, buffers, writable) {}
  const std::shared_ptr<TransportChoice> store;
  const Buffers& buffers;
  const Arguments arguments;
  const Lent lent;
};

}  // namespace

std::shared_ptr<Transfer> Store::submit(std::function<void(Transfer&)> work, Transfers::Kind kind,
                                        std::shared_ptr<Buffers> buffers, const py::object& owner,
                                        Transfer::Ids chain) {
  const std::vector<Held> gone = take_back_abandoned();
  std::shared_ptr<Transfer> transfer;
  try {
    // In an embedded store, a prefix lookup runs on the caller's thread. That is faster than waking
    // a worker.
    transfer = transfers_->submit(std::move(work), kind == Kind::kMatch && local_, kind, chain,
                                  kind == Kind::kLoad ? total_bytes(buffers->blocks()) : 0);
  } catch (const std::system_error& error) {
    raise_error("NotEnoughMemory", std::string("no thread for background calls: ") + error.what());
  }
  if (transfer == nullptr) {
    raise_error("KvstoreError", std::to_string(Transfers::kFinishedMax) +
                                    " transfers have finished and nobody has collected them; call "
                                    "drain(), or wait for each");
  }
  // Record the transfer before returning to Python, where a KeyboardInterrupt could make us lose
  // track of it.
  held_transfers_[transfer->id] = {transfer, std::move(buffers), owner};
  owner.attr("_native") = transfer;
  return transfer;
}

// Stops tracking a transfer, and returns its Python objects. Freeing those objects may run
// finalizers, so the caller must finish updating the store first.
Store::Held Store::take_back(uint64_t id) {
  const auto at = held_transfers_.find(id);
  if (at == held_transfers_.end()) return {};
  Held lent = std::move(at->second);
  held_transfers_.erase(at);
  return lent;
}

std::vector<Store::Held> Store::take_back_abandoned() {
  std::vector<Held> gone;
  std::erase_if(abandoned_, [&](uint64_t id) {
    const auto at = held_transfers_.find(id);
    if (at != held_transfers_.end() && !at->second.transfer->done.load()) return false;
    // Mark the finished transfer as collected, so that drain() does not return it.
    if (at != held_transfers_.end()) transfers_->wait(*at->second.transfer, 0);
    gone.push_back(take_back(id));
    return true;
  });
  return gone;
}

std::shared_ptr<Transfer> Store::put_async(const py::buffer& keys,
                                           const std::shared_ptr<Buffers>& buffers, size_t skip,
                                           bool chain, uint32_t version,
                                           const std::vector<std::string>& texts,
                                           int64_t timeout_ns, const py::object& owner,
                                           bool idle_timeout, const std::string& node) {
  const Call call(*this);
  const auto job = std::make_shared<Job<PutArguments>>(choice_, *buffers, false, call.current(),
                                                       keys, lengths_of(buffers->blocks()), skip,
                                                       chain, version, texts);
  CallLimits limits = transfers_->in_background(limits_for(timeout_ns), Kind::kSave, idle_timeout);
  const auto work = [job, limits, node](Transfer& transfer) {
    const auto& blocks = job->buffers.blocks();
    PutRequest request = job->arguments.request;
    request.node = node;
    transfer.put = transfer.cancelled.load()
                       ? PutOutcome::all(blocks.size(), Status::kCancelled)
                       : job->store->call([&](Transport& to) {
                           return put_blocks(to, request, blocks, job->buffers.device(),
                                             transfer.bind(limits));
                         });
  };
  const PutRequest& whole = job->arguments.request;
  const bool ends_long = chain && whole.keys.size() >= kLongChainBlocks;
  return submit(work, Kind::kSave, buffers, owner,
                {whole.has_long_prefix() ? whole.prefix_id() : 0, ends_long ? whole.end_id() : 0});
}

std::shared_ptr<Transfer> Store::get_async(const py::buffer& keys,
                                           const std::shared_ptr<Buffers>& buffers,
                                           int64_t timeout_ns, const py::object& owner,
                                           const Strided& strided, bool idle_timeout,
                                           const std::optional<SharedBy>& shared_by) {
  const Call call(*this);
  const ByteRange range =
      strided ? ByteRange{(*strided)[0], (*strided)[1], (*strided)[2]} : ByteRange{};
  if (strided &&
      (range.bytes == 0 || range.bytes > range.stride || range.first > range.stride - range.bytes))
    raise_error("InvalidArgument",
                "strided=(first, bytes, stride) needs 0 < bytes <= stride - first");
  const auto job = std::make_shared<Job<std::vector<BlockKey>>>(choice_, *buffers, true,
                                                                keys_to_get(keys, *buffers));
  CallLimits limits = transfers_->in_background(limits_for(timeout_ns), Kind::kLoad, idle_timeout);
  if (shared_by) limits.sharing = {shared_by->first, shared_by->second};
  const auto work = [job, range, limits](Transfer& transfer) {
    const auto& blocks = job->buffers.blocks();
    transfer.get = transfer.cancelled.load()
                       ? GetOutcome::all(blocks.size(), Status::kCancelled)
                       : job->store->call([&](Transport& to) {
                           return get_blocks(to, job->arguments, blocks, job->buffers.device(),
                                             range, transfer.bind(limits));
                         });
  };
  return submit(work, Kind::kLoad, buffers, owner);
}

std::shared_ptr<Transfer> Store::match_async(const py::buffer& keys, size_t skip, uint16_t ranks,
                                             const py::object& owner) {
  const Call call(*this);
  return submit(
      [store = choice_, wanted = keys_to_match(keys, skip, ranks), skip, ranks](
          Transfer& transfer) { transfer.matched = try_match(*store, wanted, skip, ranks, false); },
      Kind::kMatch, nullptr, owner);
}

std::shared_ptr<Transfer> Store::match_groups_async(const py::buffer& keys,
                                                    const std::vector<GroupAsked>& groups,
                                                    bool counted, bool gaps,
                                                    const py::object& owner) {
  const Call call(*this);
  wire::MatchGroups question{to_keys(keys), {}, counted, gaps};
  for (const auto& [mask, step, reach, sizes, window] : groups) {
    if (mask.size() != kKeyBytes || step == 0 || sizes.empty() || std::ranges::count(sizes, 0) > 0)
      raise_error("InvalidArgument", "a group needs a 32-byte mask, and a nonzero step and sizes");
    question.groups.push_back({{}, step, reach, sizes, window});
    memcpy(question.groups.back().mask.bytes.data(), mask.data(), kKeyBytes);
  }
  return submit(
      [store = choice_, question = std::move(question)](Transfer& transfer) {
        try {
          transfer.groups = store->call([&](Transport& to) { return to.match_groups(question); });
          if (!question.counted || question.groups.empty()) return;
          const wire::Group& first = question.groups.front();
          store->current().read_counts.matched(
              keys_of_group(question.keys, first, {0, first.sizes.front()}),
              leading_blocks(transfer.groups->writers.front(), first.sizes.front()));
        } catch (const std::system_error&) {
          transfer.groups = std::nullopt;
        }
      },
      Kind::kMatch, nullptr, owner);
}

std::shared_ptr<Transfer> Store::exists_async(const py::buffer& keys, const py::object& owner) {
  const Call call(*this);
  return submit(
      [store = choice_, wanted = to_keys(keys)](Transfer& transfer) {
        try {
          transfer.held = store->call([&](Transport& to) { return to.match_each(wanted); });
        } catch (const std::system_error&) {
          transfer.held = std::nullopt;
        }
      },
      Kind::kMatch, nullptr, owner);
}

py::list Store::drain() {
  const Call call(*this);
  std::vector<Held> collected = take_back_abandoned();
  py::list owners;
  for (const auto& transfer : transfers_->drain()) {
    collected.push_back(take_back(transfer->id));
    if (collected.back().owner) owners.append(collected.back().owner);
  }
  return owners;
}

bool Store::wait(const std::shared_ptr<Transfer>& transfer, int64_t timeout_ns) {
  // This function skips the usual check that the store is open, because a transfer's result must
  // remain available after close().
  check_fork(pid_);
  const Nanos deadline = deadline_after(timeout_ns);
  const bool done = transfer->done.load() ? transfers_->wait(*transfer, deadline)
                                          : wait_in_slices(deadline, [&](Nanos until) {
                                              return transfers_->wait(*transfer, until);
                                            });
  if (done) const Held collected = take_back(transfer->id);
  return done;
}

void Store::hurry(Transfer& transfer) {
  check_fork(pid_);
  transfers_->hurry(transfer);
}

void Store::cancel(Transfer& transfer) {
  check_fork(pid_);
  transfers_->cancel(transfer);
  calls_.fetch_add(1);
  if (!closed_.load()) choice_->current().wake();
  calls_.fetch_sub(1);
}

// Cancels a transfer whose result nobody will collect. Its buffers are released after it has ended.
void Store::abandon(const std::shared_ptr<Transfer>& transfer) {
  cancel(*transfer);
  abandoned_.push_back(transfer->id);
}

int Store::event_fd() {
  const Call call(*this);
  return transfers_->event_fd();
}

int Store::await_fd() {
  const Call call(*this);
  return transfers_->await_fd();
}

void Store::set_awaiting(bool awaiting) {
  check_fork(pid_);
  transfers_->set_awaiting(awaiting);
}

void bind_async(py::module_& m, StoreClass& store) {
  using py::literals::operator""_a;
  store
      .def("put_async", &Store::put_async, "keys"_a, "buffers"_a, "skip"_a, "chain"_a, "version"_a,
           "texts"_a, "timeout_ns"_a, "owner"_a, "idle_timeout"_a = false, "node"_a = "")
      .def("get_async", &Store::get_async, "keys"_a, "buffers"_a, "timeout_ns"_a, "owner"_a,
           "strided"_a = py::none(), "idle_timeout"_a = false, "shared_by"_a = py::none())
      .def("match_async", &Store::match_async)
      .def("match_groups_async", &Store::match_groups_async)
      .def("exists_async", &Store::exists_async)
      .def("drain", &Store::drain)
      .def("wait", &Store::wait)
      .def("hurry", &Store::hurry)
      .def("cancel", &Store::cancel)
      .def("abandon", &Store::abandon)
      .def("event_fd", &Store::event_fd)
      .def("await_fd", &Store::await_fd)
      .def("set_awaiting", &Store::set_awaiting);
  py::class_<Transfer, std::shared_ptr<Transfer>>(m, "Transfer")
      .def_readonly("id", &Transfer::id)
      .def_property_readonly("done", [](const Transfer& self) { return self.done.load(); })
      .def_property_readonly("elapsed_ns",
                             [](const Transfer& self) {
                               return (self.done.load() ? self.finished : monotonic_now()) -
                                      self.submitted;
                             })
      .def("put_result", [](const Transfer& self) { return to_python(self.put); })
      .def("get_result",
           [](const Transfer& self, const Buffers& buffers) {
             return to_python(self.get, buffers.blocks());
           })
      .def_property_readonly("held",
                             [](const Transfer& self) -> py::object {
                               if (!self.held) return py::none();
                               return py::bytes(std::string(self.held->begin(), self.held->end()));
                             })
      .def_property_readonly(
          "groups",
          [](const Transfer& self) -> py::object {
            log_notices();
            if (!self.groups) return py::none();
            py::list writers;
            for (const auto& [sizes] : self.groups->writers) {
              writers.append(py::bytearray(reinterpret_cast<const char*>(sizes.data()),
                                           sizes.size() * sizeof(uint16_t)));
            }
            return py::make_tuple(writers, self.groups->on_disk);
          })
      .def_property_readonly("matched",
                             [](const Transfer& self) { return to_python(self.matched); });
}

}  // namespace kvstore
