// This header declares the parts of UCX's public API that kvstore uses, under our own names. The
// library is loaded at run time, so the structs must match UCX's binary layout.
#pragma once

#include <cstddef>
#include <cstdint>
#include <cstdio>
#include <functional>
#include <memory>
#include <string>
#include <vector>

namespace kvstore {

// In each struct below, `mask` says which fields are set. UCX ignores the other fields.
struct MessageOrigin {
  uint64_t mask;
  void* endpoint;  // A reply to the message is sent to this endpoint.
};

struct ContextOptions {
  uint64_t mask;
  uint64_t features;
};
struct ContextReport {
  uint64_t mask;
  size_t request_bytes;
  int thread_mode;
  uint64_t memory_kinds;  // One bit is set for each supported memory type.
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

// These bits of RequestOptions::mask say which fields are set.
inline constexpr uint32_t kCallbackField = 2, kUserDataField = 4, kFlagsField = 16;
inline constexpr uint32_t kCloseAtOnce = 1;  // This flag closes an endpoint without flushing it.
// kWithReplyEndpoint lets the receiver of a UCX message reply to the sender. kEager makes UCX send
// the data at once, without a rendezvous handshake.
inline constexpr uint32_t kWithReplyEndpoint = 1, kEager = 2;
// UCX sets kHasReplyEndpoint on a received message if we can reply to the sender. It sets
// kDataPending if the message's data has not arrived yet.
inline constexpr uint64_t kHasReplyEndpoint = 1, kDataPending = 1 << 17;

inline constexpr int8_t kUcxDone = 0, kUcxUnderWay = 1;  // UCX's error statuses are negative.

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

  // Loads UCX permanently, or returns null and sets `*error`. If the process has already loaded
  // UCX, that copy is used.
  //
  // `beside` is the path of a UCX library from a Python package. If that package is NIXL, we load
  // its library, so that the process has only one UCX. Otherwise we try the system's UCX first.
  static std::unique_ptr<const UcxLibrary> open(const std::string& beside, std::string* error);
};

// Returns the paths of the loaded UCX libraries, in load order.
//
// Loading several copies of UCX is unsafe. Only the last copy sees munmap() calls, so the others
// keep stale RDMA registrations.
std::vector<std::string> loaded_ucx_copies();

// A non-blocking UCX call normally returns a pointer to its pending request. Null means that the
// call has already finished. A small negative value is an error code.
inline bool is_failure(const void* request) {
  const auto number = reinterpret_cast<intptr_t>(request);
  return number < 0 && number >= -100;
}
inline bool is_under_way(const void* request) { return request != nullptr && !is_failure(request); }

std::string printed_by(const std::function<void(FILE*)>& print);

// Returns a context's RDMA NICs, or its TCP devices if `rdma` is false. `printed` is UCX's
// description of the context, with lines like
// "resource 3  :  md 2  dev 1  flags -- rc_verbs/mlx5_0:1".
std::vector<std::string> devices_in(const std::string& printed, bool rdma);

// Returns whether the user has enabled AWS EFA (`srd`) in UCX_TLS. EFA is opt-in because a
// cancelled read may still write to its buffer.
bool is_srd_asked_for();

// Returns the transports that a UCX connection uses for one-sided reads. If there are none, returns
// all its transports and sets `*reading` to false.
//
// `printed` is UCX's description of the connection. It has one line per transport, such as
// "lane[0]: 1:rc_mlx5/mlx5_0:1.0 md[0] -> ... rma_bw#0".
std::string lanes_in(const std::string& printed, bool* reading);

// Returns the UCX environment variables whose names end in `ending`, in the form "UCX_TLS=tcp".
std::string ucx_settings(const std::string& ending = "");
// Returns whether two results of ucx_settings() list the same settings, in any order.
bool same_ucx_settings(const std::string& one, const std::string& other);
// Returns whether a result of ucx_settings() is empty or ends in one of UCX's spellings of "yes".
bool is_on_or_unset(const std::string& setting);
// The UCX_*_ERROR_HANDLING environment variables must be the same on the client and the node.
// Otherwise UCX may abort the process that receives the first message.
inline constexpr const char* kUcxMustAgree = "_ERROR_HANDLING";

}  // namespace kvstore
