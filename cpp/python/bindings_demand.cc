// Causes of misses, the live curve and recordings as Python sees them (kvstore/demand.py).
#include <pybind11/stl.h>

#include "client/link.h"
#include "index/directory.h"
#include "python/bindings.h"

namespace py = pybind11;

namespace kvstore {
namespace {

double in_seconds(Nanos time) { return static_cast<double>(time) / 1e9; }

py::tuple demand_to_python(const wire::DemandIs& demand) {
  py::list spaces, points;
  for (const wire::SpaceDemand& space : demand.spaces) {
    spaces.append(py::make_tuple(py::bytes(space.digest), py::bytes(space.label.tenant),
                                 py::bytes(space.label.model), py::bytes(space.record),
                                 space.block_tokens, space.dram_hits, space.ssd_hits,
                                 space.missed));
  }
  const wire::LiveCurve& curve = demand.curve;
  for (const wire::CurvePoint& point : curve.points)
    points.append(py::make_tuple(point.bytes, point.hits_ppm / 1e6, point.filled));
  return py::make_tuple(
      spaces, py::make_tuple(curve.dram_bytes, curve.ssd_bytes, shown(curve.policy), points,
                             curve.held_blocks, curve.blocks, in_seconds(curve.window), curve.shift,
                             curve.real_hits_ppm / 1e6));
}

// A tool's connection to a node or a master of wire 3.
class DemandLink {
 public:
  DemandLink(std::string server, const std::string& token, int64_t timeout_ns)
      : server_(std::move(server)), timeout_ns_(timeout_ns) {
    std::string error;
    const auto address = Address::parse(server_, &error);
    if (!address) raise_error("InvalidArgument", error);
    const Link::Wanted wanted = Link::without_namespace(*address, Token(token));
    const Interruptible here;
    Io failed = Io::kDone;
    link_ = without_gil_if(
        true, [&] { return Link::open(wanted, {deadline_after(timeout_ns_)}, &failed, &error); });
    if (link_ == nullptr)
      raise_error(failed == Io::kRefused ? "NodeRefused" : "NodeUnavailable", error);
    if (link_->version() < 3)
      raise_error("NodeRefused", server_ + " is older than 0.3, and counts no causes; upgrade it");
  }
  uint64_t epoch() const { return link_->welcome().epoch; }
  py::tuple demand() { return demand_to_python(ask<wire::DemandIs>(wire::AskDemand{})); }
  py::tuple record() {
    const auto recorded = ask<wire::Recorded>(wire::Record{});
    const Nanos now = monotonic_now();
    py::list matches;
    for (const wire::RecordedMatch& match : recorded.matches) {
      const py::bytes names(reinterpret_cast<const char*>(match.names.data()),
                            match.names.size() * sizeof match.names[0]);
      matches.append(
          py::make_tuple(in_seconds(now) + in_seconds(match.time), py::bytes(match.digest), names));
    }
    return py::make_tuple(matches, recorded.lost);
  }

 private:
  template <class Answer>
  Answer ask(const auto& message) {
    Answer answer;
    const Interruptible here;
    const Io io = without_gil_if(
        true, [&] { return link_->ask(message, &answer, {deadline_after(timeout_ns_)}); });
    if (io == Io::kRefused) raise_error("NodeRefused", server_ + ": " + link_->refusal());
    if (io != Io::kDone) raise_error("NodeUnavailable", server_ + " does not answer");
    return answer;
  }

  const std::string server_;
  const int64_t timeout_ns_;
  std::unique_ptr<Link> link_;
};

py::tuple explain_keys(Store& store, const py::buffer& keys, uint16_t ranks) {
  const Store::Call call(store);
  const std::vector<BlockKey> wanted = keys_to_match(keys, 0, ranks);
  const wire::Explained why = without_gil_if(true, [&] { return call->explain(wanted, ranks); });
  return py::make_tuple(why.blocks, why.on_disk, static_cast<int>(why.cause), why.departed,
                        why.ago < 0 ? std::nullopt : std::optional(in_seconds(why.ago)),
                        in_seconds(why.remembers), why.node_away);
}

}  // namespace

void bind_demand(py::module_& m, NodeClass& node, StoreClass& store) {
  m.attr("CAUSES") =
      py::tuple(py::cast(std::vector<std::string>(kCauseNames.begin(), kCauseNames.end())));
  py::class_<DemandLink>(m, "DemandLink")
      .def(py::init<std::string, const std::string&, int64_t>(), py::arg("server"),
           py::arg("token"), py::arg("timeout_ns"))
      .def("epoch", &DemandLink::epoch)
      .def("demand", &DemandLink::demand)
      .def("record", &DemandLink::record);
  m.def("cluster_demand", [](Directory& directory, bool own) {
    return demand_to_python(
        without_gil_if(true, [&] { return directory.read_demand(own, monotonic_now()); }));
  });
  node.def("describe", [](Node& self, const std::string& digest, const std::string& record) {
    self.demand().open(digest, record);
  });
  store.def("explain", &explain_keys)
      .def("set_block_tokens",
           [](Store& self, uint32_t tokens) { Store::Call(self)->set_block_tokens(tokens); })
      .def("demand", [](Store& self) {
        const Store::Call call(self);
        return demand_to_python(without_gil_if(true, [&] { return call->demand(); }));
      });
}

}  // namespace kvstore
