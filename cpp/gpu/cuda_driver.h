// What we use of CUDA's driver API. The driver is opened at run time: without it, or without a GPU,
// everything else works. Results are numbers, handles are pointers, and a device address has 64 bits.
#pragma once

#include <cstddef>
#include <cstdint>
#include <string>

namespace kvstore {

namespace cuda {

inline constexpr int kSuccess = 0, kNotReady = 600, kNotSupported = 801;
inline constexpr int kDeviceOrdinal = 9;        // attribute of an address
inline constexpr unsigned kNonBlocking = 1;     // a stream that does not wait for the default one
inline constexpr int kHighestPriority = -100;   // The driver clamps it to its own range.
inline constexpr unsigned kDisableTiming = 2;   // of an event
inline constexpr unsigned kPortableMapped = 3;  // Every GPU may address this pinned memory.
inline constexpr int kInStreamOrder = 1;        // how a batch reads its sources
inline constexpr int kRelaxed = 2;              // capture mode: calls of this thread break none
inline constexpr int kThisContext = 0;          // whose memory NICs have written
inline constexpr int kForItsWork = 100;         // for whom it must be there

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
  // Drivers since CUDA 11.3; else null.
  int (*flush_rdma_writes)(int target, int scope);
  // Drivers since CUDA 12.8; else null.
  int (*copy_batch)(uint64_t* targets, uint64_t* sources, size_t* sizes, size_t count,
                    cuda::CopyAttributes* attributes, size_t* firsts, size_t num_attributes,
                    size_t* failed, void* stream);

  // Returns the process's driver, or null with why. What failed is tried again by the next call.
  static const CudaDriver* open(std::string* error);
  // True if it went well; else `error` says what did not.
  bool worked(int result, const char* what, std::string* error) const;
};

}  // namespace kvstore
