// This file declares the subset of the CUDA driver API that kvstore uses. The driver is loaded at
// run time, so kvstore also works without CUDA or a GPU. To avoid CUDA's headers, results are
// declared as int, handles as void*, and GPU addresses as uint64_t.
#pragma once

#include <cstddef>
#include <cstdint>
#include <string>

namespace kvstore {

namespace cuda {

inline constexpr int kSuccess = 0, kNotReady = 600, kNotSupported = 801;
inline constexpr int kDeviceOrdinal = 9;  // This pointer attribute says which GPU owns an address.
// A CUDA stream created with this flag does not synchronize with the default stream.
inline constexpr unsigned kNonBlocking = 1;
// A lower number means a higher stream priority. CUDA clamps -100 to the highest priority it has.
inline constexpr int kHighestPriority = -100;
inline constexpr unsigned kDisableTiming = 2;  // A CUDA event with this flag records no timestamp.
// The PORTABLE and DEVICEMAP flags make pinned host memory addressable by every GPU.
inline constexpr unsigned kPortableMapped = 3;
// This attribute makes a batched copy read its source memory in CUDA stream order.
inline constexpr int kInStreamOrder = 1;
// In the relaxed capture mode, a thread's calls do not invalidate a CUDA graph capture.
inline constexpr int kRelaxed = 2;
// This argument makes the driver flush the GPUDirect RDMA writes that target the current GPU.
inline constexpr int kThisContext = 0;
// With this argument, flush_rdma_writes() makes the writes visible to the GPU that owns the memory.
inline constexpr int kFlushToOwner = 100;

struct CopyAttributes {
  int source_order;
  int source_location[2];
  int target_location[2];
  unsigned flags;
};

}  // namespace cuda

struct CudaDriver {
  int (*init)(unsigned flags);
  int (*version)(int* version);
  int (*error_text)(int error, const char** text);
  int (*count)(int* count);
  int (*name)(char* name, int bytes, int device);
  int (*retain_context)(void** context, int device);
  int (*release_context)(int device);
  int (*push_context)(void* context);
  int (*pop_context)(void** context);
  int (*exchange_capture_mode)(int* mode);
  int (*address_attribute)(void* value, int attribute, uint64_t address);
  int (*create_stream)(void** stream, unsigned flags, int priority);
  int (*destroy_stream)(void* stream);
  int (*synchronize)(void* stream);
  int (*create_event)(void** event, unsigned flags);
  int (*destroy_event)(void* event);
  int (*record)(void* event, void* stream);
  int (*query)(void* event);
  int (*allocate_host)(void** memory, size_t bytes, unsigned flags);
  int (*free_host)(void* memory);
  int (*register_host)(void* memory, size_t bytes, unsigned flags);
  int (*unregister_host)(void* memory);
  int (*device_address)(uint64_t* address, void* memory, unsigned flags);
  int (*memory_info)(size_t* free, size_t* total);
  int (*allocate)(uint64_t* address, size_t bytes);
  int (*free)(uint64_t address);
  int (*copy)(uint64_t target, uint64_t source, size_t bytes, void* stream);
  int (*load_module)(void** module, const void* image);
  int (*find_kernel)(void** kernel, void* module, const char* name);
  int (*launch)(void* kernel, unsigned grid_x, unsigned grid_y, unsigned grid_z, unsigned block_x,
                unsigned block_y, unsigned block_z, unsigned shared_bytes, void* stream,
                void** arguments, void** extra);
  int (*bus_id)(char* text, int bytes, int device);
  // This function pointer is null for drivers older than CUDA 11.3.
  int (*flush_rdma_writes)(int target, int scope);
  // This function pointer is null for drivers older than CUDA 12.8.
  int (*copy_batch)(uint64_t* targets, uint64_t* sources, size_t* sizes, size_t count,
                    cuda::CopyAttributes* attributes, size_t* firsts, size_t num_attributes,
                    size_t* failed, void* stream);

  // Loads the driver once per process. On failure it returns null and sets `error`, and the next
  // call tries again.
  static const CudaDriver* open(std::string* error);
  // Returns whether `result` is a success. Otherwise it sets `error` to "CUDA cannot <what>: ...".
  bool worked(int result, const char* what, std::string* error) const;
};

}  // namespace kvstore
