// These bindings connect the SSD tier to its journal (kvstore/journal.py). Python uses them to
// fetch the changes that it must write to the journal, and to restore the tier at startup.
#include <pybind11/stl.h>

#include <map>
#include <optional>
#include <string>

#include "memory/host_limits.h"
#include "python/bindings.h"
#include "server/server.h"

namespace kvstore {
namespace {

namespace py = pybind11;

Disks& ssd_of(Node& node) {
  if (node.ssd() == nullptr) raise_error("InvalidArgument", "this node has no SSD tier");
  return *node.ssd();
}

Nanos until(int64_t timeout_ns) { return later(monotonic_now(), timeout_ns); }

// Waits for a disk's next journal batch, and returns (batch number, [(key, value or None)]).
py::tuple batch(Node& node, size_t disk, int64_t timeout_ns) {
  Regions& ssd = ssd_of(node).disk(disk);
  const Regions::JournalBatch pending =
      without_gil_if(true, [&] { return ssd.next_batch(until(timeout_ns)); });
  py::list changes;
  for (const JournalChange& change : pending.changes) {
    py::object value = py::none();
    if (change.value) value = py::bytes(*change.value);
    changes.append(py::make_tuple(py::bytes(change.key), value));
  }
  return py::make_tuple(pending.number, changes);
}

// Decodes the list of blocks stored in one region of an SSD. Returns None if the bytes are corrupt
// or have an unknown format.
py::object read_region(const std::string& bytes) {
  RegionTable table;
  if (!table.decode(bytes)) return py::none();
  py::list blocks;
  for (const RegionTable::Line& line : table.lines) {
    const BlockRecord& record = line.record;
    const auto* const key = reinterpret_cast<const char*>(record.key.bytes.data());
    blocks.append(py::make_tuple(line.position, line.offset, py::bytes(key, kKeyBytes),
                                 py::bytes(*record.space), record.version, record.length,
                                 py::bytes(record.text), line.fragment.id,
                                 line.fragment.block_length));
  }
  return py::make_tuple(table.generation, blocks);
}

std::vector<std::string> folders(Node& node) {
  const Disks& ssd = ssd_of(node);
  std::vector<std::string> opened(ssd.size());
  for (size_t disk = 0; disk < ssd.size(); ++disk) opened[disk] = ssd.disk(disk).folder();
  return opened;
}

// Decides which SSDs keep their blocks after a restart. For each SSD, it returns the decision, the
// index of the SSD's journal (or None), and the batch size to use with restore().
py::list begin_restore(Node& node, const std::vector<std::optional<JournalTable>>& heads) {
  if (heads.size() != ssd_of(node).size())
    raise_error("InvalidArgument", "give one table per disk");
  constexpr const char* kNames[] = {"kept", "moved", "refused", "stale", "left out"};
  py::list outcomes;
  for (const auto& [outcome, journal, step] :
       without_gil_if(true, [&] { return node.ssd_tier()->begin_restore(node.blocks(), heads); }))
    outcomes.append(py::make_tuple(kNames[static_cast<size_t>(outcome)], journal, step));
  return outcomes;
}

// Restores the blocks in some regions of a disk.
//
// The caller must pass disk regions in whole batches, for example regions 0 to 7 if the batch size
// is 8. begin_restore() returns the batch size.
void restore(Node& node, size_t disk, const std::map<std::string, py::buffer>& given) {
  if (disk >= ssd_of(node).size()) raise_error("InvalidArgument", "there is no such disk");
  std::vector<py::buffer_info> views;
  RegionLines lines;
  for (const auto& [key, value] : given) {
    const py::buffer_info& view = views.emplace_back(value.request());
    lines[key] = {static_cast<const char*>(view.ptr), static_cast<size_t>(view.size)};
  }
  without_gil_if(true, [&] { node.ssd_tier()->restore(node.blocks(), disk, lines); });
}

}  // namespace

void bind_disk(py::module_& m, NodeClass& node) {
  m.def("read_region", &read_region);
  m.def("usable_cpus", [](const std::string& root) { return HostLimits(root).cpus(); });
  m.def("default_threads", [](unsigned cpus, size_t disks) {
    const ServerThreads threads = default_threads(cpus, disks);
    return std::pair(threads.io, threads.slow);
  });
  node.def("ssd_journal_batch", &batch)
      .def("ssd_words",
           [](Node& self, size_t disk, int64_t timeout_ns) {
             return without_gil_if(
                 true, [&] { return ssd_of(self).disk(disk).words(until(timeout_ns)); });
           })
      .def("ssd_journaled",
           [](Node& self, size_t disk, uint64_t number) {
             without_gil_if(true, [&] { ssd_of(self).disk(disk).journaled(number); });
           })
      .def("ssd_journal_failed",
           [](Node& self, size_t disk) { ssd_of(self).disk(disk).journal_failed(); })
      .def("ssd_folders", &folders)
      .def("dead_disks", &Node::dead_disks)
      .def("ssd_missing", [](Node& self) { return ssd_of(self).missing(); })
      .def("ssd_begin_restore", &begin_restore)
      .def("ssd_restore", &restore)
      .def("ssd_end_restore",
           [](Node& self) {
             ssd_of(self);  // This call raises if the node has no SSD tier.
             without_gil_if(true, [&] {
               self.ssd_tier()->end_restore(self.blocks(), self.promoter(), self.warm_restart());
             });
           })
      .def("ssd_save",
           [](Node& self, int64_t timeout_ns) {
             ssd_of(self);  // This call raises if the node has no SSD tier.
             uint64_t lost_pins = 0;
             without_gil_if(true, [&] {
               self.prefetcher().stop();
               lost_pins =
                   self.ssd_tier()->save(self.blocks(), self.away_for() > 0, until(timeout_ns));
             });
             return lost_pins;
           })
      .def("ssd_hold_back",
           [](Node& self) {
             ssd_of(self);  // This call raises if the node has no SSD tier.
             self.ssd_tier()->hold_back();
           })
      .def("ssd_close", [](Node& self) { ssd_of(self).close(); })
      .def("ssd_wake", [](Node& self) { ssd_of(self).wake(); })
      .def("ssd_way", [](Node& self) { return ssd_of(self).name(); });
}

}  // namespace kvstore
