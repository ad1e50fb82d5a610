// This file binds the admin client (client/admin.h) and the steps of an upsert (cluster_client/upsert.h).
#include <pybind11/stl.h>

#include "client/admin.h"
#include "cluster_client/all_nodes.h"
#include "connection/route.h"
#include "python/bindings.h"

namespace py = pybind11;

namespace kvstore {
namespace {

// Connects to a server, calls `ask` without the GIL, and returns the client and the result.
template <class Ask>
auto ask_at(const std::string& servers, const std::string& token, int64_t timeout_ns, Ask&& ask) {
  std::vector<Address> addresses = to_addresses(servers);
  const Interruptible here;
  return without_gil_if(true, [&] {
    AdminClient admin(std::move(addresses), Token(token), timeout_ns);
    auto answer = ask(admin);
    return std::pair(std::move(admin), std::move(answer));
  });
}

// Returns the status of each node, and the cluster's totals. If the server is a node rather than a
// master, only that node is listed.
py::tuple nodes_at(const std::string& servers, const std::string& token, int64_t timeout_ns) {
  const auto [admin, found] = ask_at(servers, token, timeout_ns, std::mem_fn(&AdminClient::nodes));
  const wire::NodesAre& answer = found.listed;
  py::list nodes;
  for (const wire::ClusterNode& node : answer.nodes) {
    const auto at = std::ranges::find(answer.states, node.number, &wire::NodeState::number);
    const wire::NodeState state = at == answer.states.end() ? wire::NodeState{} : *at;
    py::dict fields = to_python(state);
    fields["number"] = node.number;
    fields["address"] = shown(node.address);
    const auto dialled = dial_address(node.address, state.route, admin.session().address());
    fields["reached_at"] = shown(dialled ? dialled->text() : node.address);
    py::list paths;
    for (const std::string& path : node.paths) paths.append(shown(path));
    fields["paths"] = paths;
    fields["host"] = shown(node.host);
    fields["capacity_bytes"] = node.capacity_bytes;
    fields["used_bytes"] = node.counts.used_bytes;
    fields["blocks"] = node.counts.blocks;
    fields["requested"] = node.counts.requested;
    fields["hits"] = node.counts.hits;
    fields["disk_bytes"] = node.counts.disk_bytes;
    const bool only_kept_pool =
        state.load.known && node.counts.disk_on && state.disk_capacity_bytes == 0;
    const bool has_disk = node.counts.disk_id != 0 && !only_kept_pool;
    fields["disk"] = !has_disk ? "none" : node.counts.disk_on ? "on" : "off";
    fields["slow"] = std::ranges::count(answer.slow, node.number) > 0;
    fields["restarting"] = std::ranges::count(answer.restarting, node.number) > 0;
    fields["absent"] = std::ranges::count(answer.absent, node.number) > 0;
    fields["suspect"] = node.suspect && !state.load.draining;
    if (found.health) add_outcomes(*found.health, &fields);
    nodes.append(fields);
  }
  py::dict sums;
  sums["keys"] = answer.keys;
  sums["index_bytes"] = answer.index_bytes;
  sums["requested"] = answer.requested;
  sums["hits"] = answer.hits;
  return py::make_tuple(nodes, sums);
}

wire::Draining ask_to_drain(const std::string& node, const std::string& token,
                            const std::string& action, bool dry_run, int64_t timeout_ns) {
  using enum wire::Drain::Action;
  const wire::Drain message{action == "begin"    ? kBegin
                            : action == "cancel" ? kCancel
                                                 : kLook,
                            dry_run};
  return ask_at(node, token, timeout_ns, [&](AdminClient& admin) { return admin.drain(message); })
      .second;
}

py::tuple dry_run_at(const std::string& node, const std::string& token, const std::string& action,
                     int64_t timeout_ns) {
  using py::literals::operator""_a;
  const auto [progress, found] = ask_to_drain(node, token, action, true, timeout_ns);
  return py::make_tuple(
      to_python(progress)[0],
      py::dict("blocks"_a = found.blocks, "only_here"_a = found.only_here,
               "only_here_bytes"_a = found.only_here_bytes, "young"_a = found.young,
               "short"_a = found.under_replicated_blocks));
}

// Returns a server's sessions, and whether the list is complete.
py::tuple sessions_at(const std::string& server, const std::string& token, int64_t timeout_ns) {
  const auto answer = ask_at(server, token, timeout_ns, std::mem_fn(&AdminClient::sessions)).second;
  py::list sessions;
  for (const wire::ListedSession& session : answer.sessions) {
    py::dict fields;
    fields["session"] = text_of_peer(session.name);
    fields["peer"] = text_of_peer(session.peer);
    const bool of_tenant = !session.token_tenant.empty();
    fields["token"] = of_tenant ? "tenant" : "cluster";
    fields["tenant"] = text_of_peer(of_tenant ? session.token_tenant : session.label.tenant);
    fields["model"] = text_of_peer(session.label.model);
    fields["tool"] = session.of_tool;
    fields["shared_memory"] = session.maps_memory;
    fields["pid"] = session.pid == 0 ? std::nullopt : std::optional(session.pid);
    fields["connections"] = session.connections;
    fields["wire"] = session.version;
    fields["age_s"] = static_cast<double>(session.age) / 1e9;
    sessions.append(fields);
  }
  return py::make_tuple(sessions, answer.all);
}

py::bytes call_master(const std::string& master, const std::string& token,
                      const std::string& request, int64_t timeout_ns) {
  return ask_at(master, token, timeout_ns, [&](AdminClient& admin) { return admin.call(request); })
      .second;
}

// ---- upserts -----------------------------------------------------------------------------------

template <class Work>
auto on_all_nodes(Store& store, Work&& work) {
  const Store::Call call(store);
  return call.run(true, [&](Transport& to) {
    AllNodes* const all = to.all_nodes();
    return all == nullptr ? std::nullopt : std::optional(work(*all));
  });
}

// An upsert overwrites stored values in several steps. C++ decides the order, and this class calls
// Python to perform each step (kvstore/integrations/mooncake/upserts.py).
class PythonUpsertIo final : public UpsertIo {
 public:
  explicit PythonUpsertIo(py::handle object) : object_(object) {}
  UpsertView look(const std::vector<size_t>& items) override {
    const auto flags = call("look", items).cast<std::array<bool, 4>>();
    return {flags[0], flags[1], flags[2], flags[3]};
  }
  void check() override { call("check"); }
  std::vector<bool> remove() override { return call("remove").cast<std::vector<bool>>(); }
  bool raise_counter() override { return call("raise_counter").cast<bool>(); }
  std::vector<bool> put(const std::vector<bool>& pinned) override {
    return call("put", pinned).cast<std::vector<bool>>();
  }
  std::vector<bool> compare() override { return call("compare").cast<std::vector<bool>>(); }
  void pause(Nanos duration) override { call("pause", duration); }
  Nanos now() override { return monotonic_now(); }

 private:
  // Calls a Python method through the raw C API. pybind11's wrappers are unsafe here, because at
  // interpreter exit their destructors could run without the GIL.
  py::object call(const char* method, const auto&... arguments) {
    PyObject* const tuple = py::make_tuple(arguments...).release().ptr();
    PyObject* const result = PyObject_CallMethod(object_.ptr(), method, "N", tuple);
    if (result == nullptr) throw py::error_already_set();
    return py::reinterpret_steal<py::object>(result);
  }
  const py::handle object_;
};

void bind_upsert(py::module_& m, StoreClass& store) {
  m.def("run_upsert", [](py::handle object, size_t num_items, int64_t timeout_ns) {
    PythonUpsertIo io(object);
    return run_upsert(io, num_items, timeout_ns, random_id().high);
  });
  store
      .def("look_at_nodes",
           [](Store& self, const py::buffer& keys) {
             return on_all_nodes(self, [named = to_keys(keys)](AllNodes& all) {
               const auto [view, list] = all.look(named);
               return std::pair(
                   std::tuple(view.any_held, view.quiet, view.needs_counter, view.counter_raised),
                   list);
             });
           })
      .def("check_nodes",
           [](Store& self) {
             on_all_nodes(self, [](AllNodes& all) {
               all.check();
               return true;
             });
           })
      .def("raise_upsert_counter",
           [](Store& self, uint64_t list) {
             return on_all_nodes(self, [&](AllNodes& all) { return all.raise_counter(list); })
                 .value_or(true);
           })
      .def("disputed",
           [](Store& self, const py::buffer& keys, std::optional<uint64_t> reached) {
             const std::vector<BlockKey> named = to_keys(keys);
             return on_all_nodes(self, [&](AllNodes& all) { return all.disputed(named, reached); })
                 .value_or(std::vector<bool>(named.size()));
           })
      .def("remove_with_pins",
           [](Store& self, const py::buffer& keys) {
             const Store::Call call(self);
             const std::vector<BlockKey> named = to_keys(keys);
             const Removed removed = call.run(true, [&](auto& to) { return to.remove(named); });
             std::vector<bool> was_kept(named.size());
             for (size_t i = 0; i < removed.results.size(); ++i)
               was_kept[i] = (removed.results[i] & wire::Applied::kWasKept) != 0;
             return std::tuple(removed.reached, was_kept, removed.soft_ttls_ns);
           })
      .def("check_lengths", [](Store& self, const Buffers& buffers) {
        const Store::Call call(self);
        std::vector<uint64_t> lengths;
        for (const BlockMemory& block : buffers.blocks()) lengths.push_back(block.bytes());
        check_lengths(lengths, call->pool_bytes());
      });
}

}  // namespace

// Returns (stage name, blocks moved, blocks left, blocks that only the draining node holds).
py::tuple to_python(const wire::DrainProgress& progress) {
  static constexpr const char* kStages[] = {"none",           "running",   "done",
                                            "no destination", "no master", "failed"};
  return py::make_tuple(kStages[static_cast<size_t>(progress.stage)], progress.moved, progress.left,
                        progress.only_here);
}

void bind_admin(py::module_& m, StoreClass& store) {
  m.def("nodes_at", &nodes_at);
  m.def("drain_at", [](const std::string& node, const std::string& token, const std::string& action,
                       int64_t timeout_ns) {
    return to_python(ask_to_drain(node, token, action, false, timeout_ns).progress);
  });
  m.def("dry_run_at", &dry_run_at);
  m.def("sessions_at", &sessions_at);
  m.def("call_master", &call_master);
  bind_upsert(m, store);
}

}  // namespace kvstore
