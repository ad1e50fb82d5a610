// This file holds the bindings for key hashing and checksums. Most checks here only prevent buffer
// overruns, because kvstore/keys.py has already validated the input.

#include <pybind11/pybind11.h>
#include <pybind11/stl.h>

#include <array>
#include <cstring>
#include <limits>
#include <optional>
#include <string>
#include <string_view>
#include <vector>

#include "python/bindings.h"
#include "python/bindings_arrays.h"
#include "values/chain.h"
#include "values/copy_loop.h"
#include "values/crc32c.h"
#include "values/sha256.h"

namespace py = pybind11;

namespace kvstore {
namespace {

// Inputs of these sizes take about 50 us to hash or checksum. We keep the GIL for smaller inputs,
// because reacquiring it can take 5 ms.
constexpr size_t kLongHashBytes = size_t{64} << 10;
constexpr size_t kLongChecksumBytes = size_t{1} << 20;

// Returns the items of a contiguous one-dimensional array without copying them.
template <typename Item>
std::span<const Item> items_of(const py::buffer_info& array, const char* name) {
  const bool plain = array.ndim == 1 && array.itemsize == sizeof(Item) &&
                     (array.size < 2 || array.strides[0] == array.itemsize) &&
                     reinterpret_cast<uintptr_t>(array.ptr) % alignof(Item) == 0;
  if (!plain) {
    raise_error("InvalidArgument", std::string(name) + " must be one contiguous row of " +
                                       std::to_string(sizeof(Item)) + "-byte integers");
  }
  return {static_cast<const Item*>(array.ptr), static_cast<size_t>(array.size)};
}

ChainHash chain_hash(const py::bytes& hash) {
  const auto bytes = static_cast<std::string_view>(hash);
  ChainHash result;
  if (bytes.size() != result.size()) {
    raise_error("InvalidArgument",
                "a chain starts from 28 bytes, not " + std::to_string(bytes.size()));
  }
  std::memcpy(result.data(), bytes.data(), result.size());
  return result;
}

// Allocates `count` keys, and calls `fill` to compute them. Releases the GIL for large inputs.
template <typename Fill>
py::bytes new_keys(size_t count, size_t bytes_hashed, Fill&& fill) {
  PyObject* bytes = PyBytes_FromStringAndSize(nullptr, static_cast<Py_ssize_t>(count * kKeyBytes));
  if (bytes == nullptr) throw py::error_already_set();
  const auto room = py::reinterpret_steal<py::bytes>(bytes);
  const std::span keys(reinterpret_cast<BlockKey*>(PyBytes_AS_STRING(bytes)), count);
  without_gil_if(bytes_hashed >= kLongHashBytes, [&] { fill(keys); });
  return room;
}

py::bytes chain_keys_of(const py::bytes& parent, const py::buffer& tokens, size_t block_tokens,
                        const std::optional<py::list>& extra, uint16_t rank, uint16_t world_size) {
  const py::buffer_info array = tokens.request();
  const auto row = items_of<uint32_t>(array, "tokens");
  const ChainHash start = chain_hash(parent);
  if (block_tokens == 0) raise_error("InvalidArgument", "block_tokens is 0");
  const size_t count = row.size() / block_tokens;

  // Copying the `extra` list into a tuple keeps its elements alive even if another thread changes
  // the list.
  py::tuple held;
  std::vector<std::string_view> more;
  size_t bytes = count * (block_tokens * sizeof(uint32_t) + 64);
  if (extra) {
    held = py::tuple(*extra);
    if (held.size() != count) raise_error("InvalidArgument", "extra needs one item per block");
    for (const py::handle item : held) {
      more.push_back(item.is_none() ? std::string_view() : item.cast<std::string_view>());
      bytes += more.back().size();
    }
  }
  return new_keys(count, bytes, [&](std::span<BlockKey> keys) {
    chain_keys(start, row, block_tokens, more, Shard{rank, world_size}, keys);
  });
}

py::bytes id_keys_of(const py::bytes& root, const py::buffer& ids, uint16_t rank,
                     uint16_t world_size) {
  const py::buffer_info array = ids.request();
  const auto row = items_of<uint64_t>(array, "ids");
  const ChainHash start = chain_hash(root);
  return new_keys(row.size(), row.size() * 64, [&](std::span<BlockKey> keys) {
    id_keys(start, row, Shard{rank, world_size}, keys);
  });
}

// Returns the bytes of a text key, which is either a bytes object or a str encoded as UTF-8.
std::string_view name_of(const py::handle& name) {
  Py_ssize_t bytes = 0;
  const char* text = nullptr;
  if (PyUnicode_Check(name.ptr())) {
    text = PyUnicode_AsUTF8AndSize(name.ptr(), &bytes);
    if (text == nullptr) throw py::error_already_set();
  } else if (PyBytes_Check(name.ptr())) {
    text = PyBytes_AS_STRING(name.ptr());
    bytes = PyBytes_GET_SIZE(name.ptr());
  } else {
    raise_error("InvalidArgument",
                std::string("a text key is str or bytes, not ") + Py_TYPE(name.ptr())->tp_name);
  }
  if (bytes < 1 || static_cast<size_t>(bytes) > kTextKeyBytesMax) {
    raise_error("InvalidArgument", "a text key has 1 to " + std::to_string(kTextKeyBytesMax) +
                                       " bytes, not " + std::to_string(bytes));
  }
  return {text, static_cast<size_t>(bytes)};
}

py::bytes text_keys_of(const py::bytes& root, const py::list& names, uint16_t rank,
                       uint16_t world_size) {
  const py::tuple held(names);  // The tuple keeps the names alive even if the list is changed.
  std::vector<std::string_view> texts;
  texts.reserve(held.size());
  size_t bytes = 0;
  for (const py::handle name : held) {
    texts.push_back(name_of(name));
    bytes += texts.back().size() + 64;
  }
  const ChainHash start = chain_hash(root);
  return new_keys(texts.size(), bytes, [&](std::span<BlockKey> keys) {
    text_keys(start, texts, Shard{rank, world_size}, keys);
  });
}

// kItemName is the word that error messages use for an integer of type `Item`.
template <typename Item>
constexpr const char* kItemName = nullptr;
template <>
constexpr const char* kItemName<uint32_t> = "token";
template <>
constexpr const char* kItemName<uint64_t> = "id";

template <typename Item>
[[noreturn]] void refuse_item(size_t position, py::handle item) {
  const std::string shown = show(item);
  const std::string name = kItemName<Item>;
  raise_error("InvalidArgument", name + " " + std::to_string(position) + " is " + shown + " (" +
                                     Py_TYPE(item.ptr())->tp_name + "); " + name +
                                     "s are integers from 0 to " +
                                     std::to_string(std::numeric_limits<Item>::max()));
}

// Converts any object with __index__ to an Item. Booleans are rejected, since True is not a token
// id.
template <typename Item>
Item item_of(size_t position, PyObject* item) {
  py::object number;
  if (!PyLong_CheckExact(item)) {
    // NumPy's bool needs its own check, because it has an __index__ before NumPy 2.3.
    const bool is_bool =
        PyBool_Check(item) || std::string_view(Py_TYPE(item)->tp_name).starts_with("numpy.bool");
    if (!is_bool) number = py::reinterpret_steal<py::object>(PyNumber_Index(item));
    if (PyErr_Occurred() && !PyErr_ExceptionMatches(PyExc_TypeError)) throw py::error_already_set();
    PyErr_Clear();
    if (!number) refuse_item<Item>(position, item);
  }
  const unsigned long long value = PyLong_AsUnsignedLongLong(number ? number.ptr() : item);
  const bool out_of_range = value == ~0ull && PyErr_Occurred();
  PyErr_Clear();
  if (out_of_range || value > std::numeric_limits<Item>::max()) refuse_item<Item>(position, item);
  return static_cast<Item>(value);
}

// Packs a list of Python integers into a C array. NumPy is not used, because it is slow for long
// lists and would accept True as a token id.
template <typename Item>
py::bytes pack(const py::object& list) {
  const auto items =
      py::reinterpret_steal<py::object>(PySequence_Fast(list.ptr(), "pass a list of integers"));
  if (!items) throw py::error_already_set();
  std::vector<Item> row;
  row.reserve(static_cast<size_t>(PySequence_Fast_GET_SIZE(items.ptr())));
  for (Py_ssize_t i = 0; i < PySequence_Fast_GET_SIZE(items.ptr()); ++i) {
    PyObject* item = PySequence_Fast_GET_ITEM(items.ptr(), i);
    if (PyLong_CheckExact(item)) {
      row.push_back(item_of<Item>(row.size(), item));
    } else {
      // An element's __index__ method can run Python code that modifies the list. We therefore hold
      // a reference to the element, and reread the list's size in every iteration.
      const auto held = py::reinterpret_borrow<py::object>(item);
      row.push_back(item_of<Item>(row.size(), held.ptr()));
    }
  }
  return {reinterpret_cast<const char*>(row.data()), row.size() * sizeof(Item)};
}

py::bytes sha256_of(const py::bytes& data) {
  const auto bytes = static_cast<std::string_view>(data);
  const Sha256Digest digest = without_gil_if(bytes.size() >= kLongHashBytes,
                                             [&] { return sha256(bytes.data(), bytes.size()); });
  return {reinterpret_cast<const char*>(digest.data()), digest.size()};
}

uint32_t crc32c_of(const py::buffer& data, uint32_t crc) {
  Py_buffer view;
  if (PyObject_GetBuffer(data.ptr(), &view, PyBUF_SIMPLE) != 0) throw py::error_already_set();
  without_gil_if(static_cast<size_t>(view.len) >= kLongChecksumBytes,
                 [&] { crc = crc32c(crc, view.buf, static_cast<size_t>(view.len)); });
  PyBuffer_Release(&view);
  return crc;
}

}  // namespace

void bind_keys(py::module_& m) {
  m.def("chain_keys", &chain_keys_of, py::arg("parent"), py::arg("tokens"), py::arg("block_tokens"),
        py::arg("extra"), py::arg("rank"), py::arg("world_size"));
  m.def("id_keys", &id_keys_of, py::arg("root"), py::arg("ids"), py::arg("rank"),
        py::arg("world_size"));
  m.def("text_keys", &text_keys_of, py::arg("root"), py::arg("names"), py::arg("rank"),
        py::arg("world_size"));
  m.def("pack_tokens", &pack<uint32_t>, py::arg("tokens"));
  m.def("pack_ids", &pack<uint64_t>, py::arg("ids"));
  m.def("sha256", &sha256_of, py::arg("data"));
  m.def("crc32c", &crc32c_of, py::arg("data"), py::arg("crc") = 0);
  m.def("sha256_path", &sha256_path);
  m.def("crc32c_path", &crc32c_path);
  if (copy_loop_name() == nullptr)
    throw py::import_error(
        "KVSTORE_COPY_LOOP must be streaming or cached, or avx512 on a CPU with AVX-512 and "
        "VPCLMULQDQ");
  m.def("copy_loop", &copy_loop_name);
}

}  // namespace kvstore
