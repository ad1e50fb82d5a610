// Arrays in a GPU's memory: which GPU, and what the streams that work on them have been given.
// Threads: everything here needs the interpreter's lock.
#pragma once

#include <pybind11/pybind11.h>

#include <memory>
#include <string>
#include <vector>

#include "client/any_memory.h"

namespace kvstore {

class DeviceArrays {
 public:
  // Notes an array whose memory begins at `address`. An empty text, or why it cannot be used.
  std::string add(pybind11::handle array, uintptr_t address);
  bool empty() const { return device_ == nullptr; }
  const Device* device() const { return device_; }
  // Everything that these arrays' streams have been given until now. Null: no array is on a device.
  // A use that is not `ordered` waits for none of that.
  std::unique_ptr<DeviceUse> record_event(bool ordered = true) const;

 private:
  const Device* device_ = nullptr;
  std::vector<pybind11::object> arrays_;  // one for each way to ask for a stream
};

void log_notices();  // to Python's logger "kvstore"
// Logs the notices, and raises DeviceFailed if there is an error.
void check_device(const std::string& error = {});

void bind_device(pybind11::module_& m);

}  // namespace kvstore
