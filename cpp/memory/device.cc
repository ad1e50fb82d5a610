#include "memory/device.h"

#include <dlfcn.h>

#include <algorithm>
#include <bit>
#include <utility>

namespace kvstore {

// ---- the driver --------------------------------------------------------------------------------
// What we use of its published interface, in our own words: results are numbers, handles are
// pointers, a device's address is a number of 64 bits.

namespace {

constexpr int kSuccess = 0;
constexpr int kNotReady = 600;
constexpr int kNotSupported = 801;
constexpr int kDeviceOrdinal = 9;         // attribute of an address
constexpr unsigned kNonBlocking = 1;      // a stream that does not wait for the default one
constexpr unsigned kDisableTiming = 2;    // of an event
constexpr unsigned kPortable = 1;         // page-locked for every device
constexpr int kInStreamOrder = 1;         // how a batch reads its sources
constexpr int kRelaxed = 2;               // capture mode: calls of this thread break none
constexpr int kThisContext = 0;           // whose memory cards have written
constexpr int kForItsWork = 100;          // for whom it must be there
constexpr size_t kIdleLanesMax = 16;      // kept per device
constexpr uint64_t kHalfBytesMin = 4096;  // page-locked at once, at least

struct CopyAttributes {
  int source_order;
  int source_location[2];
  int target_location[2];
  unsigned flags;
};

}  // namespace

struct CudaDriver {
  int (*init)(unsigned flags);
  int (*version)(int* version);
  int (*error_text)(int error, const char** text);
  int (*count)(int* count);
  int (*name)(char* name, int bytes, int device);
  int (*retain_context)(void** context, int device);
  int (*push_context)(void* context);
  int (*pop_context)(void** context);
  int (*exchange_capture_mode)(int* mode);
  int (*address_attribute)(void* value, int attribute, uint64_t address);
  int (*create_stream)(void** stream, unsigned flags);
  int (*destroy_stream)(void* stream);
  int (*synchronize)(void* stream);
  int (*create_event)(void** event, unsigned flags);
  int (*destroy_event)(void* event);
  int (*record)(void* event, void* stream);
  int (*query)(void* event);
  int (*allocate_host)(void** memory, size_t bytes, unsigned flags);
  int (*free_host)(void* memory);
  int (*allocate)(uint64_t* address, size_t bytes);
  int (*free)(uint64_t address);
  int (*copy)(uint64_t target, uint64_t source, size_t bytes, void* stream);
  // Drivers since CUDA 11.3; else null.
  int (*see_card)(int target, int scope);
  // Drivers since CUDA 12.8; else null.
  int (*copy_batch)(uint64_t* targets, uint64_t* sources, size_t* sizes, size_t count,
                    CopyAttributes* attributes, size_t* firsts, size_t num_attributes,
                    size_t* failed, void* stream);

  // True if it went well; else `error` says what did not.
  bool worked(int result, const char* what, std::string* error) const {
    if (result == kSuccess) return true;
    const char* text = nullptr;
    if (error_text(result, &text) != kSuccess || text == nullptr) text = "unknown error";
    *error = std::string("CUDA cannot ") + what + ": " + text + " (" + std::to_string(result) + ")";
    return false;
  }
};

namespace {

template <class Function>
bool find(void* library, const char* name, Function** function) {
  *function = reinterpret_cast<Function*>(dlsym(library, name));
  return *function != nullptr;
}

bool find_all(void* library, CudaDriver* driver) {
  find(library, "cuMemcpyBatchAsync", &driver->copy_batch);
  find(library, "cuFlushGPUDirectRDMAWrites", &driver->see_card);
  return find(library, "cuInit", &driver->init) &&
         find(library, "cuDriverGetVersion", &driver->version) &&
         find(library, "cuGetErrorString", &driver->error_text) &&
         find(library, "cuDeviceGetCount", &driver->count) &&
         find(library, "cuDeviceGetName", &driver->name) &&
         find(library, "cuDevicePrimaryCtxRetain", &driver->retain_context) &&
         find(library, "cuCtxPushCurrent_v2", &driver->push_context) &&
         find(library, "cuCtxPopCurrent_v2", &driver->pop_context) &&
         find(library, "cuThreadExchangeStreamCaptureMode", &driver->exchange_capture_mode) &&
         find(library, "cuPointerGetAttribute", &driver->address_attribute) &&
         find(library, "cuStreamCreate", &driver->create_stream) &&
         find(library, "cuStreamDestroy_v2", &driver->destroy_stream) &&
         find(library, "cuStreamSynchronize", &driver->synchronize) &&
         find(library, "cuEventCreate", &driver->create_event) &&
         find(library, "cuEventDestroy_v2", &driver->destroy_event) &&
         find(library, "cuEventRecord", &driver->record) &&
         find(library, "cuEventQuery", &driver->query) &&
         find(library, "cuMemHostAlloc", &driver->allocate_host) &&
         find(library, "cuMemFreeHost", &driver->free_host) &&
         find(library, "cuMemAlloc_v2", &driver->allocate) &&
         find(library, "cuMemFree_v2", &driver->free) &&
         find(library, "cuMemcpyAsync", &driver->copy);
}

// Of this process: there is one driver, and it stays. What failed is tried again by the next call.
struct Opened {
  std::mutex mutex;
  // Guarded by mutex.
  std::unique_ptr<CudaDriver> driver;
  std::vector<std::unique_ptr<Device>> devices;  // by number; null where nobody has asked
};

Opened& opened() {
  static Opened* const one = new Opened();  // never destroyed: threads may use it until the end
  return *one;
}

// REQUIRES: its mutex.
const CudaDriver* open_driver(Opened& process, std::string* error) {
  if (process.driver != nullptr) return process.driver.get();
  void* const library = dlopen("libcuda.so.1", RTLD_NOW | RTLD_LOCAL);
  if (library == nullptr) {
    *error = "there is no CUDA driver (libcuda.so.1)";
    return nullptr;
  }
  auto driver = std::make_unique<CudaDriver>();
  if (!find_all(library, driver.get())) {
    *error = "the CUDA driver is too old: it lacks functions of CUDA 11";
    return nullptr;
  }
  if (!driver->worked(driver->init(0), "start", error)) return nullptr;
  process.driver = std::move(driver);
  return process.driver.get();
}

}  // namespace

DeviceReport report_devices() {
  DeviceReport report;
  Opened& process = opened();
  const std::lock_guard lock(process.mutex);
  const CudaDriver* const driver = open_driver(process, &report.error);
  int count = 0;
  if (driver == nullptr ||
      !driver->worked(driver->version(&report.driver_version), "say its version", &report.error) ||
      !driver->worked(driver->count(&count), "count devices", &report.error)) {
    return report;
  }
  for (int number = 0; number < count; ++number) {
    std::array<char, 256> name{};
    if (!driver->worked(driver->name(name.data(), name.size() - 1, number), "name a GPU",
                        &report.error)) {
      return report;
    }
    report.names.emplace_back(name.data());
  }
  return report;
}

// ---- devices -----------------------------------------------------------------------------------

// The device's context, current in this thread until the end of the block. By default most of our
// calls would also break a graph that another thread is capturing; here they do not.
class Device::Current {
 public:
  explicit Current(const Device& device)
      : driver_(device.driver_), pushed_(driver_.push_context(device.context_)) {
    driver_.exchange_capture_mode(&capture_mode_);
  }
  ~Current() {
    driver_.exchange_capture_mode(&capture_mode_);
    void* context = nullptr;
    if (pushed_ == kSuccess) driver_.pop_context(&context);
  }
  Current(const Current&) = delete;
  Current& operator=(const Current&) = delete;

  // Check this before making events, streams or memory: else they may be made on another device.
  bool entered(std::string* error) const {
    return driver_.worked(pushed_, "enter the GPU's context", error);
  }

 private:
  const CudaDriver& driver_;
  const int pushed_;
  int capture_mode_ = kRelaxed;  // then the thread's own
};

const Device* Device::of(uintptr_t address, std::string* error) {
  Opened& process = opened();
  const std::lock_guard lock(process.mutex);
  const CudaDriver* const driver = open_driver(process, error);
  int number = -1;
  if (driver == nullptr ||
      !driver->worked(driver->address_attribute(&number, kDeviceOrdinal, address),
                      "tell whose memory this is", error)) {
    return nullptr;
  }
  const auto at = static_cast<size_t>(std::max(number, 0));
  if (process.devices.size() <= at) process.devices.resize(at + 1);
  if (process.devices[at] == nullptr) {
    void* context = nullptr;  // the one that CUDA's own libraries use, and torch
    if (!driver->worked(driver->retain_context(&context, number), "open the GPU", error))
      return nullptr;
    process.devices[at] = std::make_unique<Device>(*driver, context);
  }
  return process.devices[at].get();
}

std::unique_ptr<DeviceMark> Device::mark(uintptr_t stream, std::string* error) const {
  const Current current(*this);
  void* event = nullptr;
  if (!current.entered(error) ||
      !driver_.worked(driver_.create_event(&event, kDisableTiming), "make an event", error)) {
    return nullptr;
  }
  auto mark = std::make_unique<DeviceMark>(*this, event);
  const int recorded = driver_.record(event, reinterpret_cast<void*>(stream));
  return driver_.worked(recorded, "mark the stream of this memory", error) ? std::move(mark)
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

DeviceMemory::~DeviceMemory() {
  const Device::Current current(device_);
  device_.driver_.free(address_);
}

bool Device::see_card(std::string* error) const {
  const Current current(*this);
  if (driver_.see_card == nullptr) {
    *error = "this CUDA driver cannot wait for what a NIC has written";
    return false;
  }
  return current.entered(error) && driver_.worked(driver_.see_card(kThisContext, kForItsWork),
                                                  "wait for what a NIC has written", error);
}

std::unique_ptr<DeviceLane> Device::take_lane(std::string* error) const {
  {
    const std::lock_guard lock(mutex_);
    if (!idle_.empty()) {
      auto lane = std::move(idle_.back());
      idle_.pop_back();
      return lane;
    }
  }
  const Current current(*this);
  void* stream = nullptr;
  if (!current.entered(error) ||
      !driver_.worked(driver_.create_stream(&stream, kNonBlocking), "make a stream", error)) {
    return nullptr;
  }
  return std::make_unique<DeviceLane>(*this, stream);
}

void Device::give_lane(std::unique_ptr<DeviceLane> lane) const {
  const std::lock_guard lock(mutex_);
  if (idle_.size() < kIdleLanesMax) idle_.push_back(std::move(lane));
}

// ---- marks -------------------------------------------------------------------------------------

DeviceMark::~DeviceMark() {
  const Device::Current current(device_);
  device_.driver_.destroy_event(event_);
}

bool DeviceMark::done(std::string* error) const {
  const Device::Current current(device_);
  const int result = device_.driver_.query(event_);
  return result != kNotReady &&
         device_.driver_.worked(result, "finish what the memory's stream was given", error);
}

// ---- lanes -------------------------------------------------------------------------------------

DeviceLane::~DeviceLane() {
  const Device::Current current(device_);
  device_.driver_.synchronize(stream_);  // whatever it says: nothing is on its way any more
  device_.driver_.destroy_stream(stream_);
  for (const Half& half : halves_) {
    if (half.memory != nullptr) device_.driver_.free_host(half.memory);
  }
}

uint8_t* DeviceLane::memory(size_t half, uint64_t bytes, std::string* error) {
  auto& [memory, held] = halves_[half];
  if (held < bytes) {
    const Device::Current current(device_);
    if (memory != nullptr) device_.driver_.free_host(std::exchange(memory, nullptr));
    held = 0;
    const uint64_t wanted = std::bit_ceil(std::max(bytes, kHalfBytesMin));
    if (!current.entered(error) ||
        !device_.driver_.worked(device_.driver_.allocate_host(&memory, wanted, kPortable),
                                "page-lock memory for its copies", error)) {
      memory = nullptr;
      return nullptr;
    }
    held = wanted;
  }
  return static_cast<uint8_t*>(memory);
}

bool DeviceLane::to_host(std::span<const DeviceCopy> copies, std::string* error) {
  return copy(copies, true, error);
}

bool DeviceLane::to_device(std::span<const DeviceCopy> copies, std::string* error) {
  return copy(copies, false, error);
}

bool DeviceLane::copy(std::span<const DeviceCopy> copies, bool to_host, std::string* error) {
  const Device::Current current(device_);
  const CudaDriver& driver = device_.driver_;
  int result = kNotSupported;
  if (driver.copy_batch != nullptr && copies.size() > 1) {  // one call instead of thousands
    std::vector<uint64_t> ours, theirs;
    std::vector<size_t> sizes;
    for (const DeviceCopy& copy : copies) {
      ours.push_back(reinterpret_cast<uintptr_t>(copy.host));
      theirs.push_back(copy.device);
      sizes.push_back(copy.bytes);
    }
    CopyAttributes attributes{kInStreamOrder, {}, {}, 0};
    size_t first = 0, failed = 0;
    result = driver.copy_batch(to_host ? ours.data() : theirs.data(),
                               to_host ? theirs.data() : ours.data(), sizes.data(), copies.size(),
                               &attributes, &first, 1, &failed, stream_);
  }
  if (result == kNotSupported) {
    result = kSuccess;
    for (size_t i = 0; i < copies.size() && result == kSuccess; ++i) {
      const uint64_t theirs = copies[i].device;
      const auto ours = reinterpret_cast<uintptr_t>(copies[i].host);
      result =
          driver.copy(to_host ? ours : theirs, to_host ? theirs : ours, copies[i].bytes, stream_);
    }
  }
  return driver.worked(result, "copy", error);
}

bool DeviceLane::wait(std::string* error) {
  const Device::Current current(device_);
  return device_.driver_.worked(device_.driver_.synchronize(stream_), "finish its copies", error);
}

}  // namespace kvstore
