#include "python/bindings_device.h"

#include <pybind11/stl.h>

#include <algorithm>
#include <utility>

#include "gpu/pool_pin.h"
#include "python/bindings.h"
#include "python/bindings_arrays.h"
#include "values/notices.h"

namespace py = pybind11;

namespace kvstore {
namespace {

constexpr uintptr_t kDefaultStream = 1;  // CUDA's legacy default stream has this handle.

bool is_tensor(py::handle array) { return py::hasattr(array, "is_cuda"); }

// Returns the CUDA stream on which the caller currently queues work for this array.
uintptr_t stream_of(py::handle array) {
  if (is_tensor(array)) {
    const py::object cuda = py::module_::import("torch").attr("cuda");
    return cuda.attr("current_stream")(array.attr("device")).attr("cuda_stream").cast<uintptr_t>();
  }
  const py::dict interface = array.attr("__cuda_array_interface__");
  if (!interface.contains("stream") || interface["stream"].is_none()) return kDefaultStream;
  return interface["stream"].cast<uintptr_t>();
}

}  // namespace

std::string DeviceArrays::add(py::handle array, uintptr_t address) {
  std::string error;
  const Device* const device = Device::of(address, &error);
  if (device == nullptr) return error;
  if (device_ != nullptr && device != device_)
    return "one call takes arrays of one GPU, and this one is on another";
  device_ = device;
  if (!is_tensor(array) || std::ranges::none_of(arrays_, is_tensor))
    arrays_.push_back(py::reinterpret_borrow<py::object>(array));
  return {};
}

std::unique_ptr<DeviceUse> DeviceArrays::record_event(bool ordered) const {
  if (device_ == nullptr) return nullptr;
  // Run the GPU self-test now, so that it does not use up the transfer's timeout. If the test
  // fails, the transfer will report the error.
  std::string unprepared;
  without_gil_if(!device_->prepared(), [&] { device_->prepare(&unprepared); });
  auto use = std::make_unique<DeviceUse>();
  use->device = device_;
  if (!ordered) return use;
  std::vector<uintptr_t> streams;
  streams.reserve(arrays_.size());
  for (const py::object& array : arrays_) streams.push_back(stream_of(array));
  std::ranges::sort(streams);
  const auto repeated = std::ranges::unique(streams);
  streams.erase(repeated.begin(), repeated.end());
  for (const uintptr_t stream : streams) {
    std::string error;
    use->marks.push_back(device_->record_event(stream, &error));
    check_device(error);
  }
  return use;
}

void log_notices() {
  for (const Notice& notice : take_notices()) {
    const py::object log = py::module_::import("logging").attr("getLogger")("kvstore");
    log.attr(notice.level.c_str())("%s", notice.text);
  }
}

void check_device(const std::string& error) {
  log_notices();
  if (!error.empty()) raise_error("DeviceFailed", error);
}

void bind_device(py::module_& m) {
  m.def("note_engine_work", &note_engine_work);
  m.def("take_notices", [] {
    py::list taken;
    for (const Notice& notice : take_notices())
      taken.append(py::make_tuple(notice.level, notice.text));
    return taken;
  });
  m.def("devices", [] {
    const DeviceReport report = report_devices();
    return py::make_tuple(report.names, report.driver_version, report.error);
  });
  m.def("gpu_bus_ids", [] { return report_devices().bus_ids; });
  m.def("test_device", [](int number) {
    std::string error;
    const auto device = Device::open(number, &error);
    if (device == nullptr || !device->prepare(&error)) raise_error("DeviceFailed", error);
    // Discard the GPU self-test's log messages, because the caller reports the result itself.
    take_notices();
    py::dict whys;
    whys["kernel"] = device->paths().why_staged;
    whys["batches"] = device->paths().why_unbatched;
    whys["pins"] = device->paths().why_unpinned;
    return whys;
  });
  m.def("checking_threads", [](unsigned gpus, const std::string& root) {
    return checking_threads(HostLimits(root), gpus);
  });
  m.attr("PIN_BUDGET_BYTES") = kPinBudgetBytes;
  m.def("is_pinning", [] { return pin_totals().num_pinning.load() > 0; });
  m.def("pin_totals", [] {
    const PinTotals& totals = pin_totals();
    return py::make_tuple(totals.pool_bytes.load(), totals.pinned_bytes.load(),
                          totals.gpu_bytes.load());
  });
}

}  // namespace kvstore
