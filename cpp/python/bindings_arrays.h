// These classes locate the memory of a Python array, tensor or buffer, and keep it alive.
// Everything in this header requires the GIL.
#pragma once

#include <pybind11/pybind11.h>

#include <array>
#include <cstdint>
#include <deque>
#include <memory>
#include <optional>
#include <span>
#include <string>
#include <string_view>
#include <vector>

#include "memory/block_memory.h"
#include "python/bindings_device.h"

namespace kvstore {

// Raises `kvstore.errors.<class_name>(message)`.
[[noreturn]] void raise_error(const char* class_name, const std::string& message);
// Returns repr(value), truncated for use in an error message.
std::string show(pybind11::handle value);

// ArrayView describes an array's memory. The array's size and all byte offsets within the array fit
// in int64_t (ArrayReader checks this).
struct ArrayView {
  uintptr_t data = 0;
  uint64_t item_bytes = 0;
  size_t dims = 0;
  std::array<int64_t, kArrayDimsMax> shape;
  std::array<int64_t, kArrayDimsMax> strides;  // Strides are in bytes.
  bool on_device = false;

  std::span<const int64_t> shape_span() const { return {shape.data(), dims}; }
  std::span<const int64_t> strides_span() const { return {strides.data(), dims}; }
};

struct TensorNames;

// Place identifies an array within the caller's argument, for error messages.
struct Place {
  std::optional<size_t> block = {};
  std::optional<size_t> piece = {};
  // `layer` is the layer index in a paged KV cache. If it is set, `piece` is 0 for K and 1 for V.
  std::optional<size_t> layer = {};
};

// This class keeps Python objects alive while C++ uses their memory.
//
// An object must not be resized while C++ uses its memory:
//   - A bytearray or similar object is protected by a Py_buffer.
//   - A NumPy array is protected by a plain reference, which is cheaper.
//   - A torch tensor's storage is held, but nothing can protect it against resize_().
class Exports {
 public:
  Exports() = default;
  Exports(const Exports&) = delete;
  Exports& operator=(const Exports&) = delete;
  ~Exports() { release(); }

  void hold(pybind11::object object) { objects_.push_back(std::move(object)); }
  // Acquires and holds the object's buffer. Returns false, with a Python error set, on failure.
  bool hold_buffer(pybind11::handle object, int flags);
  const Py_buffer& last_buffer() const { return buffers_.back(); }
  void release();

 private:
  std::vector<pybind11::object> objects_;
  // A deque never moves its items, which matters because a Py_buffer may point into itself.
  std::deque<Py_buffer> buffers_;
};

// ArrayReader validates the arrays in one Python argument, and locates their memory. The arrays
// must all be on the same device.
class ArrayReader {
 public:
  ArrayReader(Exports* exports, bool writable, std::optional<std::string> dtype_name);
  ~ArrayReader();

  void read(pybind11::handle object, const Place& place, ArrayView* view);
  // Raises InvalidArgument if the argument mixes CPU and GPU memory.
  void check_side(bool on_device, const Place& place);
  const DeviceArrays& on_device() const { return on_device_; }
  // Returns text such as "source block 3, piece 1" for an error message.
  std::string describe(const Place& place) const;

 private:
  using Reader = void (ArrayReader::*)(pybind11::handle, const Place&, ArrayView*);

  Reader reader_of(pybind11::handle object);
  void read_numpy(pybind11::handle object, const Place& place, ArrayView* view);
  void read_torch(pybind11::handle object, const Place& place, ArrayView* view);
  void read_other(pybind11::handle object, const Place& place, ArrayView* view);
  bool read_buffer(pybind11::handle object, const Place& place, ArrayView* view);
  void read_array_interface(pybind11::handle object, pybind11::handle interface, const Place& place,
                            ArrayView* view);
  void read_dlpack(pybind11::handle object, const Place& place, ArrayView* view);
  void read_cuda_interface(pybind11::handle interface, const Place& place, ArrayView* view);

  void check_dtype(std::string_view name, const Place& place) const;
  void check_view(const ArrayView& view, const Place& place) const;
  [[noreturn]] void refuse(const Place& place, const std::string& why) const;

  Exports* exports_;
  bool writable_;
  std::optional<std::string> dtype_name_;
  // The previous array's type and dtype are cached, because they rarely vary within a batch.
  pybind11::object last_type_;
  Reader last_reader_ = nullptr;
  pybind11::object last_dtype_;
  // The interned attribute names are created lazily, when the first torch tensor is read.
  std::unique_ptr<TensorNames> tensor_names_;
  // `side_` is true if the arrays are on a GPU. It is unset until an array has been read.
  std::optional<bool> side_;
  DeviceArrays on_device_;
};

}  // namespace kvstore
