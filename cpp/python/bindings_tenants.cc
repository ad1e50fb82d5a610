// This file lets Python manage a master's tenants, namespace versions and leadership.
#include <pybind11/stl.h>

#include <map>
#include <string>

#include "connection/link.h"
#include "master/master.h"
#include "python/bindings.h"

namespace py = pybind11;

namespace kvstore {
namespace {

// Returns each namespace's usage. By default, the hit counts are summed over all masters. With
// own=true, they cover only this master.
py::list uses(Master& master, bool own) {
  py::list all;
  auto matched = master.other_masters.sums(monotonic_now());
  if (own) matched.clear();
  for (const wire::MatchCount& count : master.hit_stats.match_counts()) {
    matched[count.digest].requested += count.requested;
    matched[count.digest].hits += count.hits;
  }
  for (const wire::NamespaceUsage& sum : master.tenancy.list()) {
    py::dict counts;
    counts["blocks"] = sum.blocks;
    counts["dram_bytes"] = sum.use.dram;
    counts["ssd_bytes"] = sum.use.ssd;
    counts["pinned_bytes"] = sum.use.pinned;
    counts["timed_pin_bytes"] = sum.timed_pin_bytes;
    counts["read_bytes"] = sum.read_bytes;
    counts["put_bytes"] = sum.put_bytes;
    counts["dram_evictions"] = sum.dram_evictions;
    counts["ssd_evictions"] = sum.ssd_evictions;
    counts["requested"] = matched[sum.digest].requested;
    counts["hits"] = matched[sum.digest].hits;
    all.append(py::make_tuple(py::bytes(sum.digest), py::bytes(sum.label.tenant),
                              py::bytes(sum.label.model), counts));
  }
  return all;
}

// This type maps each tenant to its limits on DRAM, SSD and pinned bytes.
using Quotas = std::map<std::string, std::array<std::optional<uint64_t>, 3>>;
void set_quotas(Master& master, const Quotas& quotas) {
  std::vector<wire::Quota> all;
  all.reserve(quotas.size());
  for (const auto& [tenant, most] : quotas) {
    all.push_back({tenant,
                   {most[0].value_or(wire::kNoQuota), most[1].value_or(wire::kNoQuota),
                    most[2].value_or(wire::kNoQuota)}});
  }
  master.tenancy.set_quotas(std::move(all));
}

py::list take_calls(Master& master) {
  py::list all;
  for (const Calls::Call& call : master.calls.take()) {
    const auto* const text = std::get_if<std::string>(&call.request);
    all.append(py::make_tuple(call.name, py::bytes(call.tenant), py::bytes(call.digest),
                              text != nullptr ? py::object(py::bytes(*text))
                                              : py::cast(std::get<uint32_t>(call.request))));
  }
  return all;
}

py::tuple changed_versions(Master& master, uint64_t seen) {
  py::dict versions;
  for (const wire::NamespaceVersion& each : master.namespaces.changed_since(&seen))
    versions[py::bytes(each.digest)] = each.version;
  return py::make_tuple(seen, versions);
}

using Generations = std::map<std::string, uint32_t>;

void bind_revocations(MasterClass& master) {
  master.def("await_revocations", [](Master& self) { self.revocations->set_known(false); })
      .def("merge_revocations",
           [](Master& self, const Generations& generations) {
             std::vector<wire::Revocation> all;
             all.reserve(generations.size());
             for (const auto& [tenant, generation] : generations)
               all.push_back({tenant, generation});
             self.revocations->merge(all);
             self.revocations->set_known(true);
           })
      .def("revocations",
           [](const Master& self) {
             uint64_t changes = 0;
             Generations generations;
             for (const wire::Revocation& each : self.revocations->all_if_changed(&changes))
               generations[shown(each.tenant)] = each.generation;
             return std::pair(changes, generations);
           })
      .def("generation", [](const Master& self, const std::string& tenant) {
        const Revocations& revocations = *self.revocations;
        return revocations.known() ? std::optional(revocations.generation(tenant)) : std::nullopt;
      });
}

}  // namespace

void bind_tenants(py::module_& m, MasterClass& master) {
  m.attr("TENANTS_MAX") = wire::kTenantsMax;
  bind_revocations(master);
  master.def("uses", &uses, py::arg("own") = false)
      .def("set_quotas", &set_quotas)
      .def("end_timed_pins", &Master::end_timed_pins)
      .def("calls_fd", [](Master& self) { return self.calls.event_fd(); })
      .def("take_calls", &take_calls)
      .def("answer_call", [](Master& self, uint64_t name,
                             Calls::Value answer) { self.calls.answer(name, std::move(answer)); })
      .def("version",
           [](Master& self, const std::string& digest) { return self.namespaces.version(digest); })
      .def("raise_version", [](Master& self, const std::string& digest,
                               uint32_t version) { self.namespaces.raise(digest, version); })
      .def("changed_versions", &changed_versions)
      .def("set_leadership",
           [](Master& self, uint64_t term, Nanos leads_until, Nanos knows_until) {
             self.set_leadership(term, leads_until, knows_until, monotonic_now());
           })
      .def("leadership",
           [](const Master& self) {
             const Leadership::State now = self.leadership.state(monotonic_now());
             return py::make_tuple(now.term, now.leads, now.knows_versions);
           })
      .def("set_behind", [](Master& self, bool behind) { self.leadership.set_behind(behind); })
      .def("note_awake", [](Master& self) { self.leadership.note_awake(monotonic_now()); });
}

}  // namespace kvstore
