// Fakes UCX with two RDMA NICs that support GPUDirect. It is built as libucp.so.0. All peers live
// in one process, so a remote read is a memory copy.
//
// As on a real NIC, a read completes later, while its worker is progressed. It can access only
// registered memory, and accesses GPU memory (fake_cuda.cc) directly. Tests can make reads fail.
//
// As on Soft-RoCE, each NIC reaches only the peer's NIC of the same number, and reads hang while
// their link is down. An address with a second byte denotes an unresponsive peer, whose reads end
// only after the endpoint is closed and fake_let_go() is called.
//
// The fake cannot test speed, real NICs' restrictions, or whether our declarations match UCX's.
#include <sys/eventfd.h>
#include <unistd.h>

#include <algorithm>
#include <atomic>
#include <cstring>
#include <deque>
#include <map>
#include <mutex>
#include <string>

#include "fake_cuda.h"
#include "wire/ucx_library.h"

namespace {

using kvstore::ContextReport;
using kvstore::MemoryOptions;
using kvstore::RequestOptions;

constexpr int8_t kFailed = -3, kCancelled = -16, kOutOfMemory = -4;

struct Context {
  char nic;  // This is the NIC's number.
  bool has_efa;
};
struct Worker;
struct Endpoint {
  Worker* worker;
  bool silent;
};
struct Read {
  void* target;
  uint64_t source;
  size_t bytes;
  uint64_t key;
  RequestOptions options;
  const Endpoint* endpoint;  // The pointer is null once the endpoint is closed.
  bool silent;
  int8_t status = kvstore::kUcxUnderWay;
};
struct Worker {
  int wake = eventfd(0, EFD_NONBLOCK);
  std::deque<Read*> reads;
  char nic = '0';  // The NIC's number also serves as the worker's address.
};

std::atomic<int> endpoints_made{0}, workers_made{0}, reads_cancelled{0}, contexts_with_efa{0};
std::atomic<bool> link_down[2], refuses_memory, registers_slowly, lets_go, has_efa;
std::atomic<size_t> region_bytes_max[2];  // Each NIC has its own limit; 0 means unlimited.
std::mutex mutex;
// Maps each registered address, which doubles as the remote key, to its size. `mutex` guards it.
std::multimap<uint64_t, size_t> lent;

// Copies without synchronisation, like a NIC. ThreadSanitizer is disabled here, because readers
// detect afterwards whether the slot was reused during the copy.
__attribute__((no_sanitize("thread"))) void copy_beside(void* target, const void* source,
                                                        size_t bytes) {
  auto* const to = static_cast<volatile uint8_t*>(target);
  const auto* const from = static_cast<const volatile uint8_t*>(source);
  for (size_t i = 0; i < bytes; ++i) to[i] = from[i];
}

int8_t copy(const Read& read) {
  {
    const std::lock_guard lock(mutex);
    const auto [first, end] = lent.equal_range(read.key);
    if (std::none_of(first, end, [&](const auto& own) {
          return read.source >= own.first && read.source + read.bytes <= own.first + own.second;
        }))
      return kFailed;
  }
  const auto target = reinterpret_cast<uintptr_t>(read.target);
  const auto* const source = reinterpret_cast<const void*>(read.source);
  bool done = true;
  if (fake_is_device(read.source)) {
    done = fake_card_read(read.source, read.target, read.bytes);
  } else if (fake_is_device(target)) {
    done = fake_card_write(target, source, read.bytes);
  } else {
    copy_beside(read.target, source, read.bytes);
  }
  return done ? kvstore::kUcxDone : kFailed;
}

// UCX 1.16 mistakes GPU memory for host memory unless the CUDA context is current.
void want_context(const void* memory) {
  if (fake_is_device(reinterpret_cast<uintptr_t>(memory)) && !fake_has_context())
    fake_fault("UCX was given GPU memory without a current context");
}

void end(Read* read, int8_t status) {
  read->status = status;
  if (read->options.done != nullptr) read->options.done(read, status, read->options.of);
}

}  // namespace

extern "C" {

int fake_endpoints_made() { return endpoints_made.load(); }
int fake_workers_made() { return workers_made.load(); }
int fake_reads_cancelled() { return reads_cancelled.load(); }
void fake_add_efa(bool adds) { has_efa.store(adds); }
int fake_contexts_with_efa() { return contexts_with_efa.load(); }
void fake_let_go(bool lets) { lets_go.store(lets); }
// Stalls memory registration until this is called again with false.
void fake_register_slowly(bool slowly) { registers_slowly.store(slowly); }
void fake_limit_regions(int nic, size_t bytes) { region_bytes_max[nic].store(bytes); }
void fake_refuse_memory(bool refuses) { refuses_memory.store(refuses); }
void fake_set_link_down(int nic, bool down) { link_down[nic].store(down); }

void ucp_get_version(unsigned* major, unsigned* minor, unsigned* release) {
  *major = 1;
  *minor = 16;
  *release = 0;
}
const char* ucs_status_string(int8_t) { return "the stand-in refuses"; }
int8_t ucp_config_read(const char*, const char*, void** config) {
  *config = new std::string();
  return 0;
}
int8_t ucp_config_modify(void* config, const char* name, const char* value) {
  if (std::string(name) == "NET_DEVICES") *static_cast<std::string*>(config) = value;
  return 0;
}
void ucp_config_release(void* config) { delete static_cast<std::string*>(config); }
int8_t ucp_init_version(unsigned, unsigned, const void*, const void* config, void** context) {
  const auto& devices = *static_cast<const std::string*>(config);
  const bool efa = has_efa.load() && (devices.empty() || devices.find("efa") != std::string::npos);
  contexts_with_efa += efa ? 1 : 0;
  *context = new Context{devices == "stand_in_1:1" ? '1' : '0', efa};
  return 0;
}
void ucp_cleanup(void* context) {
  contexts_with_efa -= static_cast<Context*>(context)->has_efa ? 1 : 0;
  delete static_cast<Context*>(context);
}
void ucp_context_print_info(void* context, FILE* to) {
  if (static_cast<Context*>(context)->has_efa)
    fputs("#  resource 4  :  md 3  dev 3  flags -- srd/stand_in_efa:1\n", to);
  fputs(
      "#  resource 0  :  md 0  dev 0  flags -- tcp/eth0\n"
      "#  resource 1  :  md 1  dev 1  flags -- rc_verbs/stand_in_0:1\n"
      "#  resource 2  :  md 1  dev 1  flags -- ud_verbs/stand_in_0:1\n"
      "#  resource 3  :  md 2  dev 2  flags -- rc_verbs/stand_in_1:1\n",
      to);
}
int8_t ucp_context_query(void*, ContextReport* report) {
  report->memory_kinds = 3;  // The two bits stand for host memory and CUDA memory.
  return 0;
}
int8_t ucp_worker_create(void* context, const void*, void** worker) {
  auto* const made = new Worker();
  made->nic = static_cast<Context*>(context)->nic;
  *worker = made;
  ++workers_made;
  return 0;
}
void ucp_worker_destroy(void* worker) {
  close(static_cast<Worker*>(worker)->wake);
  delete static_cast<Worker*>(worker);
}
int8_t ucp_worker_get_address(void* worker, void** address, size_t* bytes) {
  *address = &static_cast<Worker*>(worker)->nic;
  *bytes = 1;
  return 0;
}
void ucp_worker_release_address(void*, void*) {}
int8_t ucp_worker_get_efd(void* worker, int* descriptor) {
  *descriptor = static_cast<Worker*>(worker)->wake;
  return 0;
}
int8_t ucp_worker_arm(void*) { return 0; }
int8_t ucp_worker_signal(void* worker) {
  return eventfd_write(static_cast<Worker*>(worker)->wake, 1) == 0 ? 0 : kFailed;
}
unsigned ucp_worker_progress(void* worker) {
  auto& reads = static_cast<Worker*>(worker)->reads;
  const bool down = link_down[static_cast<Worker*>(worker)->nic - '0'].load();
  const auto next = std::ranges::find_if(reads, [&](const Read* one) {
    return one->endpoint == nullptr ? !one->silent || lets_go.load() : !one->silent && !down;
  });
  if (next == reads.end()) return 0;
  Read* const read = *next;
  reads.erase(next);
  end(read, read->endpoint == nullptr ? kCancelled : copy(*read));
  return 1;
}
int8_t ucp_ep_create(void* worker, const kvstore::EndpointOptions* options, void** endpoint) {
  if (*static_cast<const char*>(options->address) != static_cast<Worker*>(worker)->nic)
    return kFailed;
  *endpoint = new Endpoint{static_cast<Worker*>(worker),
                           static_cast<const char*>(options->address)[1] != 0};
  ++endpoints_made;
  return 0;
}
void* ucp_ep_close_nbx(void* endpoint, const RequestOptions*) {
  const std::unique_ptr<Endpoint> closed(static_cast<Endpoint*>(endpoint));
  for (Read* const read : closed->worker->reads) {
    if (read->endpoint != endpoint) continue;
    read->endpoint = nullptr;
    ++reads_cancelled;
  }
  return nullptr;
}
void ucp_ep_print_info(void*, FILE* to) {
  fputs("#  lane[0]:  0:rc_mlx5/stand_in:1.0 md[0] -> addr[0].md[0]/ib rma_bw#0\n", to);
}
int8_t ucp_mem_map(void* context, const MemoryOptions* options, void** memory) {
  while (registers_slowly.load()) usleep(1000);
  const size_t most = region_bytes_max[static_cast<Context*>(context)->nic - '0'].load();
  if (refuses_memory.load() || (most > 0 && options->bytes > most)) return kOutOfMemory;
  want_context(options->address);
  const auto address = reinterpret_cast<uintptr_t>(options->address);
  const std::lock_guard lock(mutex);
  constexpr unsigned kAccess = 8, kRemoteWrite = 512;
  if ((options->mask & kAccess) == 0 || (options->access & kRemoteWrite) != 0)
    fake_fault("memory was registered for remote writes");
  lent.emplace(address, options->bytes);
  *memory = options->address;
  return 0;
}
int8_t ucp_mem_unmap(void*, void* memory) {
  want_context(memory);
  const std::lock_guard lock(mutex);
  const auto own = lent.find(reinterpret_cast<uintptr_t>(memory));
  if (own == lent.end()) return kFailed;
  lent.erase(own);
  return 0;
}
int8_t ucp_rkey_pack(void*, void* memory, void** key, size_t* bytes) {
  *bytes = sizeof memory;
  *key = malloc(*bytes);
  if (*key == nullptr) return kOutOfMemory;
  memcpy(*key, &memory, sizeof memory);
  return 0;
}
void ucp_rkey_buffer_release(void* key) { free(key); }
int8_t ucp_ep_rkey_unpack(void*, const void* packed, void** key) {
  memcpy(key, packed, sizeof *key);
  return 0;
}
void ucp_rkey_destroy(void*) {}
void* ucp_get_nbx(void* endpoint, void* target, size_t bytes, uint64_t source, void* key,
                  const RequestOptions* options) {
  want_context(target);
  const auto* const to = static_cast<Endpoint*>(endpoint);
  auto* const read =
      new Read{target, source, bytes, reinterpret_cast<uintptr_t>(key), *options, to, to->silent};
  to->worker->reads.push_back(read);
  return read;
}
int8_t ucp_request_check_status(void* request) { return static_cast<Read*>(request)->status; }
void ucp_request_free(void* request) { delete static_cast<Read*>(request); }

// Active messages are used only without an RDMA NIC, so these functions are stubs.
int8_t ucp_worker_set_am_recv_handler(void*, const void*) { return 0; }
void* ucp_am_send_nbx(void*, unsigned, const void*, size_t, const void*, size_t, const void*) {
  abort();
}
}
