// Fakes the CUDA driver for machines without a GPU. It is built as libcuda.so.1.
//
// As on a real GPU, the host cannot access GPU memory, and calls need a current context. Another
// thread runs the work, in order within a stream and in any order across streams. A copy is delayed
// unless a caller waits for it, and until then its target holds garbage. The gather/scatter kernel
// is the shipped PTX (translate_ptx.py), run one thread at a time in shuffled order.
//
// The fake records these faults:
// 1. an access outside registered or allocated memory;
// 2. work on memory that another stream uses, unless the host has seen that stream finish;
// 3. freeing or unregistering memory that a copy may still use.
//
// It cannot test speed, real drivers' limits, whether our declarations match theirs, how a driver
// compiles the PTX, or the default stream's implicit synchronisation.
#include "fake_cuda.h"

#include <string_view>

#include "fake_gpu.h"

namespace {

using namespace fake;

constexpr int kInvalidContext = 201, kUnsupportedPtx = 222, kNotFound = 500, kNotSupported = 801,
              kInCapture = 900;
constexpr int kRelaxed = 2;
constexpr size_t kGranuleBytes = size_t{2} << 20;

Gpu& gpu() {
  static Gpu& one = *new Gpu();  // The Gpu is leaked, because its thread never stops.
  return one;
}

thread_local int contexts = 0;      // This thread has pushed this many contexts.
thread_local int capture_mode = 0;  // Mode 0 is CUDA's strictest stream capture mode.

// Counts a driver call, and returns an error if it lacks a context or breaks a graph capture.
int allowed() {
  ++gpu().calls;
  if (contexts == 0) return kInvalidContext;
  if (!gpu().capturing.load() || capture_mode == kRelaxed) return 0;
  gpu().fault("a capture of another thread was broken");
  return kInCapture;
}

}  // namespace

extern "C" {

// ---- for tests

uint64_t fake_allocate(size_t bytes) { return gpu().allocate(bytes); }
void fake_free(uint64_t address) { gpu().free(address, Kind::kDevice, false); }
uint8_t* fake_contents(uint64_t address) { return gpu().contents(address); }
uint64_t fake_adopt(void* contents, size_t bytes) {
  return gpu().adopt(static_cast<uint8_t*>(contents), bytes);
}
void fake_limit_memory(uint64_t spare_bytes, uint64_t pinned_per_table_byte) {
  gpu().spare_bytes = spare_bytes;
  gpu().pinned_per_table_byte = pinned_per_table_byte;
}
uint64_t fake_free_bytes() { return gpu().free_bytes(); }
void fake_finish(void* stream, size_t count) { gpu().finish(gpu().stream(stream), count); }
void* fake_stream() { return gpu().make_stream(); }
void fake_kernel(void* stream, uint64_t address, const void* result, size_t bytes, int after_us) {
  gpu().compute(gpu().stream(stream), address, result, bytes, after_us);
}
void fake_settle() { gpu().settle(); }
void fake_fail_copy(int after, bool late) { gpu().fail_copy(after, late); }
void fake_refuse_context(bool refuse) { gpu().context_refused.store(refuse); }
void fake_capture(bool begin) { gpu().capturing.store(begin); }
bool fake_is_device(uint64_t address) { return gpu().has(address); }
bool fake_card_read(uint64_t address, void* target, size_t bytes) {
  if (!gpu().card_comes(address, bytes, false)) return false;
  memcpy(target, gpu().contents(address), bytes);
  return true;
}
bool fake_card_write(uint64_t address, const void* source, size_t bytes) {
  if (!gpu().card_comes(address, bytes, true)) return false;
  gpu().card_writes(address, static_cast<const uint8_t*>(source), bytes);
  return true;
}
void fake_fail_card(int count) { gpu().card_fails = count; }
uint64_t fake_card_bytes() { return gpu().card_bytes.exchange(0); }
size_t fake_largest_batch() { return gpu().largest_batch.exchange(0); }
void fake_batches(bool known) { gpu().batches.store(known); }
void fake_plant(const char* fault) { gpu().plant(fault); }
void fake_count(FakeCounts* counts) { *counts = gpu().take_counts(); }
uint64_t fake_pinned_bytes() { return gpu().pinned_bytes.load(); }
int fake_waiters() { return gpu().waiters.load(); }
bool fake_has_context() { return contexts > 0; }
void fake_fault(const char* what) { gpu().fault(what); }
const char* fake_faults() {
  static thread_local std::string faults;
  faults = gpu().take_faults();
  return faults.c_str();
}

// ---- The CUDA driver API

int cuInit(unsigned) { return 0; }
int cuDriverGetVersion(int* version) {
  *version = 12080;
  return 0;
}
int cuGetErrorString(int error, const char** text) {
  *text = "invalid argument";
  if (error == kIllegalAddress) *text = "an illegal memory access was encountered";
  if (error == kOutOfMemory) *text = "out of memory";
  if (error == kUnsupportedPtx) *text = "the PTX is too new for this driver";
  return 0;
}
int cuDeviceGetCount(int* count) {
  const char* const given = getenv("FAKE_CUDA_GPUS");  // A process uses only one of the GPUs.
  *count = given == nullptr ? 1 : std::stoi(given);
  return 0;
}
int cuDeviceGetName(char* name, int bytes, int) {
  strncpy(name, "a stand-in for a GPU", static_cast<size_t>(bytes));
  return 0;
}
int cuDeviceGetPCIBusId(char* text, int bytes, int) {
  strncpy(text, "0000:1B:00.0", static_cast<size_t>(bytes));
  return 0;
}
int cuDevicePrimaryCtxRetain(void** context, int) {
  *context = &gpu();
  return 0;
}
int cuDevicePrimaryCtxRelease_v2(int) { return 0; }
int cuCtxPushCurrent_v2(void*) {
  ++gpu().calls;
  if (gpu().context_refused.load()) return kInvalidContext;
  ++contexts;
  return 0;
}
int cuCtxPopCurrent_v2(void** context) {
  ++gpu().calls;
  if (contexts == 0) return kInvalidContext;
  --contexts;
  *context = &gpu();
  return 0;
}
int cuThreadExchangeStreamCaptureMode(int* mode) {
  ++gpu().calls;
  std::swap(*mode, capture_mode);
  return 0;
}
int cuPointerGetAttribute(void* value, int attribute, uint64_t address) {
  ++gpu().calls;
  if (attribute != 9 || !gpu().has(address)) return kInvalidValue;
  *static_cast<int*>(value) = 0;
  return 0;
}
int cuStreamCreateWithPriority(void** stream, unsigned, int) {
  if (const int refused = allowed()) return refused;
  *stream = gpu().make_stream();
  return 0;
}
int cuStreamCreate(void** stream, unsigned flags) {
  return cuStreamCreateWithPriority(stream, flags, 0);
}
int cuStreamDestroy_v2(void*) { return allowed(); }
int cuStreamSynchronize(void* stream) {
  const int refused = allowed();
  return refused ? refused : gpu().synchronize(gpu().stream(stream));
}
int cuEventCreate(void** event, unsigned) {
  if (const int refused = allowed()) return refused;
  *event = new Event();
  return 0;
}
int cuEventDestroy_v2(void* event) {
  ++gpu().calls;
  delete static_cast<Event*>(event);
  return 0;
}
int cuEventRecord(void* event, void* stream) {
  if (const int refused = allowed()) return refused;
  *static_cast<Event*>(event) = gpu().record(gpu().stream(stream));
  return 0;
}
int cuEventQuery(void* event) {
  const int refused = allowed();
  return refused ? refused : gpu().query(*static_cast<Event*>(event));
}
int cuMemGetInfo_v2(size_t* free, size_t* total) {
  *total = kArenaBytes;
  *free = gpu().free_bytes();
  return allowed();
}
int cuMemAlloc_v2(uint64_t* address, size_t bytes) {
  if (const int refused = allowed()) return refused;
  if (gpu().free_bytes() < bytes) return kOutOfMemory;
  *address = gpu().allocate(bytes);
  return 0;
}
int cuMemFree_v2(uint64_t address) {
  if (const int refused = allowed()) return refused;
  return gpu().free(address, Kind::kDevice, true) ? 0 : kInvalidValue;
}
// The fake backs addresses as soon as they are reserved, so the other virtual memory calls only
// check their arguments.
int cuMemGetAllocationGranularity(size_t* bytes, const void*, int) {
  *bytes = kGranuleBytes;
  return allowed();
}
int cuMemAddressReserve(uint64_t* address, size_t bytes, size_t, uint64_t, uint64_t) {
  *address = gpu().allocate(bytes);
  return bytes % kGranuleBytes == 0 ? allowed() : kInvalidValue;
}
int cuMemCreate(uint64_t* handle, size_t bytes, const int* properties, uint64_t) {
  if (bytes % kGranuleBytes != 0 || properties[0] != 1 || properties[2] != 1) return kInvalidValue;
  *handle = bytes;
  return gpu().free_bytes() < bytes ? kOutOfMemory : allowed();
}
int cuMemMap(uint64_t address, size_t bytes, size_t, uint64_t handle, uint64_t) {
  return handle == bytes && gpu().reaches(address + bytes - 1) ? allowed() : kInvalidValue;
}
int cuMemSetAccess(uint64_t address, size_t, const int* access, size_t) {
  return access[0] == 1 && access[2] == 3 && gpu().reaches(address) ? allowed() : kInvalidValue;
}
// The fake treats a memset as a kernel of the inference engine.
int cuMemsetD8Async(uint64_t address, uint8_t value, size_t bytes, void* stream) {
  if (const int refused = allowed()) return refused;
  fake_kernel(stream, address, std::vector(bytes, value).data(), bytes, 100);
  return 0;
}
int cuMemHostAlloc(void** memory, size_t bytes, unsigned) {
  if (const int refused = allowed()) return refused;
  *memory = new uint8_t[bytes]();
  return gpu().add_host(*memory, bytes, Kind::kAllocatedHost);
}
int cuMemFreeHost(void* memory) {
  if (const int refused = allowed()) return refused;
  if (!gpu().free(reinterpret_cast<uintptr_t>(memory), Kind::kAllocatedHost, true))
    return kInvalidValue;
  delete[] static_cast<uint8_t*>(memory);
  return 0;
}
int cuMemHostRegister_v2(void* memory, size_t bytes, unsigned flags) {
  gpu().take_time_to_pin();
  if (const int refused = allowed()) return refused;
  // Like the real driver, the fake accepts only writable mappings. It tests that with
  // MADV_POPULATE_WRITE, which older kernels lack.
  constexpr int kPopulateWrite = 23;
  static const bool known = madvise(nullptr, 0, kPopulateWrite) == 0;
  const bool backs = known && !gpu().planted("no copies");
  if (flags != 3 || (backs && madvise(memory, bytes, kPopulateWrite) != 0)) return kInvalidValue;
  return gpu().add_host(memory, bytes, Kind::kRegisteredHost);
}
int cuMemHostUnregister(void* memory) {
  gpu().take_time_to_pin();
  if (const int refused = allowed()) return refused;
  if (msync(memory, 1, MS_ASYNC) != 0) gpu().fault("memory was unmapped while it was registered");
  return gpu().free(reinterpret_cast<uintptr_t>(memory), Kind::kRegisteredHost, true)
             ? 0
             : kInvalidValue;
}
int cuMemHostGetDevicePointer_v2(uint64_t* address, void* memory, unsigned flags) {
  if (const int refused = allowed()) return refused;
  *address = reinterpret_cast<uintptr_t>(memory);
  return flags == 0 && gpu().reaches(*address) ? 0 : kInvalidValue;
}
// Uses the PTX text as the module handle, and rejects PTX that is too new for CUDA 12.0.
int cuModuleLoadData(void** module, const void* image) {
  if (const int refused = allowed()) return refused;
  const std::string_view text(static_cast<const char*>(image));
  const size_t version = text.find(".version ");
  if (version == text.npos || text.substr(version + 9, 3) > "8.0" || gpu().planted("old driver"))
    return kUnsupportedPtx;
  *module = const_cast<void*>(image);
  return 0;
}
// Finds the gather/scatter kernel, whose PTX parameter must have the size of kernel::Launch.
int cuModuleGetFunction(void** function, void* module, const char* name) {
  if (const int refused = allowed()) return refused;
  const std::string argument =
      std::string(name) + "_param_0[" + std::to_string(sizeof(kernel::Launch)) + "]";
  *function = module;
  return std::strstr(static_cast<const char*>(module), argument.c_str()) != nullptr ? 0 : kNotFound;
}
int cuLaunchKernel(void* function, unsigned grid_x, unsigned grid_y, unsigned grid_z,
                   unsigned block_x, unsigned block_y, unsigned block_z, unsigned, void* stream,
                   void** arguments, void**) {
  if (const int refused = allowed()) return refused;
  if (function == nullptr || grid_x == 0 || block_x != kernel::kBlockThreads ||
      grid_y * grid_z * block_y * block_z != 1)
    return kInvalidValue;
  return gpu().launch(gpu().stream(stream), *static_cast<kernel::Launch*>(arguments[0]),
                      grid_x * block_x);
}
int cuMemcpyAsync(uint64_t target, uint64_t source, size_t bytes, void* stream) {
  if (const int refused = allowed()) return refused;
  return gpu().copy(gpu().stream(stream), target, source, bytes);
}
int cuFlushGPUDirectRDMAWrites(int, int) {
  if (const int refused = allowed()) return refused;
  gpu().flush_rdma_writes();
  return 0;
}
int cuMemcpyBatchAsync(uint64_t* targets, uint64_t* sources, size_t* sizes, size_t count, void*,
                       size_t* firsts, size_t num_attributes, size_t* failed, void* stream) {
  if (const int refused = allowed()) return refused;
  if (!gpu().batches.load()) return kNotSupported;
  if (num_attributes != 1 || firsts[0] != 0 || stream == nullptr) return kInvalidValue;
  gpu().largest_batch.store(std::max(count, gpu().largest_batch.load()));
  if (gpu().planted("short batches")) --count;
  for (size_t i = 0; i < count; ++i) {
    *failed = i;
    const int result = gpu().copy(gpu().stream(stream), targets[i], sources[i], sizes[i]);
    if (result != 0) return result;
  }
  return 0;
}
}
