#include "memory/piece_matrix.h"

#if defined(__x86_64__)
#include <immintrin.h>
#endif

#include <algorithm>
#include <array>
#include <cstddef>
#include <cstdlib>
#include <cstring>
#include <utility>

#include "values/copy_loop.h"

namespace kvstore {
namespace {

constexpr size_t kCacheLineBytes = 64;

enum class CopyKind { kGather, kScatter, kScatterStreaming };

// Stores 16 bytes. `streaming` selects a non-temporal store, which suits whole cache lines that
// will not be read soon. It makes copies into token-major KV pages 1.3x as fast.
// REQUIRES: `to` is 16-byte aligned if `streaming` is set.
template <bool streaming>
void store16(uint8_t* to, const void* from) {
#if defined(__x86_64__)
  if constexpr (streaming) {
    _mm_stream_si128(reinterpret_cast<__m128i*>(to),
                     _mm_loadu_si128(static_cast<const __m128i*>(from)));
    return;
  }
#endif
  std::memcpy(to, from, 16);
}

template <CopyKind kind, class Ours>
void copy_piece(uint8_t* piece, Ours* ours, size_t bytes) {
  if constexpr (kind == CopyKind::kGather) {
    std::memcpy(ours, piece, bytes);
  } else {
    if (kind == CopyKind::kScatterStreaming && bytes % kCacheLineBytes == 0 &&
        reinterpret_cast<uintptr_t>(piece) % kCacheLineBytes == 0) {
      for (size_t at = 0; at < bytes; at += 16) store16<true>(piece + at, ours + at);
    } else {
      std::memcpy(piece, ours, bytes);
    }
  }
}

// ---- transposing -------------------------------------------------------------------------------
// The code below transposes small square tiles in SIMD registers, which is 12 times as fast as
// copying single elements. A tile with N rows takes log2(N) rounds. Each round interleaves row i
// with row i + N/2.

template <class T>
struct Register {
  T elements __attribute__((vector_size(16)));
};

template <class T>
inline constexpr size_t kSide = 16 / sizeof(T);

// Interleaves the first halves of the vectors `a` and `b`. If `second` is set, it interleaves their
// second halves instead.
template <class T, bool second, size_t... i>
Register<T> zip(Register<T> a, Register<T> b, std::index_sequence<i...>) {
  constexpr size_t first = second ? kSide<T> / 2 : 0;
#if defined(__clang__)
  return {__builtin_shufflevector(a.elements, b.elements, (first + i / 2 + i % 2 * kSide<T>)...)};
#else
  constexpr Register<T> order{{static_cast<T>(first + i / 2 + i % 2 * kSide<T>)...}};
  return {__builtin_shuffle(a.elements, b.elements, order.elements)};
#endif
}

template <class T, bool streaming>
void transpose_square(uint8_t* to, int64_t to_stride, const uint8_t* from, int64_t from_stride) {
  constexpr size_t side = kSide<T>;
  constexpr std::make_index_sequence<side> all;
  std::array<Register<T>, side> lines;
  for (size_t i = 0; i < side; ++i)
    std::memcpy(&lines[i], from + static_cast<int64_t>(i) * from_stride, 16);
  for (size_t round = 1; round < side; round *= 2) {
    std::array<Register<T>, side> zipped;
    for (size_t i = 0; i < side / 2; ++i) {
      zipped[2 * i] = zip<T, false>(lines[i], lines[i + side / 2], all);
      zipped[2 * i + 1] = zip<T, true>(lines[i], lines[i + side / 2], all);
    }
    lines = zipped;
  }
  for (size_t i = 0; i < side; ++i)
    store16<streaming>(to + static_cast<int64_t>(i) * to_stride, &lines[i]);
}

// Copies between a column-major matrix and a row-major buffer.
template <CopyKind kind, class T, class Ours>
void transpose(const PieceMatrix& matrix, Ours* ours) {
  constexpr size_t side = kSide<T>;
  const uint64_t length = matrix.rows;
  const auto ours_stride = static_cast<int64_t>(matrix.columns * sizeof(T));
  const uint64_t whole = length / side * side;
  const uint64_t line_bytes = length * sizeof(T);
  const bool dense = kind == CopyKind::kScatterStreaming &&
                     matrix.column_stride == static_cast<int64_t>(line_bytes) &&
                     (line_bytes | reinterpret_cast<uintptr_t>(matrix.base)) % 16 == 0;
  for (uint64_t first = 0; first < matrix.columns; first += side) {
    uint8_t* line = matrix.base + static_cast<int64_t>(first) * matrix.column_stride;
    Ours* const column = ours + first * sizeof(T);
    const uint64_t lines = std::min<uint64_t>(side, matrix.columns - first);
    uint64_t done = 0;
    for (; lines == side && done < whole; done += side) {
      Ours* const square = column + static_cast<int64_t>(done) * ours_stride;
      if constexpr (kind == CopyKind::kGather) {
        transpose_square<T, false>(square, ours_stride, line + done * sizeof(T),
                                   matrix.column_stride);
      } else if (dense) {
        transpose_square<T, true>(line + done * sizeof(T), matrix.column_stride, square,
                                  ours_stride);
      } else {
        transpose_square<T, false>(line + done * sizeof(T), matrix.column_stride, square,
                                   ours_stride);
      }
    }
    for (uint64_t i = 0; i < lines; ++i, line += matrix.column_stride) {
      for (uint64_t j = done; j < length; ++j)
        copy_piece<kind>(line + j * sizeof(T),
                         column + static_cast<int64_t>(j) * ours_stride + i * sizeof(T), sizeof(T));
    }
  }
}

// ---- copying without transposing ----------------------------------------------------------------

// Copies the matrix one element at a time. A nonzero `fixed` gives the element size at compile
// time, which lets the compiler inline the copy.
template <CopyKind kind, size_t fixed, class Ours>
void copy_pieces(const PieceMatrix& matrix, Ours* ours) {
  const size_t bytes = fixed > 0 ? fixed : matrix.piece_bytes;
  struct Axis {
    uint64_t count;
    int64_t stride;
    uint64_t ours_stride;
  };
  Axis outer{matrix.rows, matrix.row_stride, matrix.columns * bytes};
  Axis inner{matrix.columns, matrix.column_stride, bytes};
  // Order the loops so that the strided matrix is accessed sequentially. Jumping around in the
  // contiguous buffer is cheap, because that buffer is in the CPU cache.
  if (std::abs(outer.stride) < std::abs(inner.stride)) std::swap(outer, inner);
  for (uint64_t i = 0; i < outer.count; ++i) {
    uint8_t* piece = matrix.base + static_cast<int64_t>(i) * outer.stride;
    Ours* to = ours + i * outer.ours_stride;
    for (uint64_t j = 0; j < inner.count; ++j) {
      copy_piece<kind>(piece, to, bytes);
      piece += inner.stride;
      to += inner.ours_stride;
    }
  }
}

template <CopyKind kind, class T, class Ours>
void copy_elements(const PieceMatrix& matrix, Ours* ours) {
  if (matrix.row_stride == sizeof(T)) return transpose<kind, T>(matrix, ours);
  copy_pieces<kind, sizeof(T)>(matrix, ours);
}

template <CopyKind kind, class Ours>
void copy_matrix(const PieceMatrix& matrix, Ours* ours) {
  switch (matrix.piece_bytes) {
    case 1:
      return copy_elements<kind, uint8_t>(matrix, ours);
    case 2:
      return copy_elements<kind, uint16_t>(matrix, ours);
    case 4:
      return copy_elements<kind, uint32_t>(matrix, ours);
    case 8:
      return copy_elements<kind, uint64_t>(matrix, ours);
    case 16:
      return copy_pieces<kind, 16>(matrix, ours);
    case 64:
      return copy_pieces<kind, 64>(matrix, ours);
    case 128:
      return copy_pieces<kind, 128>(matrix, ours);
    case 256:
      return copy_pieces<kind, 256>(matrix, ours);
    default:
      return copy_pieces<kind, 0>(matrix, ours);
  }
}

}  // namespace

void gather(const PieceMatrix& matrix, uint8_t* ours) {
  copy_matrix<CopyKind::kGather>(matrix, ours);
}

void scatter(const PieceMatrix& matrix, const uint8_t* ours) {
  if (copy_loop() == CopyLoop::kCached) return copy_matrix<CopyKind::kScatter>(matrix, ours);
  copy_matrix<CopyKind::kScatterStreaming>(matrix, ours);
}

}  // namespace kvstore
