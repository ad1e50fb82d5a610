// What a master's Python side keeps beside the index: tenants, stored versions, and who leads.
#include <pybind11/stl.h>

#include <map>
#include <string>

#include "client/link.h"
#include "index/directory.h"
#include "python/bindings.h"

namespace py = pybind11;

namespace kvstore {
namespace {

py::bytes call_master(const std::string& master, const std::string& token, std::string request,
                      int64_t timeout_ns) {
  std::string error;
  const auto address = Address::parse(master, &error);
  if (!address) raise_error("InvalidArgument", error);
  const Link::Wanted wanted = Link::without_namespace(*address, Token(token));
  const Patience patience{deadline_after(timeout_ns), nullptr, nullptr};
  const Interruptible here;
  Io failed = Io::kDone;
  const auto link =
      without_gil_if(true, [&] { return Link::open(wanted, patience, &failed, &error); });
  if (link == nullptr)
    raise_error(failed == Io::kRefused ? "NodeRefused" : "NodeUnavailable", error);
  if (!link->welcome().master) raise_error("InvalidArgument", master + " is a node; name a master");
  if (link->version() < 2)
    raise_error("InvalidArgument", master + " speaks wire 1, which knows no tenants; upgrade it");
  const wire::Call call{std::move(request)};
  wire::Called called;
  if (without_gil_if(true, [&] { return link->ask(call, &called, patience); }) != Io::kDone)
    raise_error("NodeUnavailable", master + ": no answer in time");
  return called.answer;
}

// With `own`, the matches are only those that this master has answered.
py::list uses(Directory& directory, bool own) {
  py::list all;
  auto elsewhere = directory.other_masters().sums(monotonic_now());
  if (own) elsewhere.clear();
  for (const auto& [sum, requested, hits] : directory.tenancy().list()) {
    py::dict counts;
    counts["blocks"] = sum.blocks;
    counts["dram_bytes"] = sum.use.dram;
    counts["ssd_bytes"] = sum.use.ssd;
    counts["pinned_bytes"] = sum.use.pinned;
    counts["read_bytes"] = sum.read_bytes;
    counts["put_bytes"] = sum.put_bytes;
    counts["dram_evictions"] = sum.dram_evictions;
    counts["ssd_evictions"] = sum.ssd_evictions;
    counts["requested"] = requested + elsewhere[sum.digest].requested;
    counts["hits"] = hits + elsewhere[sum.digest].hits;
    all.append(py::make_tuple(py::bytes(sum.digest), py::bytes(sum.label.tenant),
                              py::bytes(sum.label.model), counts));
  }
  return all;
}

// By tenant: the most bytes in DRAM, on SSDs, and pinned.
using Quotas = std::map<std::string, std::array<std::optional<uint64_t>, 3>>;
void set_quotas(Directory& directory, const Quotas& quotas) {
  std::vector<wire::Quota> all;
  all.reserve(quotas.size());
  for (const auto& [tenant, most] : quotas) {
    all.push_back({tenant,
                   {most[0].value_or(wire::kNoQuota), most[1].value_or(wire::kNoQuota),
                    most[2].value_or(wire::kNoQuota)}});
  }
  directory.tenancy().set_quotas(std::move(all));
}

py::list take_calls(Directory& directory) {
  py::list all;
  for (const Calls::Call& call : directory.calls().take())
    all.append(py::make_tuple(call.name, py::bytes(call.tenant), py::bytes(call.digest),
                              py::bytes(call.request)));
  return all;
}

py::tuple version_news(Directory& directory, uint64_t seen) {
  py::dict versions;
  for (const wire::NamespaceVersion& each : directory.namespaces().news(&seen))
    versions[py::bytes(each.digest)] = each.version;
  return py::make_tuple(seen, versions);
}

using Generations = std::map<std::string, uint32_t>;

void bind_revocations(DirectoryClass& directory) {
  directory.def("await_revocations", [](Directory& self) { self.revocations()->set_known(false); })
      .def("merge_revocations",
           [](Directory& self, const Generations& generations) {
             std::vector<wire::Revocation> all;
             all.reserve(generations.size());
             for (const auto& [tenant, generation] : generations)
               all.push_back({tenant, generation});
             self.revocations()->merge(all);
             self.revocations()->set_known(true);
           })
      .def("revocations",
           [](const Directory& self) {
             uint64_t changes = 0;
             Generations generations;
             for (const wire::Revocation& each : self.revocations()->all_if_changed(&changes))
               generations[shown(each.tenant)] = each.generation;
             return std::pair(changes, generations);
           })
      .def("generation",
           [](const Directory& self, const std::string& tenant) {
             const Revocations& revocations = *self.revocations();
             return revocations.known() ? std::optional(revocations.generation(tenant))
                                        : std::nullopt;
           })
      .def("revocations_seen", [](const Directory& self) {
        std::map<NodeNumber, std::optional<uint64_t>> seen;
        for (const Member& node : self.members()) seen[node.number] = node.revocations_seen;
        return seen;
      });
}

}  // namespace

void bind_tenants(py::module_& m, DirectoryClass& directory) {
  m.def("call_master", &call_master);
  m.attr("TENANTS_MAX") = wire::kTenantsMax;
  bind_revocations(directory);
  directory.def("uses", &uses, py::arg("own") = false)
      .def("set_quotas", &set_quotas)
      .def("calls_fd", [](Directory& self) { return self.calls().event_fd(); })
      .def("take_calls", &take_calls)
      .def("answer_call", [](Directory& self, uint64_t name,
                             std::string text) { self.calls().answer(name, std::move(text)); })
      .def("version", [](Directory& self,
                         const std::string& digest) { return self.namespaces().version(digest); })
      .def("raise_version", [](Directory& self, const std::string& digest,
                               uint32_t version) { self.namespaces().raise(digest, version); })
      .def("version_news", &version_news)
      .def("stand",
           [](Directory& self, uint64_t term, Nanos leads_until, Nanos knows_until) {
             self.stand(term, leads_until, knows_until, monotonic_now());
           })
      .def("standing",
           [](const Directory& self) {
             const Directory::Standing now = self.standing(monotonic_now());
             return py::make_tuple(now.term, now.leads, now.knows_versions);
           })
      .def("set_behind", &Directory::set_behind)
      .def("awake", [](Directory& self) { self.awake(monotonic_now()); });
}

}  // namespace kvstore
