// The Latencies class keeps histograms of request latency. Latency is measured from a request's
// arrival to the last byte of its reply. All methods are thread-safe.
#pragma once

#include <algorithm>
#include <array>
#include <atomic>
#include <cstdint>

#include "wire/wire.h"

namespace kvstore {

class Latencies {
 public:
  static constexpr std::array<const char*, 5> kKinds{"match", "put", "get", "copy", "other"};
  // kBounds has the buckets' upper bounds in nanoseconds. One extra bucket counts slower requests.
  static constexpr std::array<Nanos, 12> kBounds{
      25'000,     100'000,    250'000,     1'000'000,   2'500'000,     10'000'000,
      25'000'000, 50'000'000, 100'000'000, 250'000'000, 1'000'000'000, 5'000'000'000};
  struct Histogram {
    std::array<std::atomic<uint64_t>, kBounds.size() + 1> counts{};
    std::atomic<Nanos> sum{0};
  };

  void count(wire::Type request, Nanos took) {
    Histogram& histogram = histograms_[kind_of(request)];
    const auto bucket = std::ranges::lower_bound(kBounds, took) - kBounds.begin();
    histogram.counts[static_cast<size_t>(bucket)].fetch_add(1, std::memory_order_relaxed);
    histogram.sum.fetch_add(took, std::memory_order_relaxed);
  }
  const Histogram& of(size_t kind) const { return histograms_[kind]; }

 private:
  static size_t kind_of(wire::Type request) {
    using wire::Type;
    if (request == Type::kMatch || request == Type::kExists || request == Type::kLocate) return 0;
    if ((request >= Type::kReserve && request <= Type::kPut) || request == Type::kFetch) return 1;
    if (request >= Type::kLookup && request <= Type::kRead) return 2;
    return request == Type::kPull ? 3 : 4;
  }
  std::array<Histogram, kKinds.size()> histograms_;
};

}  // namespace kvstore
