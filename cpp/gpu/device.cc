#include "gpu/device.h"

#include <algorithm>
#include <array>
#include <charconv>
#include <cstdlib>
#include <filesystem>
#include <string_view>
#include <utility>

#include "gpu/device_stream.h"
#include "gpu/self_test.h"
#include "values/notices.h"

namespace kvstore {
namespace {

// One core checksums only about 10 GB/s, while PCIe 5 carries 55 GB/s. By default, each GPU
// therefore gets up to 8 checksum threads.
constexpr unsigned kChecksumThreadsMax = 8;

struct Process {
  std::mutex mutex;
  // The mutex guards `devices`, which is indexed by GPU number. An entry is null until first use.
  std::vector<std::unique_ptr<Device>> devices;
};

Process& process() {
  // The object is leaked on purpose, because other threads may still use it during exit.
  static Process* const one = new Process();
  return *one;
}

std::string_view setting(const char* name) {
  // NOLINTNEXTLINE(concurrency-mt-unsafe): nobody changes the environment meanwhile
  const char* const value = getenv(name);
  return value == nullptr ? "" : value;
}

// Parses an environment variable as a number in [least, most]. If the variable is not set, `number`
// is left unchanged.
bool read_number(const char* name, uint64_t least, uint64_t most, uint64_t* number,
                 std::string* error) {
  const std::string_view text = setting(name);
  if (text.empty()) return true;
  const auto [end, failure] = std::from_chars(text.data(), text.data() + text.size(), *number);
  if (failure == std::errc() && end == text.data() + text.size() && *number >= least &&
      *number <= most)
    return true;
  *error = std::string(name) + " must be a whole number from " + std::to_string(least) + " to " +
           std::to_string(most);
  return false;
}

// Counts all GPUs in the pod, including those that CUDA_VISIBLE_DEVICES hides from this engine. The
// count is used to give each GPU a fair share of the pod's CPUs.
unsigned gpus_of_pod() {
  std::error_code unreadable;
  unsigned count = 0;
  for (int minor = 0; minor < 64; ++minor)
    count += std::filesystem::exists("/dev/nvidia" + std::to_string(minor), unreadable) ? 1 : 0;
  return count;
}

bool read_settings(GpuPaths* paths, std::string* error) {
  constexpr uint64_t kSmsMax = 256, kCheckersMax = 64, kMibMax = uint64_t{1} << 30;
  uint64_t sms = paths->sms, mib = UINT64_MAX;
  uint64_t checkers = paths->checkers, budget_mib = paths->pin_budget_bytes >> 20;
  if (!read_number("KVSTORE_GPU_SMS", 1, kSmsMax, &sms, error) ||
      !read_number("KVSTORE_GPU_CHECK_THREADS", 0, kCheckersMax, &checkers, error) ||
      !read_number("KVSTORE_GPU_PIN_BUDGET_MIB", 0, kMibMax, &budget_mib, error) ||
      !read_number("KVSTORE_GPU_PIN_MIB", 0, kMibMax, &mib, error))
    return false;
  paths->sms = static_cast<unsigned>(sms);
  // Saves and remote loads always need their checksums, so they keep the default threads.
  paths->checks_local_loads = checkers > 0;
  if (checkers > 0) paths->checkers = static_cast<unsigned>(checkers);
  paths->pin_budget_bytes = budget_mib << 20;
  if (mib != UINT64_MAX) paths->pin_bytes_max = mib << 20;
  const std::string_view path = setting("KVSTORE_GPU_PATH");
  if (path == "staged") paths->why_staged = "KVSTORE_GPU_PATH asks for it";
  if (path.empty() || path == "staged" || path == "direct") return true;
  *error = "KVSTORE_GPU_PATH must be direct or staged";
  return false;
}

}  // namespace

// Too many checksum threads would exceed the cgroup's CPU quota, and get the engine throttled. So
// divide the quota among the GPUs, and leave one CPU per GPU for the engine.
unsigned checking_threads(const HostLimits& host, unsigned gpus) {
  const unsigned share = std::max(host.cpu_quota() / std::max(gpus, 1U), 2U) - 1;
  return std::min({share, host.cpus(), kChecksumThreadsMax});
}

static std::string bus_id_of(const CudaDriver& driver, int number) {
  std::array<char, 32> text{};
  if (driver.bus_id(text.data(), text.size() - 1, number) != cuda::kSuccess) return "";
  for (char& letter : text) letter = static_cast<char>(std::tolower(letter));
  return text.data();
}

std::string Device::bus_id() const { return bus_id_of(driver_, number_); }

DeviceReport report_devices() {
  DeviceReport report;
  const CudaDriver* const driver = CudaDriver::open(&report.error);
  int count = 0;
  if (driver == nullptr ||
      !driver->worked(driver->version(&report.driver_version), "report its version",
                      &report.error) ||
      !driver->worked(driver->count(&count), "count devices", &report.error)) {
    return report;
  }
  for (int number = 0; number < count; ++number) {
    std::array<char, 256> name{};
    if (!driver->worked(driver->name(name.data(), name.size() - 1, number), "get a GPU's name",
                        &report.error)) {
      return report;
    }
    report.names.emplace_back(name.data());
    report.bus_ids.push_back(bus_id_of(*driver, number));
  }
  return report;
}

// ---- devices -----------------------------------------------------------------------------------

Device::Current::Current(const Device& device) : device_(device), outer_(innermost_) {
  if (outer_ == &device) return;
  pushed_ = device.driver_.push_context(device.context_);
  device.driver_.exchange_capture_mode(&capture_mode_);
  if (pushed_ == cuda::kSuccess) innermost_ = &device;
}

Device::Current::~Current() {
  if (outer_ == &device_) return;
  innermost_ = outer_;
  device_.driver_.exchange_capture_mode(&capture_mode_);
  void* context = nullptr;
  if (pushed_ == cuda::kSuccess) device_.driver_.pop_context(&context);
}

bool Device::Current::entered(std::string* error) const {
  return device_.driver_.worked(pushed_, "enter the GPU's context", error);
}

Device::Device(const CudaDriver& driver, int number, void* context)
    : driver_(driver), number_(number), context_(context) {}

Device::~Device() {
  idle_.clear();
  idle_for_saves_.clear();
  test_memory_.reset();
  driver_.release_context(number_);
}

std::unique_ptr<Device> Device::open(int number, std::string* error) {
  const CudaDriver* const driver = CudaDriver::open(error);
  // `context` is the primary context, which torch and CUDA's libraries also use.
  void* context = nullptr;
  if (driver == nullptr ||
      !driver->worked(driver->retain_context(&context, number), "open the GPU", error))
    return nullptr;
  return std::make_unique<Device>(*driver, number, context);
}

const Device* Device::of(uintptr_t address, std::string* error) {
  const CudaDriver* const driver = CudaDriver::open(error);
  int number = -1;
  if (driver == nullptr ||
      !driver->worked(driver->address_attribute(&number, cuda::kDeviceOrdinal, address),
                      "tell whose memory this is", error)) {
    return nullptr;
  }
  const auto at = static_cast<size_t>(std::max(number, 0));
  const std::lock_guard lock(process().mutex);
  auto& devices = process().devices;
  if (devices.size() <= at) devices.resize(at + 1);
  if (devices[at] == nullptr) devices[at] = open(number, error);
  return devices[at].get();
}

bool Device::prepare(std::string* error) const {
  if (prepared_.load()) return true;
  const std::lock_guard lock(preparing_);
  if (prepared_.load()) return true;
  GpuPaths paths;
  int gpus = 0;
  if (!driver_.worked(driver_.count(&gpus), "count devices", error)) return false;
  paths.checkers =
      checking_threads(HostLimits(), std::max(static_cast<unsigned>(gpus), gpus_of_pod()));
  if (!read_settings(&paths, error)) return false;
  const bool staged_by_choice = !paths.why_staged.empty();
  const SelfTest test = run_self_test(*this, &paths);
  test_memory_ = test.memory;
  if (!test.fatal.empty()) {
    *error = test.fatal;
    return false;
  }
  const auto warn = [this](const char* loss, const std::string& why) {
    if (!why.empty())
      add_notice("warning", "GPU " + std::to_string(number_) + loss + ", because " + why);
  };
  if (!staged_by_choice) warn(" takes the slower staged path", paths.why_staged);
  warn(" makes a driver call for each DMA copy", paths.why_unbatched);
  warn(" pins no pool, so the CPU copies its blocks", paths.why_unpinned);
  paths_ = std::move(paths);
  prepared_.store(true);
  return true;
}

std::string Device::describe(const std::string& direct) const {
  if (paths_.direct()) return direct;
  return "staged, with a copy by the CPU (" + paths_.why_staged + ")";
}

std::unique_ptr<DeviceEvent> Device::record_event(uintptr_t stream, std::string* error) const {
  const Current current(*this);
  void* event = nullptr;
  if (!current.entered(error) ||
      !driver_.worked(driver_.create_event(&event, cuda::kDisableTiming), "make an event", error)) {
    return nullptr;
  }
  auto marker = std::make_unique<DeviceEvent>(*this, event);
  const int recorded = driver_.record(event, reinterpret_cast<void*>(stream));
  return driver_.worked(recorded, "record an event on this memory's stream", error)
             ? std::move(marker)
             : nullptr;
}

std::unique_ptr<DeviceMemory> Device::allocate(uint64_t bytes, std::string* error) const {
  const Current current(*this);
  uint64_t address = 0;
  if (!current.entered(error) ||
      !driver_.worked(driver_.allocate(&address, bytes), "allocate memory", error)) {
    return nullptr;
  }
  return std::make_unique<DeviceMemory>(*this, address, bytes);
}

std::unique_ptr<HostPin> Device::pin(std::span<uint8_t> memory, std::string* error) const {
  const Current current(*this);
  if (!current.entered(error) ||
      !driver_.worked(driver_.register_host(memory.data(), memory.size(), cuda::kPortableMapped),
                      "pin host memory", error)) {
    return nullptr;
  }
  auto pin = std::make_unique<HostPin>(*this, memory.data());
  uint64_t address = 0;
  if (!driver_.worked(driver_.device_address(&address, memory.data(), 0), "map host memory", error))
    return nullptr;
  if (address == reinterpret_cast<uintptr_t>(memory.data())) return pin;
  *error = "this GPU cannot use the host's addresses";
  return nullptr;
}

bool Device::flush_rdma_writes(std::string* error) const {
  const Current current(*this);
  if (driver_.flush_rdma_writes == nullptr) {
    *error = "this CUDA driver cannot flush GPUDirect RDMA writes";
    return false;
  }
  return current.entered(error) &&
         driver_.worked(driver_.flush_rdma_writes(cuda::kThisContext, cuda::kFlushToOwner),
                        "flush GPUDirect RDMA writes", error);
}

std::unique_ptr<DeviceStream> Device::take_stream(std::string* error, bool stages_save) const {
  if (!prepare(error)) return nullptr;
  {
    const std::lock_guard lock(mutex_);
    if (auto& idle = stages_save ? idle_for_saves_ : idle_; !idle.empty()) {
      auto stream = std::move(idle.back());
      idle.pop_back();
      return stream;
    }
  }
  return DeviceStream::open(*this, paths_, error);
}

void Device::give_stream(std::unique_ptr<DeviceStream> stream, bool stages_save) const {
  const std::lock_guard lock(mutex_);
  (stages_save ? idle_for_saves_ : idle_).push_back(std::move(stream));
}

Copier& Device::checkers() const {
  const std::lock_guard lock(mutex_);
  if (checkers_ == nullptr) checkers_ = std::make_unique<Copier>(paths_.checkers);
  return *checkers_;
}

// ---- GPU memory, pins and events ----------------------------------------------------------------

DeviceMemory::~DeviceMemory() {
  const Device::Current current(device_);
  device_.driver().free(address_);
}

HostPin::~HostPin() {
  const Device::Current current(device_);
  device_.driver().unregister_host(memory_);
}

DeviceEvent::~DeviceEvent() {
  const Device::Current current(device_);
  device_.driver().destroy_event(event_);
}

bool DeviceEvent::done(std::string* error) const {
  const Device::Current current(device_);
  const int result = device_.driver().query(event_);
  return result != cuda::kNotReady &&
         device_.driver().worked(result, "finish the work on this memory's stream", error);
}

}  // namespace kvstore
