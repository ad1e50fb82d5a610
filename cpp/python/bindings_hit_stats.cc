// This file gives kvstore/demand.py access to hit statistics, causes of misses, and traces of
// prefix lookups.
#include <pybind11/stl.h>

#include "client/admin.h"
#include "master/master.h"
#include "python/bindings.h"

namespace py = pybind11;

namespace kvstore {
namespace {

double in_seconds(Nanos time) { return static_cast<double>(time) / 1e9; }

py::tuple tokens_to_python(const wire::PromptTokens& tokens) {
  return py::make_tuple(tokens.engine, tokens.loaded, tokens.computed);
}

py::tuple hit_stats_to_python(const wire::HitStatsReply& hit_stats) {
  py::list spaces, points;
  for (const wire::SpaceHitStats& space : hit_stats.spaces) {
    spaces.append(py::make_tuple(py::bytes(space.digest), py::bytes(space.label.tenant),
                                 py::bytes(space.label.model), py::bytes(space.record),
                                 space.block_tokens, space.dram_hits, space.ssd_hits, space.missed,
                                 space.unread, tokens_to_python(space.prompt_tokens),
                                 py::make_tuple(in_seconds(space.recent.period),
                                                tokens_to_python(space.recent.prompt_tokens),
                                                space.recent.matched, space.recent.found)));
  }
  const wire::LiveCurve& curve = hit_stats.curve;
  for (const wire::CurvePoint& point : curve.points)
    points.append(py::make_tuple(point.bytes, point.hits_ppm / 1e6, point.filled));
  return py::make_tuple(
      spaces,
      py::make_tuple(curve.dram_bytes, curve.ssd_bytes, shown(curve.policy), points,
                     curve.held_blocks, curve.blocks, in_seconds(curve.window), curve.shift,
                     curve.real_hits_ppm / 1e6, in_seconds(curve.idle)),
      in_seconds(hit_stats.period), shown(curve.active_policy),
      static_cast<double>(curve.gain_ppm) / 1e6);
}

template <class Work>
auto interruptibly(Work&& work) {
  const Interruptible here;
  return without_gil_if(true, work);
}

// HitStatsLink is a tool's connection to a node or master, which must speak wire version 3 or
// later.
class HitStatsLink {
 public:
  HitStatsLink(const std::string& server, const std::string& token, int64_t timeout_ns)
      : admin_(interruptibly([&, addresses = to_addresses(server)] {
          return AdminClient(addresses, Token(token), timeout_ns);
        })) {}
  uint64_t epoch() const { return epoch_; }
  uint16_t wire_version() const { return admin_.session().wire_version(); }
  py::tuple hit_stats() {
    return hit_stats_to_python(interruptibly([&] { return admin_.hit_stats(); }));
  }
  py::tuple record() {
    const auto recorded = interruptibly([&] { return admin_.record(); });
    if (admin_.session().epoch() != epoch_)
      raise_error("NodeUnavailable", admin_.name() + " has restarted");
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
  AdminClient admin_;
  const uint64_t epoch_ = admin_.session().epoch();
};

py::tuple explain_keys(Store& store, const py::buffer& keys, uint16_t ranks) {
  const Store::Call call(store);
  const std::vector<BlockKey> wanted = keys_to_match(keys, 0, ranks);
  const wire::Explained why = call.run(true, [&](auto& to) { return to.explain(wanted, ranks); });
  return py::make_tuple(why.blocks, why.on_disk, static_cast<int>(why.cause), why.departed,
                        why.ago < 0 ? std::nullopt : std::optional(in_seconds(why.ago)),
                        in_seconds(why.remembers), why.node_away);
}

void count_lookup(Store& store, const py::buffer& keys, const std::string& codes, bool chain,
                  bool were_read) {
  const Store::Call call(store);
  const std::vector<BlockKey> asked = to_keys(keys);
  if (codes.size() != asked.size())
    raise_error("InvalidArgument", "keys and statuses differ in number");
  const std::span statuses(reinterpret_cast<const Status*>(codes.data()), codes.size());
  call.current().read_counts.looked_up(asked, statuses, chain, were_read);
}

void name_prompt(Store& store, const py::buffer& keys, uint32_t skip, bool extends,
                 bool needs_tail) {
  const Store::Call call(store);
  wire::ClientCounters client_counters;
  client_counters.prompts.push_back({to_keys(keys), false, skip, extends, needs_tail});
  without_gil_if(true, [&] { call.current().add_client_counters(std::move(client_counters)); });
}

void count_prompts(Store& store, uint64_t engine, uint64_t loaded, uint64_t computed) {
  const Store::Call call(store);
  wire::ClientCounters client_counters;
  client_counters.prompt_tokens = {engine, loaded, computed};
  without_gil_if(true, [&] { call.current().add_client_counters(std::move(client_counters)); });
}

void count_unread(Store& store, const std::string& cause, uint64_t blocks) {
  const Store::Call call(store);
  const auto* const named = std::ranges::find(kUnreadNames, cause);
  if (named == kUnreadNames.end())
    raise_error("InvalidArgument", "unknown cause of an unread block");
  call.current().read_counts.add_unread(static_cast<Unread>(named - kUnreadNames.begin()), blocks);
}

}  // namespace

void bind_hit_stats(py::module_& m, NodeClass& node, StoreClass& store) {
  m.attr("CAUSES") =
      py::tuple(py::cast(std::vector<std::string>(kCauseNames.begin(), kCauseNames.end())));
  m.attr("UNREAD_CAUSES") =
      py::tuple(py::cast(std::vector<std::string>(kUnreadNames.begin(), kUnreadNames.end())));
  py::class_<HitStatsLink>(m, "DemandLink")
      .def(py::init<std::string, const std::string&, int64_t>(), py::arg("server"),
           py::arg("token"), py::arg("timeout_ns"))
      .def("epoch", &HitStatsLink::epoch)
      .def("wire_version", &HitStatsLink::wire_version)
      .def("demand", &HitStatsLink::hit_stats)
      .def("record", &HitStatsLink::record);
  m.def("cluster_demand", [](Master& master, bool own) {
    return hit_stats_to_python(
        without_gil_if(true, [&] { return master.read_hit_stats(own, monotonic_now()); }));
  });
  node.def("describe", [](Node& self, const std::string& digest, const std::string& record) {
    self.hit_stats().open(digest, record);
  });
  store.def("explain", &explain_keys)
      .def("count_lookup", &count_lookup, py::arg("keys"), py::arg("codes"), py::arg("chain"),
           py::arg("were_read"))
      .def("name_prompt", &name_prompt, py::arg("keys"), py::arg("skip"), py::arg("extends"),
           py::arg("needs_tail"))
      .def("count_prompts", &count_prompts, py::arg("engine"), py::arg("loaded"),
           py::arg("computed"))
      .def("count_unread", &count_unread, py::arg("cause"), py::arg("blocks"))
      .def("set_block_tokens",
           [](Store& self, uint32_t tokens) { Store::Call(self)->set_block_tokens(tokens); })
      .def("demand", [](Store& self) {
        const Store::Call call(self);
        return hit_stats_to_python(call.run(true, [&](auto& to) { return to.hit_stats(); }));
      });
}

}  // namespace kvstore
