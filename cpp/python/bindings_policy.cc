// This file binds the eviction policies on their own, so that simulations can run without a store.
#include <pybind11/stl.h>

#include "policy/policy_cache.h"
#include "python/bindings.h"

namespace py = pybind11;

namespace kvstore {

PolicyKind policy_named(const std::string& name) {
  const auto* const at = std::ranges::find(kPolicies, name);
  if (at == std::end(kPolicies)) raise_error("InvalidArgument", "no policy " + name);
  return static_cast<PolicyKind>(at - std::begin(kPolicies));
}

void bind_policy(py::module_& m) {
  m.attr("POLICIES") =
      py::tuple(py::cast(std::vector<std::string>(std::begin(kPolicies), std::end(kPolicies))));
  py::class_<PolicyCache>(m, "PolicyCache")
      .def(py::init([](const std::string& policy, size_t capacity, double ssd_share) {
             return std::make_unique<PolicyCache>(policy_named(policy), capacity, ssd_share);
           }),
           py::arg("policy"), py::arg("capacity"), py::arg("ssd_share") = 0.0)
      .def(
          "use",
          [](PolicyCache& self, const std::vector<uint64_t>& names, uint64_t time_ms) {
            PolicyCache::Used used = self.use(names, std::min(time_ms, uint64_t{1} << 36) * 1000);
            return py::make_tuple(used.hits, std::move(used.evicted));
          },
          py::arg("names"), py::arg("time_ms") = 0);
}

}  // namespace kvstore
