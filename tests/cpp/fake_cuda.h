// How tests play the engine on the GPU that fake_cuda.cc pretends to be.
#pragma once

#include <cstddef>
#include <cstdint>

struct FakeCounts {
  uint64_t calls;             // of the driver's functions
  uint64_t launches;          // of the gather/scatter kernel
  uint64_t registered_bytes;  // moved to or from registered host memory: a pool's, or UCX's
  uint64_t staged_bytes;      // moved to or from staging buffers, with the kernel's tables
  uint64_t busy_ns;           // from giving a stream work to the end of the wait for it
};

extern "C" {
// A device's memory: its address there; and as the host may look at it, while nothing is under way.
uint64_t fake_allocate(size_t bytes);
void fake_free(uint64_t address);
uint8_t* fake_contents(uint64_t address);
uint64_t fake_adopt(void* contents, size_t bytes);  // The host's memory gets a device's address.
// The engine leaves this much of the GPU free, and so many pinned bytes take one byte of that.
void fake_limit_memory(uint64_t spare_bytes, uint64_t pinned_per_table_byte);
uint64_t fake_free_bytes();

void* fake_stream();
// Computes these bytes: `after_us` from now, and not before what the stream was given earlier.
void fake_kernel(void* stream, uint64_t address, const void* result, size_t bytes, int after_us);
// The next so many of those run now, and the host sees their end.
void fake_finish(void* stream, size_t count);
// Waits for all streams; what calls should have waited for stays a fault.
void fake_settle();

// The copy or launch after so many more fails: at once, or only when somebody waits for it.
void fake_fail_copy(int after, bool late);
void fake_refuse_context(bool refuse);  // as a driver does that has lost its device
// Some thread captures a graph: it breaks by most calls of others, unless they are relaxed.
void fake_capture(bool begin);
void fake_batches(bool known);  // whether the driver takes many copies in one call
size_t fake_largest_batch();    // since the last call

// One of these holds until the next call; FAKE_CUDA_PLANT in the environment sets the first.
//   "wrong stride"   the kernel walks one dimension by another's stride
//   "short batches"  a batch loses its last copy
//   "old driver"     the PTX is refused
//   "full"           the GPU has no free memory
//   "pins fail"      cuMemHostRegister is refused
//   "slow pins"      it takes 30 ms, and so does cuMemHostUnregister
//   "pins wait"      neither returns
//   "copies wait"    copies and launches stay in their streams
//   "engine waits"   an engine's work stays in its stream
//   "no copies"      the kernel and copies of registered memory move nothing, and are only counted;
//                    registering backs no memory
void fake_plant(const char* fault);
void fake_count(FakeCounts* counts);  // since the last call
uint64_t fake_pinned_bytes();
int fake_waiters();       // threads that wait for a stream
bool fake_has_context();  // in this thread

// A network card that reaches a device's memory by itself (fake_ucx.cc). What it has written is
// there once the driver was asked to see it.
bool fake_is_device(uint64_t address);
bool fake_card_read(uint64_t address, void* target, size_t bytes);
bool fake_card_write(uint64_t address, const void* source, size_t bytes);

void fake_fail_card(int count);  // at so many of its next reads and writes
uint64_t fake_card_bytes();      // that it has read and written since the last call

void fake_fault(const char* what);
// What was done wrong since the last call, a line each; empty: nothing.
const char* fake_faults();
}
