#include "values/crc32c.h"

#include <algorithm>
#include <array>
#include <bit>
#include <cstring>

#include "values/copy_loop.h"

#if defined(__x86_64__)
#include <immintrin.h>
#elif defined(__aarch64__)
#include <arm_acle.h>
#include <arm_neon.h>
#include <sys/auxv.h>
#endif

namespace kvstore {
namespace {

static_assert(std::endian::native == std::endian::little, "words are read in host byte order");

// ---- arithmetic modulo the polynomial, at compile time -----------------------------------------
// Polynomials are stored bit-reflected, so bit 31 is the coefficient of x^0.

constexpr uint32_t kPolynomial = 0x82F63B78u;

constexpr uint32_t times_x(uint32_t a) { return (a >> 1) ^ ((a & 1) ? kPolynomial : 0); }

constexpr uint32_t multiply(uint32_t a, uint32_t b) {
  uint32_t product = 0;
  for (uint32_t bit = 0x80000000u; bit != 0; bit >>= 1) {
    if (a & bit) product ^= b;
    b = times_x(b);
  }
  return product;
}

constexpr uint32_t power_of_x(unsigned exponent) {
  uint32_t power = 0x80000000u;
  for (unsigned i = 0; i < exponent; ++i) power = times_x(power);
  return power;
}

// Entry i is the polynomial x^(8 * 2^i). Multiplying a CRC by it has the effect of appending 2^i
// zero bytes to the data.
constexpr auto kZeroByteFactors = [] {
  std::array<uint32_t, 64> powers{power_of_x(8)};
  for (size_t i = 1; i < powers.size(); ++i) powers[i] = multiply(powers[i - 1], powers[i - 1]);
  return powers;
}();

// This class helps to compute the CRC of two concatenated strings A and B. If `shift` is
// constructed with B's length, then crc(AB) = shift(crc(A)) ^ crc(B).
class Shift {
 public:
  explicit Shift(uint64_t bytes) {
    uint32_t power = power_of_x(0);
    for (; bytes != 0; bytes &= bytes - 1)
      power = multiply(power, kZeroByteFactors[static_cast<size_t>(std::countr_zero(bytes))]);
    for (size_t bit = of_bit_.size(); bit-- > 0; power = times_x(power)) of_bit_[bit] = power;
  }
  uint32_t operator()(uint32_t crc) const {
    uint32_t product = 0;
    for (unsigned bit = 0; bit < 32; ++bit) product ^= of_bit_[bit] & (0U - (crc >> bit & 1));
    return product;
  }

 private:
  std::array<uint32_t, 32> of_bit_{};
};

// ---- portable: slicing by 8 --------------------------------------------------------------------

using SliceTables = std::array<std::array<uint32_t, 256>, 8>;

constexpr SliceTables make_slice_tables() {
  SliceTables tables{};
  for (uint32_t byte = 0; byte < 256; ++byte) {
    uint32_t crc = byte;
    for (int i = 0; i < 8; ++i) crc = times_x(crc);
    tables[0][byte] = crc;
  }
  for (size_t slice = 1; slice < 8; ++slice) {
    for (size_t byte = 0; byte < 256; ++byte) {
      const uint32_t crc = tables[slice - 1][byte];
      tables[slice][byte] = (crc >> 8) ^ tables[0][crc & 255];
    }
  }
  return tables;
}

constexpr SliceTables kSlices = make_slice_tables();

uint64_t load8(const uint8_t* from) {
  uint64_t word;
  std::memcpy(&word, from, sizeof word);
  return word;
}

// This fallback for CPUs without AVX copies 8 KiB at a time, so that the data stays in cache. It
// computes the checksum from the copy, because another thread might modify the source.
template <uint32_t (*crc32c_path_fn)(uint32_t, const void*, size_t)>
uint32_t copy_in_pieces(uint32_t crc, void* target, const void* source, size_t bytes) {
  constexpr size_t kPieceBytes = 8192;
  auto* to = static_cast<uint8_t*>(target);
  auto* from = static_cast<const uint8_t*>(source);
  while (bytes > 0) {
    const size_t piece = std::min(bytes, kPieceBytes);
    std::memcpy(to, from, piece);
    crc = crc32c_path_fn(crc, to, piece);
    to += piece, from += piece, bytes -= piece;
  }
  return crc;
}

using Three = std::array<uint32_t, 3>;
using ThreePieces = std::array<const uint8_t*, 3>;

template <uint32_t (*crc32c_path_fn)(uint32_t, const void*, size_t)>
Three three_in_turn(const ThreePieces& pieces, size_t bytes) {
  return {crc32c_path_fn(0, pieces[0], bytes), crc32c_path_fn(0, pieces[1], bytes),
          crc32c_path_fn(0, pieces[2], bytes)};
}

// ---- CRC instructions: three lanes -------------------------------------------------------------
// The CRC instruction has a latency of three cycles, but can start every cycle. The input is
// therefore split into three ranges ("lanes") that are checksummed together and then combined:
// crc(ABC) = crc(A) * x^|BC| + crc(B) * x^|C| + crc(C).

#if defined(__x86_64__) || defined(__aarch64__)

constexpr size_t kLineBytes = 64;

// The CRC loop works on three ranges at once. Each range has at most this many cache lines (21
// KiB). Ranges of 5-16 KiB were 5-20% slower, and ranges of 32 KiB suffer from 4K aliasing.
constexpr size_t kLaneLinesMax = 341;
static_assert(kLaneLinesMax % 64 > 8 && kLaneLinesMax % 64 < 56);

// kShifts[i] is the factor that extends a CRC over i cache lines of zeros. Each factor is divided
// by x^33, to cancel an extra x^33 that shift_lines() introduces.
constexpr auto kShifts = [] {
  std::array<uint32_t, 2 * kLaneLinesMax + 1> shifts{};
  const uint32_t line = power_of_x(8 * kLineBytes);
  shifts[1] = power_of_x(8 * kLineBytes - 33);
  for (size_t i = 2; i < shifts.size(); ++i) shifts[i] = multiply(shifts[i - 1], line);
  return shifts;
}();

#if defined(__x86_64__)

#define KVSTORE_CRC_TARGET __attribute__((target("sse4.2,pclmul")))
#define KVSTORE_COPY_TARGET __attribute__((target("sse4.2,pclmul,avx")))

KVSTORE_CRC_TARGET inline uint64_t add8(uint64_t crc, uint64_t word) {
  return _mm_crc32_u64(crc, word);
}

KVSTORE_CRC_TARGET inline uint64_t add1(uint64_t crc, uint8_t byte) {
  return _mm_crc32_u8(static_cast<uint32_t>(crc), byte);
}

KVSTORE_CRC_TARGET inline uint64_t shift_lines(uint64_t crc, size_t lines) {
  const __m128i product = _mm_clmulepi64_si128(_mm_cvtsi64_si128(static_cast<int64_t>(crc)),
                                               _mm_cvtsi64_si128(kShifts[lines]), 0);
  return _mm_crc32_u64(0, static_cast<uint64_t>(_mm_cvtsi128_si64(product)));
}

#else

#define KVSTORE_CRC_TARGET __attribute__((target("+crc+crypto")))

KVSTORE_CRC_TARGET inline uint64_t add8(uint64_t crc, uint64_t word) {
  return __crc32cd(static_cast<uint32_t>(crc), word);
}

KVSTORE_CRC_TARGET inline uint64_t add1(uint64_t crc, uint8_t byte) {
  return __crc32cb(static_cast<uint32_t>(crc), byte);
}

KVSTORE_CRC_TARGET inline uint64_t shift_lines(uint64_t crc, size_t lines) {
  const poly128_t product = vmull_p64(crc, kShifts[lines]);
  return __crc32cd(0, vgetq_lane_u64(vreinterpretq_u64_p128(product), 0));
}

#endif

// The checksum loops prefetch this many bytes ahead.
constexpr size_t kReadAheadBytes = 2048;

KVSTORE_CRC_TARGET uint32_t crc32c_lanes(uint32_t crc, const void* data, size_t bytes) {
  auto* from = static_cast<const uint8_t*>(data);
  uint64_t sum = ~crc;
  while (bytes >= 3 * kLineBytes) {
    const size_t lines = std::min(bytes / (3 * kLineBytes), kLaneLinesMax);
    const size_t lane = lines * kLineBytes;
    uint64_t second = 0;
    uint64_t third = 0;
    for (size_t i = 0; i < lane; i += kLineBytes) {
      const uint8_t* const ahead = from + i + kReadAheadBytes;
      __builtin_prefetch(ahead);
      __builtin_prefetch(ahead + lane);
      __builtin_prefetch(ahead + 2 * lane);
      for (size_t j = i; j < i + kLineBytes; j += 8) {
        sum = add8(sum, load8(from + j));
        second = add8(second, load8(from + lane + j));
        third = add8(third, load8(from + 2 * lane + j));
      }
    }
    sum = shift_lines(sum, 2 * lines) ^ shift_lines(second, lines) ^ third;
    from += 3 * lane, bytes -= 3 * lane;
  }
  for (; bytes >= 8; from += 8, bytes -= 8) sum = add8(sum, load8(from));
  for (; bytes > 0; ++from, --bytes) sum = add1(sum, *from);
  return ~static_cast<uint32_t>(sum);
}

// Computes the checksums of three buffers in one loop. If the buffers are short, the loop also
// prefetches the memory after them, which is likely to be read next.
KVSTORE_CRC_TARGET Three three_lanes(const ThreePieces& pieces, size_t bytes) {
  const auto [a, b, c] = pieces;
  uint64_t first = UINT32_MAX, second = UINT32_MAX, third = UINT32_MAX;
  const size_t whole = bytes / kLineBytes * kLineBytes;
  const size_t ahead = bytes <= 4 * kReadAheadBytes ? 3 * bytes : kReadAheadBytes;
  for (size_t i = 0; i < whole; i += kLineBytes) {
    __builtin_prefetch(a + i + ahead);
    __builtin_prefetch(b + i + ahead);
    __builtin_prefetch(c + i + ahead);
    for (size_t j = i; j < i + kLineBytes; j += 8) {
      first = add8(first, load8(a + j));
      second = add8(second, load8(b + j));
      third = add8(third, load8(c + j));
    }
  }
  return {crc32c_lanes(~static_cast<uint32_t>(first), a + whole, bytes - whole),
          crc32c_lanes(~static_cast<uint32_t>(second), b + whole, bytes - whole),
          crc32c_lanes(~static_cast<uint32_t>(third), c + whole, bytes - whole)};
}

#endif

// ---- x86-64: copy with checksum ----------------------------------------------------------------

#if defined(__x86_64__)

// A copy must be at least this large to use non-temporal stores. On Zen 3, their speedup was 1.05x
// at 2 KiB, 1.25x at 4 KiB and 1.4-1.6x at 64 KiB.
//
// If the target is already in the CPU cache, ordinary stores are 1.1-1.7x faster than non-temporal
// ones. That case is rare in a large memory pool.
constexpr size_t kStreamBytesMin = 2048;

// The copy loop prefetches this many bytes ahead; anything from 256 to 1024 performed alike.
// Without prefetching, copies at random addresses were 10-25% slower (measured without huge pages).
constexpr size_t kPrefetchBytes = 512;

// A copy is split into three ranges. If each is at most this long, the loop prefetches past the end
// of the source, where the next copy usually starts. This made 4-16 KiB copies 1.5x faster.
constexpr size_t kShortLaneBytes = size_t{6} << 10;

KVSTORE_COPY_TARGET inline uint64_t add32(uint64_t crc, __m256i words) {
  const __m128i low = _mm256_castsi256_si128(words);
  const __m128i high = _mm256_extractf128_si256(words, 1);
  crc = _mm_crc32_u64(crc, static_cast<uint64_t>(_mm_cvtsi128_si64(low)));
  crc = _mm_crc32_u64(crc, static_cast<uint64_t>(_mm_extract_epi64(low, 1)));
  crc = _mm_crc32_u64(crc, static_cast<uint64_t>(_mm_cvtsi128_si64(high)));
  return _mm_crc32_u64(crc, static_cast<uint64_t>(_mm_extract_epi64(high, 1)));
}

// REQUIRES: `to` is 32-byte aligned if `streaming` is set.
template <bool streaming>
KVSTORE_COPY_TARGET inline void store32(uint8_t* to, __m256i words) {
  if constexpr (streaming) {
    _mm256_stream_si256(reinterpret_cast<__m256i*>(to), words);
  } else {
    _mm256_storeu_si256(reinterpret_cast<__m256i*>(to), words);
  }
}

KVSTORE_COPY_TARGET inline __m256i load32(const uint8_t* from) {
  return _mm256_loadu_si256(reinterpret_cast<const __m256i*>(from));
}

// The input is split into three ranges, and this function returns their length in cache lines. It
// avoids lengths near a multiple of 4 KiB, which were up to ten times slower due to 4K aliasing.
inline size_t lane_lines(size_t bytes) {
  const size_t lines = std::min(bytes / (3 * kLineBytes), kLaneLinesMax);
  const size_t phase = lines % 64;
  return lines > 32 && (phase < 8 || phase > 56) ? lines - 16 : lines;
}

// This loop reads each source word once, for both the copy and the checksum. The two therefore
// agree even if another thread modifies the source. Reading twice was 1.3x slower (10x with 4K
// aliasing).
template <bool streaming, int locality>
KVSTORE_COPY_TARGET uint64_t copy_lanes(uint64_t sum, uint8_t* to, const uint8_t* from,
                                        size_t lines) {
  const size_t lane = lines * kLineBytes;
  const size_t ahead = lane <= kShortLaneBytes ? 3 * lane + kLineBytes : kPrefetchBytes;
  uint64_t second = 0;
  uint64_t third = 0;
  for (size_t i = 0; i < lane; i += kLineBytes) {
    const uint8_t* at = from + i + ahead;
    __builtin_prefetch(at, 0, locality);
    __builtin_prefetch(at + lane, 0, locality);
    __builtin_prefetch(at + 2 * lane, 0, locality);
#pragma GCC unroll 2
    for (size_t j = i; j < i + kLineBytes; j += 32) {
      const __m256i a = load32(from + j);
      const __m256i b = load32(from + lane + j);
      const __m256i c = load32(from + 2 * lane + j);
      store32<streaming>(to + j, a);
      store32<streaming>(to + lane + j, b);
      store32<streaming>(to + 2 * lane + j, c);
      sum = add32(sum, a);
      second = add32(second, b);
      third = add32(third, c);
    }
  }
  return shift_lines(sum, 2 * lines) ^ shift_lines(second, lines) ^ third;
}

// Copies and checksums a range shorter than three cache lines. It handles tiny inputs, and the
// leftover bytes at both ends of larger ones.
KVSTORE_COPY_TARGET uint64_t copy_end(uint64_t sum, uint8_t* to, const uint8_t* from,
                                      size_t bytes) {
  for (; bytes >= 8; to += 8, from += 8, bytes -= 8) {
    const uint64_t word = load8(from);
    std::memcpy(to, &word, sizeof word);
    sum = add8(sum, word);
  }
  for (; bytes > 0; ++to, ++from, --bytes) {
    const uint8_t byte = *from;
    *to = byte;
    sum = add1(sum, byte);
  }
  return sum;
}

template <bool streaming, int locality>
KVSTORE_COPY_TARGET uint32_t copy_avx(uint32_t crc, uint8_t* to, const uint8_t* from,
                                      size_t bytes) {
  uint64_t sum = ~crc;
  if constexpr (streaming) {
    const size_t head = -reinterpret_cast<uintptr_t>(to) % kLineBytes;
    sum = copy_end(sum, to, from, head);
    to += head, from += head, bytes -= head;
  }
  while (bytes >= 3 * kLineBytes) {
    const size_t lines = lane_lines(bytes);
    const size_t step = 3 * lines * kLineBytes;
    sum = copy_lanes<streaming, locality>(sum, to, from, lines);
    to += step, from += step, bytes -= step;
  }
  if constexpr (streaming) {
    // Copy the leftover cache lines with non-temporal stores, because an ordinary store would first
    // read each line from memory.
    for (; bytes >= kLineBytes; to += kLineBytes, from += kLineBytes, bytes -= kLineBytes) {
      const __m256i first = load32(from);
      const __m256i second = load32(from + 32);
      store32<true>(to, first);
      store32<true>(to + 32, second);
      sum = add32(add32(sum, first), second);
    }
  }
  sum = copy_end(sum, to, from, bytes);
  return ~static_cast<uint32_t>(sum);
}

// The two constants are values for the locality argument of __builtin_prefetch.
constexpr int kPrefetchNta = 0;
constexpr int kPrefetchT1 = 2;

template <CopyLoop loop>
uint32_t copy_crc32c_avx(uint32_t crc, void* target, const void* source, size_t bytes) {
  auto* to = static_cast<uint8_t*>(target);
  auto* from = static_cast<const uint8_t*>(source);
  if (loop == CopyLoop::kCached) return copy_avx<false, kPrefetchT1>(crc, to, from, bytes);
  return bytes >= kStreamBytesMin ? copy_avx<true, kPrefetchNta>(crc, to, from, bytes)
                                  : copy_avx<false, kPrefetchNta>(crc, to, from, bytes);
}

// ---- x86-64: AVX-512 ---------------------------------------------------------------------------

#define KVSTORE_FOLD_TARGET __attribute__((target("sse4.2,pclmul,avx512f,vpclmulqdq")))

// CRC folding shortens the input by merging one cache line into a later one. This function returns
// the value to XOR into the later line. `lines` is the distance between the two.
template <unsigned lines>
KVSTORE_FOLD_TARGET inline __m512i fold(__m512i line) {
  // The multiplication below introduces an extra factor of x^33, so subtract 33 from the exponents.
  constexpr int64_t kEarly = power_of_x(512 * lines + 64 - 33),
                    kLate = power_of_x(512 * lines - 33);
  const __m512i shift = {kEarly, kLate, kEarly, kLate, kEarly, kLate, kEarly, kLate};
  return _mm512_clmulepi64_epi128(line, shift, 0x00) ^ _mm512_clmulepi64_epi128(line, shift, 0x11);
}

template <bool copies>
KVSTORE_FOLD_TARGET inline __m512i take_line(uint8_t* to, const uint8_t* from, size_t at) {
  __builtin_prefetch(from + at + kReadAheadBytes, 0, kPrefetchT1);
  const __m512i line = _mm512_loadu_si512(from + at);
  if constexpr (copies) _mm512_stream_si512(reinterpret_cast<__m512i*>(to + at), line);
  return line;
}

// Computes a CRC by carry-less multiplication ("folding"). Four accumulators hide the latency of
// the multiplications. For data in cache, this is 2.8 times as fast as the CRC instruction.
//
// REQUIRES: `bytes` is a multiple of 64 and at least 256. If `copies` is set, `to` is 64-byte
// aligned.
template <bool copies>
KVSTORE_FOLD_TARGET uint64_t fold_lines(uint64_t sum, uint8_t* to, const uint8_t* from,
                                        size_t bytes) {
  __m512i folded[4] = {{static_cast<int64_t>(sum)}};
  size_t at = 0;
  for (size_t i = 0; i < 4; ++i, at += kLineBytes) folded[i] ^= take_line<copies>(to, from, at);
  while (at + 4 * kLineBytes <= bytes) {
    for (size_t i = 0; i < 4; ++i, at += kLineBytes)
      folded[i] = fold<4>(folded[i]) ^ take_line<copies>(to, from, at);
  }
  __m512i last = fold<3>(folded[0]) ^ fold<2>(folded[1]) ^ fold<1>(folded[2]) ^ folded[3];
  for (; at < bytes; at += kLineBytes) last = fold<1>(last) ^ take_line<copies>(to, from, at);
  sum = 0;
  for (int word = 0; word < 8; ++word) sum = add8(sum, static_cast<uint64_t>(last[word]));
  return sum;
}

uint32_t crc32c_avx512(uint32_t crc, const void* data, size_t bytes) {
  auto* from = static_cast<const uint8_t*>(data);
  const size_t whole = bytes < 8 * kLineBytes ? 0 : bytes / kLineBytes * kLineBytes;
  if (whole > 0) crc = ~static_cast<uint32_t>(fold_lines<false>(~crc, nullptr, from, whole));
  return crc32c_lanes(crc, from + whole, bytes - whole);
}

// Copies and checksums a part of one cache line. Whole 8-byte words use non-temporal stores, which
// do not wait for the line to be read. A 4 KiB copy to offset 16 of a line gains 10-25%.
// REQUIRES: the target range starts or ends on a cache-line boundary.
KVSTORE_COPY_TARGET uint64_t stream_end(uint64_t sum, uint8_t* to, const uint8_t* from,
                                        size_t bytes) {
  if (bytes % 8 != 0) return copy_end(sum, to, from, bytes);
  for (size_t at = 0; at < bytes; at += 8) {
    const uint64_t word = load8(from + at);
    _mm_stream_si64(reinterpret_cast<long long*>(to + at), static_cast<long long>(word));
    sum = add8(sum, word);
  }
  return sum;
}

uint32_t copy_crc32c_avx512(uint32_t crc, void* target, const void* source, size_t bytes) {
  if (bytes < kStreamBytesMin)
    return copy_crc32c_avx<CopyLoop::kCached>(crc, target, source, bytes);
  auto* to = static_cast<uint8_t*>(target);
  auto* from = static_cast<const uint8_t*>(source);
  const size_t head = -reinterpret_cast<uintptr_t>(to) % kLineBytes;
  const size_t end = bytes - (bytes - head) % kLineBytes;
  uint64_t sum = stream_end(~crc, to, from, head);
  sum = fold_lines<true>(sum, to + head, from + head, end - head);
  sum = stream_end(sum, to + end, from + end, bytes - end);
  return ~static_cast<uint32_t>(sum);
}

#endif

// ---- choosing an implementation -----------------------------------------------------------------

struct CrcPath {
  const char* name;
  uint32_t (*crc)(uint32_t, const void*, size_t);
  uint32_t (*copy)(uint32_t, void*, const void*, size_t);
  Three (*three)(const ThreePieces&, size_t);
};

CrcPath choose_crc_path() {
#if defined(__x86_64__)
  if (__builtin_cpu_supports("sse4.2") && __builtin_cpu_supports("pclmul")) {
    if (copy_loop() == CopyLoop::kAvx512)
      return {"sse4.2", crc32c_avx512, copy_crc32c_avx512, three_in_turn<crc32c_avx512>};
    const auto fused = copy_loop() == CopyLoop::kStreaming ? copy_crc32c_avx<CopyLoop::kStreaming>
                                                           : copy_crc32c_avx<CopyLoop::kCached>;
    return {"sse4.2", crc32c_lanes,
            __builtin_cpu_supports("avx") ? fused : copy_in_pieces<crc32c_lanes>, three_lanes};
  }
#elif defined(__aarch64__)
  const unsigned long capabilities = getauxval(AT_HWCAP);
  if ((capabilities & HWCAP_CRC32) && (capabilities & HWCAP_PMULL)) {
    return {"armv8", crc32c_lanes, copy_in_pieces<crc32c_lanes>, three_lanes};
  }
#endif
  return {"portable", crc32c_portable, copy_crc32c_portable, three_in_turn<crc32c_portable>};
}

const CrcPath& crc_path() {
  static const CrcPath chosen = choose_crc_path();
  return chosen;
}

}  // namespace

uint32_t crc32c_portable(uint32_t crc, const void* data, size_t bytes) {
  auto* from = static_cast<const uint8_t*>(data);
  crc = ~crc;
  for (; bytes >= 8; from += 8, bytes -= 8) {
    const uint64_t word = load8(from) ^ crc;
    crc = kSlices[7][word & 255] ^ kSlices[6][(word >> 8) & 255] ^ kSlices[5][(word >> 16) & 255] ^
          kSlices[4][(word >> 24) & 255] ^ kSlices[3][(word >> 32) & 255] ^
          kSlices[2][(word >> 40) & 255] ^ kSlices[1][(word >> 48) & 255] ^ kSlices[0][word >> 56];
  }
  for (; bytes > 0; ++from, --bytes) crc = (crc >> 8) ^ kSlices[0][(crc ^ *from) & 255];
  return ~crc;
}

uint32_t copy_crc32c_portable(uint32_t crc, void* target, const void* source, size_t bytes) {
  return copy_in_pieces<crc32c_portable>(crc, target, source, bytes);
}

uint32_t crc32c(uint32_t crc, const void* data, size_t bytes) {
  return crc_path().crc(crc, data, bytes);
}

uint32_t copy_crc32c(uint32_t crc, void* target, const void* source, size_t bytes) {
  return crc_path().copy(crc, target, source, bytes);
}

void fence_copies() {
#if defined(__x86_64__)
  _mm_sfence();
#endif
}

std::array<uint32_t, 3> crc32c_of_three(const std::array<const uint8_t*, 3>& pieces, size_t bytes) {
  return crc_path().three(pieces, bytes);
}

uint32_t crc32c_of_parts(std::span<const uint32_t> parts, uint64_t part_bytes, uint64_t bytes) {
  if (parts.size() < 2) return parts.empty() ? 0 : parts[0];
  const Shift past_part(part_bytes), past_last(bytes - (parts.size() - 1) * part_bytes);
  uint32_t crc = 0;
  for (const uint32_t part : parts.first(parts.size() - 1)) crc = past_part(crc) ^ part;
  return past_last(crc) ^ parts.back();
}

const char* crc32c_path() { return crc_path().name; }

}  // namespace kvstore
