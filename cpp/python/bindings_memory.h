// This file validates the buffers that Python passes to a call, and describes their memory as
// blocks. Everything here requires the GIL, except reading `blocks()`.
#pragma once

#include <pybind11/pybind11.h>

#include <cstdint>
#include <optional>
#include <string>
#include <vector>

#include "memory/block_memory.h"
#include "python/bindings_arrays.h"

namespace kvstore {

// BufferRules lists the requirements that a call's blocks must meet.
struct BufferRules {
  size_t num_blocks = 0;
  // If `block_bytes` is unset, blocks may have any nonzero size.
  std::optional<uint64_t> block_bytes;
  // If true, the call writes to the buffers, so they must be writable and must not overlap.
  bool writable = false;
  std::optional<std::string> dtype_name;  // If `dtype_name` is unset, any dtype is accepted.
};

// This class describes the memory of a call's blocks. It keeps the underlying Python objects alive
// until release() is called. An instance must outlive the C++ work that uses it, and must be
// destroyed with the GIL held.
class Buffers {
 public:
  // The Python caller can pass n blocks as an array of shape (n, ...), as one flat array, or as a
  // list or tuple with one item per block. Each item is an array, a (pointer, length) tuple, or a
  // list of those.
  //
  // Bad input raises InvalidArgument, SpecMismatch or BlockTooLarge, and leaks no Python reference.
  Buffers(pybind11::handle blocks, const BufferRules& rules);
  // Wraps pages of an engine's KV cache. `owner` is the Python object that keeps the pages alive.
  Buffers(std::vector<BlockMemory> blocks, std::vector<BlockMemory> marks,
          std::unique_ptr<DeviceUse> device, pybind11::object owner);
  Buffers(const Buffers&) = delete;
  Buffers& operator=(const Buffers&) = delete;

  // Returns the memory of each block. The list is empty after release().
  const std::vector<BlockMemory>& blocks() const { return blocks_; }
  // Returns the addresses that are used to detect whether two calls share a buffer. For speed, only
  // the first byte of each KV cache page is listed.
  const std::vector<BlockMemory>& lent() const { return marks_.empty() ? blocks_ : marks_; }
  // Returns a handle to the blocks' GPU, or null if they are in CPU memory. GPU blocks must be
  // accessed through this handle.
  const DeviceUse* device() const { return device_.get(); }
  void release();

 private:
  Exports exports_;
  std::vector<BlockMemory> blocks_;
  // This list holds the start address of each KV cache page, and is empty for ordinary arrays. It
  // is used to detect whether two calls share a page.
  std::vector<BlockMemory> marks_;
  std::unique_ptr<DeviceUse> device_;
};

void bind_memory(pybind11::module_& m);

}  // namespace kvstore
