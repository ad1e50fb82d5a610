// The gather/scatter kernel: it moves blocks between an engine's strided pages and flat memory (the
// pinned pool, or a buffer of ours), and changes their order on the way.
//
// gather_scatter.cu makes it a kernel, and the host shares its tables' types. NVRTC has no standard
// library, so it includes nothing. After a change, run make_ptx.py and then
// tests/cpp/translate_ptx.py.
//
// A *move* is some consecutive bytes of one block, cut into *tiles*. A warp takes one tile at a time
// and walks it in the flat memory's order, so that its accesses cross PCIe as full packets.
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
constexpr u32 kWordsInFlight = 4;  // A thread loads them all before it stores one.
constexpr u32 kTileWords = kWarpThreads * kWordsInFlight;
constexpr u32 kDims = 4;
constexpr u32 kBytesMax = 1U << 31;  // Blocks are shorter than this.

// A GPU has no instruction that divides, so the host supplies the reciprocal.
struct Divisor {
  u64 reciprocal;  // (2^64 - 1) / value
  u32 value;
  // REQUIRES: number < kBytesMax.
  KVSTORE_KERNEL_CODE u32 into(u32 number) const {
    const u64 next = number + 1;
    const u64 low = next * static_cast<u32>(reciprocal);
    return static_cast<u32>((next * static_cast<u32>(reciprocal >> 32) + (low >> 32)) >> 32);
  }
};

// Consecutive runs of a block (block_memory.h) that differ only in their base, as layers do.
struct Shape {
  Divisor piece_bytes;
  Divisor counts[kDims];  // the innermost first; an unused one is 1
  u64 strides[kDims];
  u32 first_byte;  // in the block
  u32 first_base;
};

struct Move {
  u64 origin;      // of the block's strided memory
  u64 flat;        // where byte 0 of the block would be in the flat memory
  u32 first_byte;  // in the block
  u32 end_byte;
  u32 first_tile;
  u32 end_tile;
  u32 shape;
  u32 word_bytes;  // 1, 2, 4, 8 or 16: it divides every address and length of the move
};

struct Launch {
  u64 moves;  // These three are addresses of arrays on the device.
  u64 shapes;
  u64 bases;
  // The flat memory has `flat_width` bytes every `flat_stride`: a reader's share of the heads.
  Divisor flat_width;
  u64 flat_stride;
  u32 num_moves;
  u32 num_tiles;
  u32 to_gpu;
};

struct alignas(16) Word16 {
  u64 low, high;
};

// `Memory` has table<T>(address, index), load<Word>(address) and store(address, word).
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
                                   u32 tile, u32 stream, Memory& memory) {
  u64 sources[kWordsInFlight] = {}, targets[kWordsInFlight] = {};
  u32 count = 0;
  KVSTORE_UNROLL
  for (u32 i = 0; i < kWordsInFlight; ++i) {
    const u32 word = (tile - move.first_tile) * kTileWords + i * kWarpThreads + stream;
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

// Returns the number of the move that has this tile; it is `first` or a later one.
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

// All that one thread does. Threads share nothing, so they may run in any order.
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
