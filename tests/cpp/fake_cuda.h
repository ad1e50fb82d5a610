// Declares the calls with which tests control the fake GPU (fake_cuda.cc) and act as its engine.
#pragma once

#include <cstddef>
#include <cstdint>

struct FakeCounts {
  uint64_t calls;             // Counts calls of driver functions.
  uint64_t launches;          // Counts launches of the gather/scatter kernel.
  uint64_t registered_bytes;  // Counts bytes moved to or from a pool's or UCX's host memory.
  uint64_t staged_bytes;      // Counts bytes moved via staging buffers, including kernel tables.
  uint64_t busy_ns;           // Sums the time from submitting work until the wait for it ends.
};

extern "C" {
// fake_allocate() returns a GPU address. fake_contents() returns a host pointer to the same memory,
// which is safe to use only while no work is in flight.
uint64_t fake_allocate(size_t bytes);
void fake_free(uint64_t address);
uint8_t* fake_contents(uint64_t address);
uint64_t fake_adopt(void* contents, size_t bytes);  // Gives existing host memory a GPU address.
// Sets the GPU's free memory, and how many pinned host bytes cost one byte of GPU page tables.
void fake_limit_memory(uint64_t spare_bytes, uint64_t pinned_per_table_byte);
uint64_t fake_free_bytes();

void* fake_stream();
// Enqueues an engine kernel that writes `result` to `address`, at least `after_us` from now.
void fake_kernel(void* stream, uint64_t address, const void* result, size_t bytes, int after_us);
// Runs the stream's next `count` kernels now, and marks them as synchronised with the host.
void fake_finish(void* stream, size_t count);
// Waits for all streams. Missing synchronisation in the code under test still counts as a fault.
void fake_settle();

// Makes a copy or launch fail after `after` successful ones. With `late`, the error appears only
// when a caller waits for it.
void fake_fail_copy(int after, bool late);
void fake_refuse_context(bool refuse);  // Simulates a driver that has lost its GPU.
// Simulates a CUDA graph capture, which most calls break unless their thread is in relaxed mode.
void fake_capture(bool begin);
void fake_batches(bool known);  // Sets whether the driver supports batched copies.
size_t fake_largest_batch();    // Returns the largest batch of copies since the last call.

// Injects one fault, which lasts until the next call. FAKE_CUDA_PLANT sets the initial fault.
//   "wrong stride"   The kernel uses another dimension's stride.
//   "short batches"  A batch loses its last copy.
//   "old driver"     The PTX is rejected.
//   "full"           The GPU has no free memory.
//   "pins fail"      cuMemHostRegister fails.
//   "slow pins"      cuMemHostRegister and cuMemHostUnregister take 30 ms.
//   "pins wait"      cuMemHostRegister and cuMemHostUnregister block.
//   "copies wait"    Copies and launches stay queued.
//   "engine waits"   The engine's kernels stay queued.
//   "no copies"      The kernel and copies of registered memory are counted but move nothing, and
//                    registering does not populate memory.
void fake_plant(const char* fault);
void fake_count(FakeCounts* counts);  // Reads and resets the counters.
uint64_t fake_pinned_bytes();
int fake_waiters();       // Returns how many threads are waiting for a stream.
bool fake_has_context();  // Returns whether this thread has a current CUDA context.

// The fake NIC (fake_ucx.cc) accesses GPU memory through these calls. Its writes become visible
// only after the driver is asked to flush RDMA writes.
bool fake_is_device(uint64_t address);
bool fake_card_read(uint64_t address, void* target, size_t bytes);
bool fake_card_write(uint64_t address, const void* source, size_t bytes);

void fake_fail_card(int count);  // Fails the NIC's next `count` reads or writes.
uint64_t fake_card_bytes();      // Returns the bytes that the NIC moved since the last call.

void fake_fault(const char* what);
// Returns the faults recorded since the last call, one per line, or an empty string.
const char* fake_faults();
}
