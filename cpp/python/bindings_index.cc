// The master's directory as Python sees it.
#include <pybind11/stl.h>

#include <algorithm>
#include <map>
#include <string>
#include <string_view>
#include <vector>

#include "client/link.h"
#include "client/route.h"
#include "index/directory.h"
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

// 0: taken; 1: no such node; 2: the stripe was never told whole.
int take(Directory& directory, uint32_t node, uint32_t stripe, bool whole, std::string_view keys,
         std::string_view held) {
  if (stripe >= kStripes || keys.size() != held.size() * kKeyBytes)
    raise_error("InvalidArgument", "no such stripe, or keys and held differ in number");
  if (held.find_first_not_of(std::string_view("\0\1\2", 3)) != std::string_view::npos)
    raise_error("InvalidArgument", "held has other bytes than 0, 1 and 2");
  StripeNews news{stripe, whole, whole, std::vector<BlockEvent>(held.size())};
  for (size_t i = 0; i < news.events.size(); ++i) {
    memcpy(news.events[i].key.bytes.data(), keys.data() + i * kKeyBytes, kKeyBytes);
    news.events[i].tier = static_cast<TierKind>(held[i]);
  }
  return static_cast<int>(without_gil_if(true, [&] { return directory.take(node, {&news, 1}); }));
}

// A single node, as a master would describe it.
void take_node(const std::string& address, const wire::UsageIs& usage, wire::NodesAre* answer) {
  const auto count = [&](std::string_view name) {
    const auto at = std::ranges::find(usage.counts, name, &wire::Count::name);
    return at == usage.counts.end() ? 0 : at->value;
  };
  wire::ClusterNode& node = answer->nodes.emplace_back();
  node.address = address;
  node.capacity_bytes = count("pool_bytes");
  node.counts = {count("taken_bytes"), count("slots"), count("requested"), count("hits"),
                 count("ssd_bytes")};
  node.counts.disk_id = count("ssd_capacity_bytes") + count("ssd_disks") > 0 ? 1 : 0;
  node.counts.disk_on = count("ssd_on") > 0;
  answer->states.emplace_back().disk_capacity_bytes = count("ssd_capacity_bytes");
  answer->states.back().disks_off = static_cast<uint32_t>(count("ssd_disks_off"));
  answer->keys = node.counts.blocks;
  answer->requested = node.counts.requested;
  answer->hits = node.counts.hits;
}

// What a master says of its cluster, for whoever looks at it; or a node of itself.
py::tuple nodes_at(const std::string& master, const std::string& token, int64_t timeout_ns,
                   bool with_map) {
  std::string error;
  const auto address = Address::parse(master, &error);
  if (!address) raise_error("InvalidArgument", error);
  const Link::Wanted wanted = Link::without_namespace(*address, Token(token));
  wire::NodesAre answer;
  const Interruptible here;
  wire::UsageIs usage;
  uint64_t epoch = 0;
  const bool heard = without_gil_if(true, [&] {
    Io failed = Io::kDone;
    const Patience patience{monotonic_now() + timeout_ns, nullptr};
    const auto link = Link::open(wanted, patience, &failed, &error);
    if (link == nullptr) return false;
    error = "it does not answer";
    epoch = link->welcome().epoch;
    if (link->welcome().master) return link->ask(wire::Nodes{}, &answer, patience) == Io::kDone;
    return link->ask(wire::Usage{}, &usage, patience) == Io::kDone;
  });
  if (!heard) raise_error("NodeUnavailable", "no master or node at " + master + ": " + error);
  if (!usage.counts.empty()) take_node(master, usage, &answer);
  py::list nodes;
  for (const wire::ClusterNode& node : answer.nodes) {
    const auto at = std::ranges::find(answer.states, node.number, &wire::NodeState::number);
    const wire::NodeState state = at == answer.states.end() ? wire::NodeState{} : *at;
    py::dict fields = to_python(state);
    fields["number"] = node.number;
    fields["address"] = shown(node.address);
    const auto dialled = dial_address(node.address, state.route, *address);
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
    fields["suspect"] = node.suspect && !state.load.draining;
    nodes.append(fields);
  }
  py::dict sums;
  sums["keys"] = answer.keys;
  sums["index_bytes"] = answer.index_bytes;
  sums["requested"] = answer.requested;
  sums["hits"] = answer.hits;
  if (with_map) {
    sums["epoch"] = epoch;
    sums["map_version"] = answer.map_version;
  }
  return py::make_tuple(nodes, sums);
}

// Raises a namespace's fence at these nodes (values/fence.h). It first brings all of them to
// the highest version, since another client may be halfway through. Each node is its address, and
// whether it is passed over if nobody listens there.
void raise_fence(const std::vector<std::pair<std::string, bool>>& nodes, const std::string& token,
                 const std::string& record, int64_t timeout_ns) {
  std::string error;
  const Interruptible here;
  const bool raised = without_gil_if(true, [&] {
    const Patience patience{monotonic_now() + timeout_ns};
    std::vector<std::unique_ptr<Link>> links;
    for (const auto& [node, may_be_dead] : nodes) {
      const auto address = Address::parse(node, &error);
      if (!address) return false;
      Link::Wanted wanted = Link::without_namespace(*address, Token(token));
      wanted.hello.record = record;
      Io failed = Io::kDone;
      auto link = Link::open(wanted, patience, &failed, &error);
      if (link == nullptr && !(may_be_dead && error.ends_with(errno_text(ECONNREFUSED))))
        return false;
      if (link != nullptr && link->version() >= 3) links.push_back(std::move(link));
    }
    uint32_t highest = 1;
    const auto raise_to = [&](uint32_t version) {
      return std::ranges::all_of(links, [&](const auto& link) {
        wire::Cleared cleared;
        error = shown(link->peer()) + " does not answer";
        const Io io = link->ask(wire::Clear{version, true}, &cleared, patience);
        highest = std::max(highest, cleared.namespace_version);
        return io == Io::kDone && cleared.lasts;
      });
    };
    if (!raise_to(1)) return false;  // It only reads the versions.
    const uint32_t from = highest;
    return raise_to(from) && raise_to(from + 1) && raise_to(from + 2) && raise_to(from + 3);
  });
  if (!raised) raise_error("NodeUnavailable", error);
}

// (node, gone, keys, held): as in proto/kvstore.proto, `Change`.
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

void bind_members(DirectoryClass& directory) {
  directory
      .def(py::init([](uint64_t seed, int64_t repair_ns) {
             return std::make_shared<Directory>(seed, monotonic_now(), repair_ns);
           }),
           py::arg("seed"), py::arg("repair_ns") = Planner::kRepairAfter)
      .def(
          "admit",
          [](Directory& self, uint32_t number, uint64_t epoch, const std::string& address,
             const std::string& host, uint64_t capacity_bytes, bool suspect) {
            self.admit({number, epoch, address, host, capacity_bytes, suspect}, monotonic_now());
          },
          py::arg("number"), py::arg("epoch"), py::arg("address"), py::arg("host"),
          py::arg("capacity_bytes"), py::arg("suspect"))
      .def("forget", &Directory::forget, py::arg("number"))
      .def("take_joining",
           [](Directory& self) {
             py::list joining;
             for (const auto& [name, node] : self.take_joining()) {
               joining.append(py::make_tuple(name, node.epoch, shown(node.address),
                                             shown(node.host), node.capacity_bytes));
             }
             return joining;
           })
      .def("take_leaving", &Directory::take_leaving)
      .def("answer", &Directory::answer, py::arg("name"), py::arg("number"))
      .def("event_fd", &Directory::event_fd)
      .def("heard",
           [](const Directory& self) {
             py::list heard;
             for (const Member& node : self.members()) {
               heard.append(py::make_tuple(node.number, static_cast<double>(node.heard) / 1e9,
                                           node.counts.used_bytes, node.counts.blocks));
             }
             return heard;
           })
      .def(
          "hear",
          [](Directory& self, uint32_t node, uint64_t used_bytes, uint64_t blocks) {
            return self.hear(node, {used_bytes, blocks, 0, 0, 0}, monotonic_now());
          },
          py::arg("node"), py::arg("used_bytes"), py::arg("blocks"));
}

void bind_copies(DirectoryClass& directory) {
  directory.def("plan", [](Directory& self) { self.planner().tick(monotonic_now()); })
      .def("states",
           [](const Directory& self) {
             py::dict states;
             for (const wire::NodeState& state : self.states())
               states[py::int_(state.number)] = to_python(state);
             return states;
           })
      .def("slow_nodes", [](const Directory& self) { return self.slow_nodes(monotonic_now()); })
      .def("disk_bytes",
           [](const Directory& self) {
             std::map<uint32_t, uint64_t> bytes;
             for (const Member& node : self.members()) bytes[node.number] = node.counts.disk_bytes;
             return bytes;
           })
      .def(
          "replicate",
          [](Directory& self, const py::bytes& keys, std::string node, uint8_t replicas) {
            const wire::Replicate request{keys_in(keys), std::move(node), replicas};
            const auto answer =
                without_gil_if(true, [&] { return self.planner().replicate(request); });
            return std::pair(answer.ordered, answer.refusal);
          },
          py::arg("keys"), py::arg("node"), py::arg("replicas"));
}

// A node is (epoch, capacity_bytes, host, suspect); its load is (age in seconds, free bytes) or None.
using DescribedNode = std::tuple<uint64_t, uint64_t, std::string, bool>;
using DescribedLoad = std::optional<std::pair<double, uint64_t>>;
std::vector<size_t> place_key(const py::bytes& key, const std::vector<DescribedNode>& nodes,
                              const std::string& host, const std::vector<DescribedLoad>& loads) {
  const std::vector<BlockKey> keys = keys_in(key);
  if (keys.size() != 1) raise_error("InvalidArgument", "a placement is for one key");
  std::vector<Candidate> candidates;
  candidates.reserve(nodes.size());
  for (const auto& [epoch, bytes, at, suspect] : nodes) {
    candidates.push_back({epoch, bytes, host_id(at), suspect});
    if (candidates.size() > loads.size()) continue;
    const DescribedLoad& load = loads[candidates.size() - 1];
    if (load) candidates.back().load = {true, static_cast<Nanos>(load->first * 1e9), load->second};
  }
  return place(keys.front(), candidates, host_id(host));
}

void bind_blocks(DirectoryClass& directory) {
  directory
      .def("take", &take, py::arg("node"), py::arg("stripe"), py::arg("whole"), py::arg("keys"),
           py::arg("held"))
      .def(
          "match",
          [](const Directory& self, const py::bytes& keys) {
            std::vector<std::pair<uint32_t, uint32_t>> runs;
            for (const NodeRun& run : self.index().match(keys_in(keys)))
              runs.emplace_back(run.node, run.blocks);
            return runs;
          },
          py::arg("keys"))
      .def(
          "locate",
          [](const Directory& self, const py::bytes& keys) {
            std::vector<std::pair<std::vector<uint32_t>, uint32_t>> found;
            for (Holders& each : self.index().locate(keys_in(keys), false))
              found.emplace_back(std::move(each.nodes), each.on_disk);
            return found;
          },
          py::arg("keys"))
      .def("sweep", &Directory::sweep)
      .def("settled", [](const Directory& self) { return self.settled(monotonic_now()); })
      .def("follow", &Directory::follow)
      .def(
          "list_table",
          [](const Directory& self, size_t table) {
            std::map<uint32_t, std::vector<BlockEvent>> by_node;
            for (const auto& [key, found] : self.index().list(table)) {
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
           [](Directory& self) {
             py::list all;
             for (const Namespaces::Known& known : self.namespaces().list()) {
               all.append(py::make_tuple(py::bytes(known.digest), py::bytes(known.record),
                                         known.version, known.nodes, known.behind));
             }
             return all;
           })
      .def("matched",
           [](const Directory& self) { return py::make_tuple(self.requested(), self.hits()); })
      .def("matched_in_cluster",
           [](const Directory& self) {
             const auto [requested, hits] = self.matched_in_cluster(monotonic_now());
             return py::make_tuple(requested, hits);
           })
      .def("usage", [](const Directory& self) {
        const IndexUsage usage = self.index().usage();
        return py::make_tuple(usage.keys, usage.bytes);
      });
}

}  // namespace

// A node of wire 1 has no age.
py::dict to_python(const wire::NodeState& state) {
  py::dict fields, copied;
  const double age_s = static_cast<double>(state.load.eviction_age) / 1e9;
  fields["eviction_age_s"] = state.load.known ? std::optional(age_s) : std::nullopt;
  fields["free_bytes"] = state.load.free_bytes;
  fields["draining"] = state.load.draining;
  fields["short_blocks"] = state.short_blocks;
  fields["disk_capacity_bytes"] = state.disk_capacity_bytes;
  fields["disks_off"] = state.disks_off;
  for (size_t i = 0; i < wire::kCopyReasons; ++i)
    copied[wire::kCopyReasonNames[i]] = state.copied_bytes[i];
  fields["copied_bytes"] = copied;
  return fields;
}

void bind_index(py::module_& m) {
  m.def("nodes_at", &nodes_at, py::arg("master"), py::arg("token"), py::arg("timeout_ns"),
        py::arg("with_map") = false);
  m.def("raise_fence", &raise_fence, py::arg("nodes"), py::arg("token"), py::arg("record"),
        py::arg("timeout_ns"));
  m.def("place", &place_key, py::arg("key"), py::arg("nodes"), py::arg("host"),
        py::arg("loads") = std::vector<DescribedLoad>());
  m.attr("INDEX_TABLES") = Index::kTables;
  bind_follower(m);
  DirectoryClass directory(m, "Directory");
  bind_members(directory);
  bind_copies(directory);
  bind_blocks(directory);
  bind_tenants(m, directory);
}

}  // namespace kvstore
