// This file binds the master (master/master.h).
#include <pybind11/stl.h>

#include <algorithm>
#include <map>
#include <string>
#include <string_view>
#include <vector>

#include "connection/link.h"
#include "master/master.h"
#include "python/bindings.h"
#include "values/placement.h"
#include "wire/wire_cluster.h"

namespace py = pybind11;

namespace kvstore {
namespace {

std::vector<BlockKey> keys_in(std::string_view bytes) {
  if (bytes.size() % kKeyBytes != 0)
    raise_error("InvalidArgument",
                "keys have 32 bytes each, not " + std::to_string(bytes.size()) + " in all");
  std::vector<BlockKey> keys(bytes.size() / kKeyBytes);
  if (!bytes.empty()) memcpy(keys.data(), bytes.data(), bytes.size());
  return keys;
}

BlockKey key_in(std::string_view bytes) {
  if (bytes.size() != kKeyBytes) raise_error("InvalidArgument", "a placement is for one key");
  return keys_in(bytes).front();
}

// Updates the master's index for one stripe, which is one of the 64 partitions of a node's blocks.
// Returns 0 on success, 1 if the node is unknown, or 2 if the node must resend the whole stripe.
int on_stripe(Master& master, uint32_t node, uint32_t stripe, bool whole, std::string_view keys,
              std::string_view held) {
  if (stripe >= kStripes || keys.size() != held.size() * kKeyBytes)
    raise_error("InvalidArgument", "no such stripe, or keys and held differ in number");
  if (held.find_first_not_of(std::string_view("\0\1\2", 3)) != std::string_view::npos)
    raise_error("InvalidArgument", "held has other bytes than 0, 1 and 2");
  StripeDelta delta{stripe, whole, whole, {}};
  delta.events.resize(held.size());
  for (size_t i = 0; i < delta.events.size(); ++i) {
    memcpy(delta.events[i].key.bytes.data(), keys.data() + i * kKeyBytes, kKeyBytes);
    delta.events[i].tier = static_cast<TierKind>(held[i]);
  }
  return static_cast<int>(
      without_gil_if(true, [&] { return master.on_stripes(node, {&delta, 1}); }));
}

// Packs one node's block changes for the `Change` message of proto/kvstore.proto. `gone` means that
// the node has left the cluster.
py::tuple change_of(uint32_t node, bool gone, const std::vector<BlockEvent>& events) {
  std::string keys, held;
  keys.reserve(events.size() * kKeyBytes);
  for (const BlockEvent& event : events) {
    keys.append(reinterpret_cast<const char*>(event.key.bytes.data()), kKeyBytes);
    held += static_cast<char>(event.tier);
  }
  return py::make_tuple(node, gone, py::bytes(keys), py::bytes(held));
}

void bind_follower(py::module_& m) {
  py::class_<Follower, std::shared_ptr<Follower>>(m, "Follower")
      .def("take", [](Follower& self) -> py::object {
        const auto changes = self.take();
        if (!changes) return py::none();
        py::list all;
        for (const Follower::Change& change : *changes)
          all.append(change_of(change.node, change.gone, change.events));
        return all;
      });
}

py::dict member_to_python(const MemberStatus& member) {
  py::dict fields = to_python(member.state);
  const wire::ClusterNode& node = member.node;
  fields["number"] = node.number;
  fields["epoch"] = node.epoch;
  fields["address"] = shown(node.address);
  fields["host"] = shown(node.host);
  fields["capacity_bytes"] = node.capacity_bytes;
  fields["used_bytes"] = node.counts.used_bytes;
  fields["blocks"] = node.counts.blocks;
  fields["disk_bytes"] = node.counts.disk_bytes;
  fields["reported_s"] = static_cast<double>(member.reported_at) / 1e9;
  fields["suspect"] = node.suspect;
  fields["slow"] = member.slow;
  fields["absent"] = member.absent;
  fields["restarting"] = member.restarting;
  fields["release"] = shown(member.release);
  fields["wire"] = node.version;
  fields["disks_full"] = member.disks_full;
  fields["has_copy_work"] = member.has_copy_work;
  fields["restoring"] = member.restoring;
  fields["crash_seen_s"] = member.crash_seen_at
                               ? std::optional(static_cast<double>(*member.crash_seen_at) / 1e9)
                               : std::nullopt;
  add_outcomes(member.health, &fields);
  fields["blocks_to_repair"] = member.health.blocks_to_repair;
  fields["leaders"] = member.health.leaders;
  fields["keeps"] = node.keeps;
  fields["may_be_down"] = member.can_be_owed || !node.keeps;
  fields["revocations_seen"] = member.revocations_seen;
  return fields;
}

void bind_members(MasterClass& master) {
  master
      .def(py::init([](uint64_t seed, Nanos suspect_ns, Nanos repair_ns, Nanos strike_off_ns) {
             return std::make_shared<Master>(
                 seed, SilenceLimits{suspect_ns, repair_ns, strike_off_ns}, monotonic_now());
           }),
           py::arg("seed"), py::arg("suspect_ns") = SilenceLimits().suspect,
           py::arg("repair_ns") = SilenceLimits().lost,
           py::arg("strike_off_ns") = SilenceLimits().expiry)
      .def("join",
           [](Master& self, uint64_t epoch, std::string address, std::string host,
              uint64_t capacity_bytes) {
             return self
                 .join({{0, epoch, std::move(address), std::move(host), capacity_bytes, false, {}}},
                       monotonic_now())
                 .value()
                 .reply.node;
           })
      .def("forget", &Master::forget)
      .def("tick",
           [](Master& self) {
             std::vector<std::pair<NodeNumber, std::string>> expired;
             for (const wire::ClusterNode& node :
                  without_gil_if(true, [&] { return self.tick(monotonic_now()); }))
               expired.emplace_back(node.number, shown(node.address));
             return expired;
           })
      .def("members",
           [](const Master& self) {
             py::list all;
             for (const MemberStatus& member : self.members(monotonic_now()))
               all.append(member_to_python(member));
             return all;
           })
      .def("complaints",
           [](const Master& self) {
             const Nanos now = monotonic_now();
             wire::Complaints all = self.complaints.current(now);
             self.other_masters.add_complaints(&all, now);
             return py::make_tuple(all.unreachable, all.blocking, all.failed_removals,
                                   all.failing_puts, all.failing_loads);
           })
      .def("failed_removals", [](const Master& self) { return self.complaints.failed_removals(); })
      .def("member_changes", &Master::member_changes)
      .def("on_counts",
           [](Master& self, uint32_t node, uint64_t used_bytes, uint64_t blocks) {
             return self.on_counts(node, {used_bytes, blocks}, monotonic_now());
           })
      .def("place",
           [](const Master& self, const py::bytes& key, size_t replicas, const std::string& host) {
             return self.place(key_in(key), replicas, host, monotonic_now());
           })
      .def("replicate",
           [](Master& self, const py::bytes& keys, std::string node, uint8_t replicas) {
             const wire::Replicate request{keys_in(keys), std::move(node), replicas};
             const auto answer =
                 without_gil_if(true, [&] { return self.replicate(request, monotonic_now()); });
             return std::pair(answer.ordered, answer.refusal);
           });
}

void bind_membership(MasterClass& master) {
  master.def("await_membership", [](Master& self) { self.registry.await_store(); })
      .def("unheard_expired",
           [](Master& self, bool empties) {
             std::vector<std::string> addresses = self.registry.unheard_expired(empties);
             for (std::string& address : addresses) address = shown(std::move(address));
             return addresses;
           })
      .def("masters_heard_at", [](Master& self) { return self.other_masters.heard_at(); })
      .def("health_note", [](Master& self) { return py::bytes(self.registry.health_note()); })
      .def("set_health_note",
           [](Master& self, const std::string& note) { self.registry.set_health_note(note); })
      .def("membership_fd", [](Master& self) { return self.registry.event_fd(); })
      .def("take_membership_writes",
           [](Master& self) {
             const MemberRecords::Writes writes = self.registry.take_writes();
             py::dict values;
             for (const auto& [key, value] : writes.in_order)
               values[py::str(key)] = value ? py::object(py::bytes(*value)) : py::none();
             return py::make_tuple(writes.ticket, values);
           })
      .def("on_membership_read",
           [](Master& self, uint64_t ticket, const MemberRecords::Stored& stored, bool rewound) {
             return self.registry.on_read(ticket, stored, rewound, monotonic_now());
           })
      .def("on_membership_failure",
           [](Master& self, std::string error) { self.registry.on_failure(std::move(error)); });
}

// Python describes a node as (epoch, capacity in bytes, host, suspect). The epoch is an id that
// changes when the node restarts. A suspect node is unresponsive or is being drained.
using DescribedNode = std::tuple<uint64_t, uint64_t, std::string, bool>;
// Python describes a node's load as (seconds that an unused block survives, free bytes), or None.
using DescribedLoad = std::optional<std::pair<double, uint64_t>>;
std::vector<size_t> place_key(const py::bytes& key, const std::vector<DescribedNode>& nodes,
                              const std::string& host, const std::vector<DescribedLoad>& loads) {
  std::vector<Candidate> candidates;
  candidates.reserve(nodes.size());
  for (const auto& [epoch, bytes, at, suspect] : nodes) {
    candidates.push_back({epoch, bytes, host_id(at), suspect});
    if (candidates.size() > loads.size()) continue;
    const DescribedLoad& load = loads[candidates.size() - 1];
    if (load) candidates.back().load = {true, static_cast<Nanos>(load->first * 1e9), load->second};
  }
  return place(key_in(key), candidates, host_id(host));
}

void bind_blocks(MasterClass& master) {
  master
      .def("on_stripe", &on_stripe, py::arg("node"), py::arg("stripe"), py::arg("whole"),
           py::arg("keys"), py::arg("held"))
      .def(
          "match",
          [](const Master& self, const py::bytes& keys) {
            std::vector<std::pair<uint32_t, uint32_t>> runs;
            for (const NodeRun& run : self.index.match(keys_in(keys)))
              runs.emplace_back(run.node, run.blocks);
            return runs;
          },
          py::arg("keys"))
      .def(
          "locate",
          [](const Master& self, const py::bytes& keys) {
            std::vector<std::pair<std::vector<uint32_t>, uint32_t>> found;
            for (Holders& each : self.index.locate(keys_in(keys), false))
              found.emplace_back(std::move(each.nodes), each.on_disk);
            return found;
          },
          py::arg("keys"))
      .def("settled", [](const Master& self) { return self.settled(monotonic_now()); })
      .def("follow", &Master::follow)
      .def(
          "list_table",
          [](const Master& self, size_t table) {
            std::map<uint32_t, std::vector<BlockEvent>> by_node;
            for (const auto& [key, found] : self.index.list(table)) {
              const size_t in_memory = found.nodes.size() - found.on_disk;
              for (size_t i = 0; i < found.nodes.size(); ++i)
                by_node[found.nodes[i]].push_back(
                    {key, i < in_memory ? TierKind::kMemory : TierKind::kDisk});
            }
            py::list all;
            for (const auto& [node, events] : by_node) all.append(change_of(node, false, events));
            return all;
          },
          py::arg("table"))
      .def("namespaces",
           [](Master& self) {
             py::list all;
             for (const Namespaces::Known& known : self.namespaces.list()) {
               all.append(py::make_tuple(py::bytes(known.digest), py::bytes(known.record),
                                         known.version, known.nodes, known.behind));
             }
             return all;
           })
      .def("matched",
           [](const Master& self) {
             const auto [requested, hits] = self.matched_here();
             return py::make_tuple(requested, hits);
           })
      .def("usage", [](const Master& self) {
        const IndexUsage usage = self.index.usage();
        return py::make_tuple(usage.keys, usage.bytes);
      });
}

}  // namespace

// Converts a node's state to a dict. Old nodes (protocol version 1) do not report `eviction_age_s`,
// so it is None for them.
py::dict to_python(const wire::NodeState& state) {
  py::dict fields, copied;
  const double age_s = static_cast<double>(state.load.eviction_age) / 1e9;
  fields["eviction_age_s"] = state.load.known ? std::optional(age_s) : std::nullopt;
  fields["free_bytes"] = state.load.free_bytes;
  fields["draining"] = state.load.draining;
  fields["short_blocks"] = state.under_replicated_blocks;
  fields["disk_capacity_bytes"] = state.disk_capacity_bytes;
  fields["disks_off"] = state.disks_off;
  for (size_t i = 0; i < wire::kCopyReasons; ++i)
    copied[wire::kCopyReasonNames[i]] = state.copied_bytes[i];
  fields["copied_bytes"] = copied;
  return fields;
}

void add_outcomes(const wire::NodeHealth& health, py::dict* fields) {
  const wire::Outcomes& recent = health.recent;
  (*fields)["recent"] =
      py::dict(py::arg("stored") = recent.stored, py::arg("refused") = recent.refused,
               py::arg("dropped") = recent.dropped, py::arg("demoted") = recent.demoted,
               py::arg("not_demoted") = recent.not_demoted, py::arg("corrupt") = recent.corrupt);
  (*fields)["busy_bytes"] = health.busy_bytes;
  (*fields)["puts_failing"] = health.puts_failing;
  (*fields)["loads_failing"] = health.loads_failing;
}

void bind_master(py::module_& m) {
  m.def("place", &place_key, py::arg("key"), py::arg("nodes"), py::arg("host"),
        py::arg("loads") = std::vector<DescribedLoad>());
  m.attr("INDEX_TABLES") = Index::kTables;
  bind_follower(m);
  MasterClass master(m, "Master");
  bind_members(master);
  bind_membership(master);
  bind_blocks(master);
  bind_tenants(m, master);
}

}  // namespace kvstore
