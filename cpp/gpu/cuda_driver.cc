#include "gpu/cuda_driver.h"

#include <dlfcn.h>

#include <mutex>

#include "values/symbols.h"

namespace kvstore {
namespace {

bool find_all(void* library, CudaDriver* driver) {
  find_symbol(library, "cuMemcpyBatchAsync", &driver->copy_batch);
  find_symbol(library, "cuFlushGPUDirectRDMAWrites", &driver->flush_rdma_writes);
  return find_symbol(library, "cuInit", &driver->init) &&
         find_symbol(library, "cuDriverGetVersion", &driver->version) &&
         find_symbol(library, "cuGetErrorString", &driver->error_text) &&
         find_symbol(library, "cuDeviceGetCount", &driver->count) &&
         find_symbol(library, "cuDeviceGetName", &driver->name) &&
         find_symbol(library, "cuDeviceGetPCIBusId", &driver->bus_id) &&
         find_symbol(library, "cuDevicePrimaryCtxRetain", &driver->retain_context) &&
         find_symbol(library, "cuDevicePrimaryCtxRelease_v2", &driver->release_context) &&
         find_symbol(library, "cuCtxPushCurrent_v2", &driver->push_context) &&
         find_symbol(library, "cuCtxPopCurrent_v2", &driver->pop_context) &&
         find_symbol(library, "cuThreadExchangeStreamCaptureMode",
                     &driver->exchange_capture_mode) &&
         find_symbol(library, "cuPointerGetAttribute", &driver->address_attribute) &&
         find_symbol(library, "cuStreamCreateWithPriority", &driver->create_stream) &&
         find_symbol(library, "cuStreamDestroy_v2", &driver->destroy_stream) &&
         find_symbol(library, "cuStreamSynchronize", &driver->synchronize) &&
         find_symbol(library, "cuEventCreate", &driver->create_event) &&
         find_symbol(library, "cuEventDestroy_v2", &driver->destroy_event) &&
         find_symbol(library, "cuEventRecord", &driver->record) &&
         find_symbol(library, "cuEventQuery", &driver->query) &&
         find_symbol(library, "cuMemHostAlloc", &driver->allocate_host) &&
         find_symbol(library, "cuMemFreeHost", &driver->free_host) &&
         find_symbol(library, "cuMemHostRegister_v2", &driver->register_host) &&
         find_symbol(library, "cuMemHostUnregister", &driver->unregister_host) &&
         find_symbol(library, "cuMemHostGetDevicePointer_v2", &driver->device_address) &&
         find_symbol(library, "cuMemGetInfo_v2", &driver->memory_info) &&
         find_symbol(library, "cuMemAlloc_v2", &driver->allocate) &&
         find_symbol(library, "cuMemFree_v2", &driver->free) &&
         find_symbol(library, "cuMemcpyAsync", &driver->copy) &&
         find_symbol(library, "cuModuleLoadData", &driver->load_module) &&
         find_symbol(library, "cuModuleGetFunction", &driver->find_kernel) &&
         find_symbol(library, "cuLaunchKernel", &driver->launch);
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
