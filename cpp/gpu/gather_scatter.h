// The gather/scatter kernel copies blocks between an engine's strided KV pages and a contiguous
// ("flat") buffer, and converts their layout as it copies. The flat buffer is the pinned DRAM pool
// or a staging buffer.
//
// The data is divided into small tiles, and each warp copies one tile at a time. A warp accesses
// host memory sequentially, to fill whole PCIe packets.
//
// Both host code and the kernel (gather_scatter.cu) use this header. It has no #includes, because
// NVRTC has no standard library.
//
// After changing the code, run make_ptx.py and then tests/cpp/translate_ptx.py.
#pragma once

#ifdef __CUDACC__
#define KVSTORE_KERNEL_CODE __device__ __forceinline__
#define KVSTORE_UNROLL _Pragma("unroll")
#else
#define KVSTORE_KERNEL_CODE inline
#define KVSTORE_UNROLL
#endif

namespace kvstore::kernel {

using u32 = unsigned int;
using u64 = unsigned long long;

constexpr u32 kWarpThreads = 32;
constexpr u32 kBlockThreads = 512;
// A thread loads this many words before it stores them, to hide memory latency.
constexpr u32 kWordsInFlight = 4;
constexpr u32 kTileWords = kWarpThreads * kWordsInFlight;
constexpr u32 kDims = 4;
constexpr u32 kBytesMax = 1U << 31;  // The kernel handles only blocks smaller than this.

// GPUs have no integer division instruction, so Divisor multiplies by a reciprocal that the host
// has computed.
struct Divisor {
  u64 reciprocal;  // `reciprocal` is 1 / value in fixed point, computed as (2^64 - 1) / value.
  u32 value;
  // Returns number / value. REQUIRES: number < kBytesMax.
  KVSTORE_KERNEL_CODE u32 into(u32 number) const {
    const u64 next = number + 1;
    const u64 low = next * static_cast<u32>(reciprocal);
    return static_cast<u32>((next * static_cast<u32>(reciprocal >> 32) + (low >> 32)) >> 32);
  }
};

// A Shape describes a group of arrays that have the same sizes and strides, typically one per model
// layer.
struct Shape {
  Divisor piece_bytes;
  // `counts` holds the size of each array dimension, innermost first. Unused dimensions have size
  // 1.
  Divisor counts[kDims];
  u64 strides[kDims];
  // `first_byte` is the offset within the block at which the first of these arrays starts.
  u32 first_byte;
  u32 first_base;
};

struct Move {
  u64 origin;      // `origin` is the block's base address in GPU memory.
  u64 flat;        // `flat` is the block's address in the DRAM pool or staging buffer.
  u32 first_byte;  // Bytes [first_byte, end_byte) of the block are copied.
  u32 end_byte;
  u32 first_tile;
  u32 end_tile;
  u32 shape;
  // `word_bytes` is the size of each memory access: 1, 2, 4, 8 or 16 bytes. All addresses and
  // lengths in the copy are multiples of this size.
  u32 word_bytes;
};

struct Launch {
  u64 moves;  // `moves`, `shapes` and `bases` are addresses of arrays that the GPU can read.
  u64 shapes;
  u64 bases;
  // A tensor-parallel rank may need only its own attention heads from a stored block. The kernel
  // then copies `flat_width` bytes out of every `flat_stride` bytes, and skips the rest.
  Divisor flat_width;
  u64 flat_stride;
  u32 num_moves;
  u32 num_tiles;
  u32 to_gpu;
};

struct alignas(16) Word16 {
  u64 low, high;
};

// Translates an offset within a block (`byte`) to an address in the engine's KV cache.
//
// The kernel does all its reads and writes through the `memory` object. Its type must provide
// table<T>(address, index), load<Word>(address) and store(address, word).
template <class Memory>
KVSTORE_KERNEL_CODE u64 strided_address(const Launch& launch, const Move& move, const Shape& shape,
                                        u32 byte, Memory& memory) {
  const u32 within = byte - shape.first_byte;
  u32 index = shape.piece_bytes.into(within);
  u64 address = move.origin + (within - index * shape.piece_bytes.value);
  KVSTORE_UNROLL
  for (u32 dim = 0; dim < kDims; ++dim) {
    const u32 outer = shape.counts[dim].into(index);
    address += (index - outer * shape.counts[dim].value) * shape.strides[dim];
    index = outer;
  }
  return address + memory.template table<u64>(launch.bases, shape.first_base + index);
}

KVSTORE_KERNEL_CODE u64 flat_address(const Launch& launch, const Move& move, u32 byte) {
  const u32 row = launch.flat_width.into(byte);
  return move.flat + row * launch.flat_stride + (byte - row * launch.flat_width.value);
}

template <class Word, class Memory>
KVSTORE_KERNEL_CODE void copy_words(const u64* sources, const u64* targets, u32 count,
                                    Memory& memory) {
  Word words[kWordsInFlight] = {};
  KVSTORE_UNROLL
  for (u32 i = 0; i < kWordsInFlight; ++i) {
    if (i < count) words[i] = memory.template load<Word>(sources[i]);
  }
  KVSTORE_UNROLL
  for (u32 i = 0; i < kWordsInFlight; ++i) {
    if (i < count) memory.store(targets[i], words[i]);
  }
}

template <class Memory>
KVSTORE_KERNEL_CODE void copy_tile(const Launch& launch, const Move& move, const Shape& shape,
                                   u32 tile, u32 lane, Memory& memory) {
  u64 sources[kWordsInFlight] = {}, targets[kWordsInFlight] = {};
  u32 count = 0;
  KVSTORE_UNROLL
  for (u32 i = 0; i < kWordsInFlight; ++i) {
    const u32 word = (tile - move.first_tile) * kTileWords + i * kWarpThreads + lane;
    const u32 byte = move.first_byte + word * move.word_bytes;
    if (byte >= move.end_byte) continue;
    const u64 strided = strided_address(launch, move, shape, byte, memory);
    const u64 flat = flat_address(launch, move, byte);
    sources[i] = launch.to_gpu != 0 ? flat : strided;
    targets[i] = launch.to_gpu != 0 ? strided : flat;
    count = i + 1;
  }
  if (move.word_bytes == 16) return copy_words<Word16>(sources, targets, count, memory);
  if (move.word_bytes == 8) return copy_words<u64>(sources, targets, count, memory);
  if (move.word_bytes == 4) return copy_words<u32>(sources, targets, count, memory);
  if (move.word_bytes == 2) return copy_words<unsigned short>(sources, targets, count, memory);
  copy_words<unsigned char>(sources, targets, count, memory);
}

// Returns the index of the Move that `tile` belongs to. The search starts at index `first`.
template <class Memory>
KVSTORE_KERNEL_CODE u32 find_move(const Launch& launch, u32 first, u32 tile, Memory& memory) {
  for (u32 last = launch.num_moves - 1; first < last;) {
    const u32 middle = first + (last - first) / 2;
    if (tile < memory.template table<Move>(launch.moves, middle).end_tile) {
      last = middle;
    } else {
      first = middle + 1;
    }
  }
  return first;
}

// Does the work of one GPU thread. Threads share no state, so they may run in any order.
template <class Memory>
KVSTORE_KERNEL_CODE void run_thread(const Launch& launch, u32 thread, u32 threads, Memory& memory) {
  const u32 warps = threads / kWarpThreads;
  u32 number = 0;
  for (u32 tile = thread / kWarpThreads; tile < launch.num_tiles;) {
    number = find_move(launch, number, tile, memory);
    const Move move = memory.template table<Move>(launch.moves, number);
    const Shape shape = memory.template table<Shape>(launch.shapes, move.shape);
    do {
      copy_tile(launch, move, shape, tile, thread % kWarpThreads, memory);
      tile += warps;
    } while (tile < move.end_tile);
  }
}

}  // namespace kvstore::kernel
