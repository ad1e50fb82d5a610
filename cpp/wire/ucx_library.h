// What we use of UCX's published interface, in our own words. It is opened at run time.
#pragma once

#include <cstddef>
#include <cstdint>
#include <cstdio>
#include <functional>
#include <memory>
#include <string>
#include <vector>

namespace kvstore {

// In each of these a mask names the fields that are set; the library reads no others.
struct MessageOrigin {
  uint64_t mask;
  void* endpoint;  // by which it is answered
};

struct ContextOptions {
  uint64_t mask;
  uint64_t features;
};
struct ContextReport {
  uint64_t mask;
  size_t request_bytes;
  int thread_mode;
  uint64_t memory_kinds;  // a bit for each
  char name[32];
};
struct WorkerOptions {
  uint64_t mask;
  int thread_mode;
};
struct EndpointOptions {
  uint64_t mask;
  const void* address;
  int error_mode;
  void (*failed)(void* peer, void* endpoint, int8_t status);
  void* peer;
};
struct MemoryOptions {
  uint64_t mask;
  void* address;
  size_t bytes;
  unsigned flags;
  unsigned access;
};
struct RequestOptions {
  uint32_t mask;
  uint32_t flags;
  void* request;
  void (*done)(void* request, int8_t status, void* of);
  uint64_t datatype;
  void* of;
};
struct HandlerOptions {
  uint64_t mask;
  unsigned id;
  uint32_t flags;
  int8_t (*handle)(void* of, const void* header, size_t header_bytes, void* data, size_t bytes,
                   const MessageOrigin* origin);
  void* of;
};

// Fields of a request's options, and flags of its kinds.
inline constexpr uint32_t kCallbackField = 2, kOfField = 4, kFlagsField = 16;
inline constexpr uint32_t kCloseAtOnce = 1;             // of an endpoint
inline constexpr uint32_t kWithOrigin = 1, kEager = 2;  // of a message
// Of what a message's handler is told.
inline constexpr uint64_t kOriginThere = 1, kStillToCome = 1 << 17;

inline constexpr int8_t kUcxDone = 0, kUcxUnderWay = 1;  // statuses; failures are negative

struct UcxLibrary {
  void (*version)(unsigned* major, unsigned* minor, unsigned* release);
  const char* (*status_text)(int8_t status);
  int8_t (*read_config)(const char* prefix, const char* file, void** config);
  int8_t (*modify_config)(void* config, const char* name, const char* value);
  void (*free_config)(void* config);
  int8_t (*open_context)(unsigned major, unsigned minor, const ContextOptions* options,
                         const void* config, void** context);
  void (*close_context)(void* context);
  int8_t (*ask_context)(void* context, ContextReport* report);
  void (*print_context)(void* context, FILE* to);
  int8_t (*open_worker)(void* context, const WorkerOptions* options, void** worker);
  void (*close_worker)(void* worker);
  int8_t (*worker_address)(void* worker, void** address, size_t* bytes);
  void (*free_address)(void* worker, void* address);
  int8_t (*worker_descriptor)(void* worker, int* descriptor);
  int8_t (*arm)(void* worker);
  int8_t (*signal)(void* worker);
  unsigned (*progress)(void* worker);
  int8_t (*open_endpoint)(void* worker, const EndpointOptions* options, void** endpoint);
  void* (*close_endpoint)(void* endpoint, const RequestOptions* options);
  void (*print_endpoint)(void* endpoint, FILE* to);
  int8_t (*map_memory)(void* context, const MemoryOptions* options, void** memory);
  int8_t (*unmap_memory)(void* context, void* memory);
  int8_t (*pack_key)(void* context, void* memory, void** key, size_t* bytes);
  void (*free_packed_key)(void* key);
  int8_t (*unpack_key)(void* endpoint, const void* packed, void** key);
  void (*free_key)(void* key);
  void* (*read)(void* endpoint, void* target, size_t bytes, uint64_t source, void* key,
                const RequestOptions* options);
  int8_t (*handle)(void* worker, const HandlerOptions* options);
  void* (*send)(void* endpoint, unsigned id, const void* header, size_t header_bytes,
                const void* data, size_t bytes, const RequestOptions* options);
  int8_t (*request_status)(void* request);
  void (*free_request)(void* request);

  // Opens the UCX that the process has loaded, or else the system's, or else the one at `beside`.
  // If that one has a name of its own, as in NIXL's wheel, it comes before the system's, because its
  // owner would load it as a second copy. Returns null, with why. The library stays open.
  static std::unique_ptr<const UcxLibrary> open(const std::string& beside, std::string* error);
};

// Returns the paths of this process's copies of UCX, the last loaded at the end. Each copy patches
// munmap for its registration cache, so that only the last one hears of memory that is gone.
std::vector<std::string> loaded_ucx_copies();

// The library answers with a request, with null where it is done already, or with an error in place
// of an address.
inline bool is_failure(const void* request) {
  const auto number = reinterpret_cast<intptr_t>(request);
  return number < 0 && number >= -100;
}
inline bool is_under_way(const void* request) { return request != nullptr && !is_failure(request); }

std::string printed_by(const std::function<void(FILE*)>& print);

// Returns a context's RDMA NICs, or without `rdma` its TCP devices. `printed` is what UCX says of
// the context, in lines like "resource 3  :  md 2  dev 1  flags -- rc_verbs/mlx5_0:1".
std::vector<std::string> devices_in(const std::string& printed, bool rdma);

// Returns whether UCX_TLS names EFA's transport `srd`; only then does an EFA count as an RDMA NIC.
// After a failure UCX reports srd's reads as cancelled while the NIC may still write their targets.
bool is_srd_asked_for();

// Names a connection's lanes that read the other side's memory by themselves. If there is none,
// names all its lanes, and `*reading` is false. `printed` is what UCX says of the connection, in
// lines like "lane[0]:  1:rc_mlx5/mlx5_0:1.0 md[0] -> ... rma_bw#0".
std::string lanes_in(const std::string& printed, bool* reading);

// What the environment tells the library of its ways: "UCX_TLS=tcp", by variables with this ending.
std::string ucx_settings(const std::string& ending = "");
// Where these differ, the library may end a process by another's first message.
inline constexpr const char* kUcxMustAgree = "_ERROR_HANDLING";

}  // namespace kvstore
