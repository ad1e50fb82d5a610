// This file binds both ends of the network: connecting to a node or cluster, and running a server.
#include <pybind11/stl.h>

#include <system_error>
#include <utility>

#include "client/client.h"
#include "master/service.h"
#include "member/membership.h"
#include "python/bindings.h"
#include "server/requests.h"
#include "server/server.h"
#include "wire/resolver.h"
#include "wire/ucx.h"

namespace py = pybind11;

namespace kvstore {
namespace {

Address to_address(const std::string& text) {
  std::string error;
  const auto address = Address::parse(text, &error);
  if (!address) raise_error("InvalidArgument", error);
  return *address;
}

std::shared_ptr<Store> connect_store(const std::string& address, const Token& token,
                                     const std::string& record, uint64_t part_bytes,
                                     const std::string& transport, unsigned connections,
                                     unsigned copy_threads, int64_t timeout_ns,
                                     int64_t match_timeout_ns, bool wait, unsigned replicas,
                                     std::shared_ptr<SaltedNamespace> salted, bool local,
                                     std::vector<std::string> nics) {
  ClientOptions options;
  options.masters = to_addresses(address);
  options.address = options.masters.front();
  options.token = token;
  options.record = record;
  options.salted = std::move(salted);
  options.part_bytes = part_bytes;
  options.connections = connections;
  if (timeout_ns > 0) options.timeout = timeout_ns;
  options.locate = match_timeout_ns;
  options.wait = wait;
  options.replicas = replicas;
  options.nics = std::move(nics);
  options.placement = local ? Placement::kLocal : Placement::kAge;
  if (transport == "shm") {
    options.path = PathKind::kShm;
  } else if (transport == "tcp") {
    options.path = PathKind::kTcp;
  } else if (transport == "ucx") {
    options.path = PathKind::kUcx;
  } else if (transport != "auto") {
    raise_error("InvalidArgument", "transport=\"" + transport + "\"; use auto, shm, tcp or ucx");
  }
  Failure failure;
  std::string error;
  std::unique_ptr<TransportChoice> store;
  const Interruptible here;
  without_gil_if(true, [&] {
    try {
      store = connect(options, copy_threads, &failure);
      error = failure.text();
    } catch (const std::system_error& no_thread) {
      error = std::string("cannot start the connection's threads: ") + no_thread.what();
    }
  });
  if (store == nullptr)
    raise_error(failure.io == Io::kRefused ? "NodeRefused" : "NodeUnavailable", error);
  return std::make_shared<Store>(std::move(store));
}

// This struct holds what a server needs from its node or master: a factory for request handlers,
// the number of SSDs, and the RDMA NICs.
struct Serving {
  OpenService open;
  size_t disks = 0;
  Fabrics nics{};
};

Serving open_node(const std::shared_ptr<Node>& node, bool ucx) {
  const size_t disks = node->ssd() == nullptr ? 0 : node->ssd()->size();
  if (!ucx) return {serve_node(node), disks};
  std::string error;
  std::shared_ptr<Exposure> exposure;
  without_gil_if(true, [&] { exposure = Exposure::open(node, &error); });
  if (exposure == nullptr) raise_error("InvalidArgument", "ucx: " + error);
  return {serve_node(node, exposure), disks, exposure->nics()};
}

std::shared_ptr<Revocations> revocations_of_node(bool in_cluster) {
  auto revocations = std::make_shared<Revocations>();
  revocations->set_known(!in_cluster);
  return revocations;
}

// Returns this host's physical NICs, grouped by their distance from the GPU. Each group is a tuple
// (distance label, NIC names), and the nearest group comes first.
py::list nics_near(const std::string& gpu, const std::string& root) {
  const Home home{{}, gpu, root};
  std::map<Nearness, py::list> groups;
  for (const std::string& nic : home.physical_nics())
    groups[home.nearness(nic)].append(text_of_peer(nic));
  py::list ordered;
  for (const auto& [nearness, nics] : groups) ordered.append(py::make_tuple(nearness.name(), nics));
  return ordered;
}

// This class owns a running server. Its destructor stops the server, but only in the process that
// started it.
class ServerHandle {
 public:
  ServerHandle(std::shared_ptr<Node> node, const std::vector<std::string>& listen,
               const std::string& socket, const Token& token, unsigned io_threads,
               uint32_t connections_max, bool ucx, int64_t hello_ns, int64_t stall_ns,
               bool in_cluster, const std::string& advertise)
      : ServerHandle(open_node(node, ucx), revocations_of_node(in_cluster), listen, socket, token,
                     io_threads, connections_max, hello_ns, stall_ns,
                     advertise.empty() ? std::vector<Address>() : to_addresses(advertise)) {
    node_ = std::move(node);
  }
  ServerHandle(const std::shared_ptr<Master>& master, const std::vector<std::string>& listen,
               const Token& token, uint32_t connections_max)
      : ServerHandle(Serving{serve_master(master)}, master->revocations, listen, "", token, 0,
                     connections_max, 0, 0, std::nullopt) {
    std::vector<std::string> paths;
    for (const Address& bound : server_->addresses()) {
      if (!bound.local() && !is_wildcard(bound.host) && paths.size() < wire::kPathsMax)
        paths.push_back(bound.text());
    }
    if (paths.size() > 1) master->set_paths(std::move(paths));
  }
  ServerHandle(Serving serving, std::shared_ptr<Revocations> revocations,
               const std::vector<std::string>& listen, const std::string& socket,
               const Token& token, unsigned io_threads, uint32_t connections_max, int64_t hello_ns,
               int64_t stall_ns, std::optional<std::vector<Address>> advertise)
      : pid_(getpid()), revocations_(std::move(revocations)) {
    ServerOptions options;
    for (const std::string& address : listen) options.listen.push_back(to_address(address));
    if (!socket.empty()) options.listen.push_back(to_address("unix:" + socket));
    for (const auto& nic : serving.nics) {
      options.nics.push_back(nic->nic());
      nics_.push_back(nic);
    }
    options.token = token;
    options.advertise = std::move(advertise);
    options.revocations = revocations_;
    options.io_threads = io_threads;
    options.disks = serving.disks;
    options.connections_max = connections_max;
    if (hello_ns > 0) options.hello = hello_ns;
    if (stall_ns > 0) options.stall = stall_ns;
    if (options.listen.empty())
      raise_error("InvalidArgument", "a server needs an address to listen on");
    std::string error;
    without_gil_if(true, [&] {
      server_ = std::shared_ptr<Server>(
          Server::start(std::move(serving.open), options, &error).release(), ForkAware{pid_});
    });
    if (server_ == nullptr) raise_error("CannotListen", error);
  }
  ~ServerHandle() {
    if (getpid() != pid_) return;
    without_gil_if(true, [&] {
      membership_.reset();
      server_.reset();
    });
  }
  ServerHandle(const ServerHandle&) = delete;
  ServerHandle& operator=(const ServerHandle&) = delete;

  std::vector<std::string> addresses() const {
    std::vector<std::string> texts;
    for (const Address& address : server().addresses()) texts.push_back(address.text());
    return texts;
  }
  uint64_t epoch() const { return server().epoch(); }
  int event_fd() const { return server().event_fd(); }
  py::list take_events() const {
    py::list events;
    for (const ServerEvent& event : server().take_events()) {
      py::dict fields;
      for (const auto& [name, value] : event.fields) fields[name.c_str()] = text_of_peer(value);
      events.append(py::make_tuple(event.level, event.event, fields));
    }
    return events;
  }
  py::dict counts() const {
    py::dict counts;
    for (const auto& [name, value] : server().counts()) counts[name.c_str()] = value;
    return counts;
  }
  py::dict paths() const {
    py::dict paths;
    const auto add = [&](const PathCounters& path) {
      using py::literals::operator""_a;
      paths[text_of_peer(path.address)] =
          py::dict("bytes_in"_a = path.bytes_in.load(), "bytes_out"_a = path.bytes_out.load(),
                   "failures"_a = path.failures.load(), "down"_a = path.down.load());
    };
    std::ranges::for_each(server().paths(), add);
    std::ranges::for_each(server().nics(), add);
    return paths;
  }
  // Returns the latency histogram of each request kind as (bucket counts, sum in seconds).
  py::dict latencies() const {
    py::dict kinds;
    for (size_t kind = 0; kind < Latencies::kKinds.size(); ++kind) {
      const Latencies::Histogram& histogram = server().latencies().of(kind);
      const std::vector<uint64_t> counts(histogram.counts.begin(), histogram.counts.end());
      kinds[Latencies::kKinds[kind]] =
          py::make_tuple(counts, static_cast<double>(histogram.sum.load()) / 1e9);
    }
    return kinds;
  }
  size_t masters_up() const {
    check_fork(pid_);
    return node_->report_rounds().num_answering();
  }
  void look_again() { server().look_again(); }
  bool stop(int64_t timeout_ns) {
    Server& stopping = server();
    // Clear membership_ before releasing the GIL, because other Python threads read it.
    auto leaving = std::move(membership_);
    return without_gil_if(true, [&] {
      const bool in_time = stopping.stop(deadline_after(timeout_ns));
      leaving.reset();
      return in_time;
    });
  }
  // Makes the node join a cluster and report its blocks. `master` may list several addresses.
  void report_to(const std::string& master, const Token& token, const std::string& advertise,
                 uint64_t copy_rate, double hot_fraction) {
    Server& running = server();
    const auto log_event = [&running](const std::string& level, const std::string& event,
                                      auto fields) {
      running.log_event(level, event, std::move(fields));
    };
    AgentOptions agent{node_,        epoch(),   machine_name(),
                       {},           copy_rate, hot_fraction,
                       revocations_, log_event, [&running] { running.look_again(); }};
    agent.release = KVSTORE_VERSION;
    agent.disks_full = disks_full_;
    for (const PathCounters& path : running.paths()) agent.paths.push_back(path.address);
    Membership::Options options{to_addresses(master), token, running.addresses(), advertise};
    for (const auto& nic : nics_) options.nics.push_back(nic.lock());
    std::erase_if(options.listen, [](const Address& bound) { return bound.local(); });
    if (options.listen.empty())
      raise_error("InvalidArgument", "a node of a cluster needs an address");
    membership_ = std::shared_ptr<Membership>(new Membership(std::move(options), std::move(agent)),
                                              ForkAware{pid_});
  }
  void set_disks_full(uint32_t count) { disks_full_->store(count); }
  std::string why_unready() const {
    check_fork(pid_);
    return membership_ == nullptr ? "the master does not answer" : membership_->why_unready();
  }
  std::vector<size_t> outdated_disks() const {
    check_fork(pid_);
    return membership_ == nullptr ? std::vector<size_t>() : membership_->outdated_disks();
  }
  py::tuple drain(int64_t timeout_ns, bool is_final) {
    check_fork(pid_);
    if (membership_ == nullptr) return to_python(wire::DrainProgress{wire::DrainStage::kNoMaster});
    return to_python(without_gil_if(
        true, [&] { return membership_->drain(deadline_after(timeout_ns), is_final); }));
  }
  py::dict pool_state() const {
    check_fork(pid_);
    return to_python(
        wire::NodeState{0, node_->load(monotonic_now()), {}, node_->replication().copied_bytes()});
  }

 private:
  Server& server() const {
    check_fork(pid_);
    return *server_;
  }
  const pid_t pid_;
  const std::shared_ptr<Revocations> revocations_;
  std::shared_ptr<Node> node_;  // node_ is null if the server belongs to a master.
  // nics_ points to the UCX context of each RDMA NIC. The server owns these contexts.
  std::vector<std::weak_ptr<Fabric>> nics_;
  std::shared_ptr<Server> server_;
  std::shared_ptr<std::atomic<uint32_t>> disks_full_ = std::make_shared<std::atomic<uint32_t>>();
  // membership_ calls into server_, so membership_ must be destroyed first.
  std::shared_ptr<Membership> membership_;
};

// NOLINTNEXTLINE(performance-unnecessary-value-param): the signature pybind11 asks for
void translate_lost_node(std::exception_ptr error) {
  try {
    if (error) std::rethrow_exception(error);
  } catch (const std::system_error& lost) {
    const char* const name = lost.code() == std::errc::permission_denied ? "NodeRefused"
                             : lost.code() == std::errc::io_error        ? "DiskUnavailable"
                             : lost.code() == std::errc::operation_not_supported
                                 ? "InvalidArgument"
                                 : "NodeUnavailable";
    const py::object type = py::module_::import("kvstore.errors").attr(name);
    // Strip the generic error text that std::system_error appends to the message.
    std::string message = lost.what();
    const std::string words = ": " + lost.code().message();
    if (message.ends_with(words)) message.resize(message.size() - words.size());
    PyErr_SetString(type.ptr(), message.c_str());
  }
}

void bind_secrets(py::module_& m) {
  using Also = std::optional<std::string>;
  const auto set = [](Token& self, std::string current, Also also) {
    self.set({std::move(current), std::move(also)});
  };
  py::class_<Token>(m, "Token")
      .def(py::init([set](std::string current, Also also) {
             Token token;
             set(token, std::move(current), std::move(also));
             return token;
           }),
           py::arg("current"), py::arg("also") = py::none())
      .def("set", set, py::arg("current"), py::arg("also") = py::none());
  py::implicitly_convertible<py::bytes, Token>();
  m.def(
      "tenant_token",
      [](const std::string& token, const std::string& tenant, uint32_t generation) {
        return py::bytes(wire::tenant_token(token, tenant, generation));
      },
      py::arg("token"), py::arg("tenant"), py::arg("generation") = 0);
  m.def("tenant_in", [](const std::string& token) { return py::bytes(wire::tenant_in(token)); });
  py::class_<SaltedNamespace, std::shared_ptr<SaltedNamespace>>(m, "SaltedNamespace")
      .def(py::init([](std::string digest, std::string public_record, bool may_send_salt) {
        auto salted = std::make_shared<SaltedNamespace>();
        salted->digest = std::move(digest);
        salted->public_record = std::move(public_record);
        salted->may_send_salt = may_send_salt;
        return salted;
      }))
      .def("salt_sent", [](const SaltedNamespace& self) { return self.salt_sent.load(); });
}

}  // namespace

std::vector<Address> to_addresses(const std::string& text) {
  std::string error;
  std::vector<Address> addresses = parse_addresses(text, &error);
  if (addresses.empty()) raise_error("InvalidArgument", error);
  return addresses;
}

py::object text_of_peer(const std::string& bytes) {
  return py::bytes(bytes).attr("decode")("utf-8", "replace");
}

void bind_remote(py::module_& m, StoreClass& store) {
  bind_secrets(m);
  m.attr("LATENCY_BOUNDS_NS") = Latencies::kBounds;
  m.def("look_for_ucx_at", &Fabric::look_at);
  m.def("ucx_version", [] {
    std::string error;
    const Fabrics fabrics = without_gil_if(true, [&] { return Fabric::open_all(&error); });
    return std::pair(fabrics.empty() ? "" : fabrics.front()->version(), error);
  });
  py::register_exception_translator(translate_lost_node);
  store.def("transport", &Store::transport_name).def("reason", [](Store& self) {
    const Store::Call call(self);
    const std::string reason = call->reason(), gpu = call->gpu_path();
    return gpu.empty() ? reason : reason + (reason.empty() ? "" : "; ") + "GPU: " + gpu;
  });
  store.def("replicate",
            [](Store& self, const py::buffer& keys, const std::string& node, int64_t timeout_ns) {
              const Store::Call call(self);
              const std::vector<BlockKey> named = to_keys(keys);
              return call.run(true, [&](auto& to) {
                return to.replicate(named, node, self.limits_for(timeout_ns));
              });
            });
  m.def("connect", &connect_store, py::arg("address"), py::arg("token"), py::arg("record"),
        py::arg("part_bytes"), py::arg("transport"), py::arg("connections"),
        py::arg("copy_threads"), py::arg("timeout_ns"), py::arg("match_timeout_ns"),
        py::arg("wait"), py::arg("replicas"), py::arg("salted"), py::arg("local") = false,
        py::arg("nics") = std::vector<std::string>());
  store.def("paths", [](Store& self) {
    const Store::Call call(self);
    py::list paths;
    for (const PathReport& path : without_gil_if(true, [&] { return call->paths(); })) {
      paths.append(py::make_tuple(path.node, path.address, path.nic, path.state, path.near,
                                  path.sent_bytes, path.received_bytes, path.failures));
    }
    return paths;
  });
  m.def("local_addresses", [] {
    py::list all;
    for (const LocalAddress& local : local_addresses()) {
      if (local.ip.find('%') == std::string::npos)
        all.append(py::make_tuple(text_of_peer(local.nic), local.ip));
    }
    return all;
  });
  m.def("nics_near", &nics_near, py::arg("gpu"), py::arg("root") = "");
  py::class_<ServerHandle>(m, "Server")
      .def(py::init<std::shared_ptr<Node>, const std::vector<std::string>&, const std::string&,
                    const Token&, unsigned, uint32_t, bool, int64_t, int64_t, bool,
                    const std::string&>(),
           py::arg("node"), py::kw_only(), py::arg("listen"), py::arg("socket"), py::arg("token"),
           py::arg("io_threads"), py::arg("connections_max"), py::arg("ucx") = false,
           py::arg("hello_ns") = 0, py::arg("stall_ns") = 0, py::arg("in_cluster") = false,
           py::arg("advertise") = "")
      .def(py::init<std::shared_ptr<Master>, const std::vector<std::string>&, const Token&,
                    uint32_t>(),
           py::arg("master"), py::kw_only(), py::arg("listen"), py::arg("token"),
           py::arg("connections_max") = 1024)
      .def("report_to", &ServerHandle::report_to, py::arg("master"), py::arg("token"),
           py::arg("advertise"), py::arg("copy_rate") = 0, py::arg("hot_fraction") = 0.0)
      .def("set_disks_full", &ServerHandle::set_disks_full)
      .def("drain", &ServerHandle::drain, py::arg("timeout_ns"), py::arg("is_final") = false)
      .def("pool_state", &ServerHandle::pool_state)
      .def("addresses", &ServerHandle::addresses)
      .def("epoch", &ServerHandle::epoch)
      .def("event_fd", &ServerHandle::event_fd)
      .def("take_events", &ServerHandle::take_events)
      .def("counts", &ServerHandle::counts)
      .def("paths", &ServerHandle::paths)
      .def("latencies", &ServerHandle::latencies)
      .def("why_unready", &ServerHandle::why_unready)
      .def("outdated_disks", &ServerHandle::outdated_disks)
      .def("masters_up", &ServerHandle::masters_up)
      .def("look_again", &ServerHandle::look_again)
      .def("stop", &ServerHandle::stop);
}

}  // namespace kvstore
