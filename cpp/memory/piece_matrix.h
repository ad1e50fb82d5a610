// The functions in this file copy a strided 2-D array of small pieces to or from a contiguous
// buffer.
// Threads: the functions have no state, so any thread may call them.
#pragma once

#include <cstdint>

namespace kvstore {

// A PieceMatrix is a strided 2-D array whose elements ("pieces") are `piece_bytes` long, and are
// copied in row-major order. Strides are in bytes, and may be negative.
struct PieceMatrix {
  uint8_t* base;
  uint64_t piece_bytes;
  uint64_t rows;
  uint64_t columns;
  int64_t row_stride;
  int64_t column_stride;

  uint64_t bytes() const { return piece_bytes * rows * columns; }
};

// gather() copies the matrix into the contiguous buffer `ours`, and scatter() does the reverse.
// Transposed arrays with elements of 1, 2, 4 or 8 bytes take a SIMD fast path.
// REQUIRES: `ours` holds matrix.bytes() bytes, and does not overlap the matrix. After scatter(),
// this thread calls fence_copies() before anyone else uses the matrix.
void gather(const PieceMatrix& matrix, uint8_t* ours);
void scatter(const PieceMatrix& matrix, const uint8_t* ours);

}  // namespace kvstore
