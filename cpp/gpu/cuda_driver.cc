#include "gpu/cuda_driver.h"

#include <dlfcn.h>

#include <mutex>

namespace kvstore {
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
         find(library, "cuDeviceGetPCIBusId", &driver->bus_id) &&
         find(library, "cuDevicePrimaryCtxRetain", &driver->retain_context) &&
         find(library, "cuDevicePrimaryCtxRelease_v2", &driver->release_context) &&
         find(library, "cuCtxPushCurrent_v2", &driver->push_context) &&
         find(library, "cuCtxPopCurrent_v2", &driver->pop_context) &&
         find(library, "cuThreadExchangeStreamCaptureMode", &driver->exchange_capture_mode) &&
         find(library, "cuPointerGetAttribute", &driver->address_attribute) &&
         find(library, "cuStreamCreateWithPriority", &driver->create_stream) &&
         find(library, "cuStreamDestroy_v2", &driver->destroy_stream) &&
         find(library, "cuStreamSynchronize", &driver->synchronize) &&
         find(library, "cuEventCreate", &driver->create_event) &&
         find(library, "cuEventDestroy_v2", &driver->destroy_event) &&
         find(library, "cuEventRecord", &driver->record) &&
         find(library, "cuEventQuery", &driver->query) &&
         find(library, "cuMemHostAlloc", &driver->allocate_host) &&
         find(library, "cuMemFreeHost", &driver->free_host) &&
         find(library, "cuMemHostRegister_v2", &driver->register_host) &&
         find(library, "cuMemHostUnregister", &driver->unregister_host) &&
         find(library, "cuMemHostGetDevicePointer_v2", &driver->device_address) &&
         find(library, "cuMemGetInfo_v2", &driver->memory_info) &&
         find(library, "cuMemAlloc_v2", &driver->allocate) &&
         find(library, "cuMemFree_v2", &driver->free) &&
         find(library, "cuMemcpyAsync", &driver->copy) &&
         find(library, "cuModuleLoadData", &driver->load_module) &&
         find(library, "cuModuleGetFunction", &driver->find_kernel) &&
         find(library, "cuLaunchKernel", &driver->launch);
}

}  // namespace

const CudaDriver* CudaDriver::open(std::string* error) {
  static std::mutex mutex;
  static CudaDriver driver;
  static bool opened = false;
  const std::lock_guard lock(mutex);
  if (opened) return &driver;
  void* const library = dlopen("libcuda.so.1", RTLD_NOW | RTLD_LOCAL);
  if (library == nullptr) {
    *error = "there is no CUDA driver (libcuda.so.1)";
    return nullptr;
  }
  if (!find_all(library, &driver)) {
    *error = "the CUDA driver is too old: it lacks functions of CUDA 11";
    return nullptr;
  }
  opened = driver.worked(driver.init(0), "start", error);
  return opened ? &driver : nullptr;
}

bool CudaDriver::worked(int result, const char* what, std::string* error) const {
  if (result == cuda::kSuccess) return true;
  const char* text = nullptr;
  if (error_text(result, &text) != cuda::kSuccess || text == nullptr) text = "unknown error";
  *error = std::string("CUDA cannot ") + what + ": " + text + " (" + std::to_string(result) + ")";
  return false;
}

}  // namespace kvstore
