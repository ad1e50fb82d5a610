// The SSD tier's journal (kvstore/journal.py): what it is to write, and what it has found.
#include <pybind11/stl.h>

#include <map>
#include <optional>
#include <string>

#include "python/bindings.h"

namespace kvstore {
namespace {

namespace py = pybind11;

Regions& ssd_of(Node& node) {
  if (node.ssd() == nullptr) raise_error("InvalidArgument", "this node has no SSD tier");
  return *node.ssd();
}

Nanos until(int64_t timeout_ns) { return later(monotonic_now(), timeout_ns); }

// (number, changes as (key, value or None))
py::tuple news(Node& node, int64_t timeout_ns) {
  Regions& ssd = ssd_of(node);
  const Regions::News told = without_gil_if(true, [&] { return ssd.news(until(timeout_ns)); });
  py::list changes;
  for (const JournalChange& change : told.changes) {
    py::object value = py::none();
    if (change.value) value = py::bytes(*change.value);
    changes.append(py::make_tuple(py::bytes(change.key), value));
  }
  return py::make_tuple(told.number, changes);
}

// (life, [(position, offset, key, namespace, version, length, text)]); None: damaged, or of another
// format
py::object read_region(const std::string& bytes) {
  RegionTable table;
  if (!table.decode(bytes)) return py::none();
  py::list blocks;
  for (const RegionTable::Line& line : table.lines) {
    const DiskRecord& record = line.record;
    const auto* const key = reinterpret_cast<const char*>(record.key.bytes.data());
    blocks.append(py::make_tuple(line.position, line.offset, py::bytes(key, kKeyBytes),
                                 py::bytes(*record.space), record.version, record.length,
                                 py::bytes(record.text)));
  }
  return py::make_tuple(table.life, blocks);
}

}  // namespace

void bind_disk(py::module_& m, NodeClass& node) {
  m.def("read_region", &read_region);
  node.def("ssd_news", &news)
      .def("ssd_words",
           [](Node& self, int64_t timeout_ns) {
             return without_gil_if(true, [&] { return ssd_of(self).words(until(timeout_ns)); });
           })
      .def("ssd_journaled",
           [](Node& self, uint64_t number) {
             without_gil_if(true, [&] { ssd_of(self).journaled(number); });
           })
      .def("ssd_restore",
           [](Node& self, const std::map<std::string, std::string>& table) {
             return without_gil_if(true, [&] { return self.blocks().restore_ssd(table); });
           })
      .def("ssd_save",
           [](Node& self, int64_t timeout_ns) {
             without_gil_if(true, [&] { self.demote_all(until(timeout_ns)); });
           })
      .def("ssd_hold_back", [](Node& self) { ssd_of(self).hold_back(); })
      .def("ssd_close", [](Node& self) { ssd_of(self).close(); })
      .def("ssd_wake", [](Node& self) { ssd_of(self).wake(); })
      .def("ssd_way", [](Node& self) { return ssd_of(self).name(); });
}

}  // namespace kvstore
