#include "disk/admission.h"

#include <algorithm>
#include <utility>

namespace kvstore {
namespace {

// A hash table remembers the blocks that were not admitted to the SSD. It has one entry per 64 KiB
// of SSD capacity.
constexpr uint64_t kBytesPerMark = 64 << 10;
constexpr double kDay = 86'400e9;
// Unused write budget accumulates for at most ten minutes. The value is in nanoseconds.
constexpr double kBurst = 600e9;
// Part of the write budget is reserved for blocks that were used more than once. That part is at
// most 1/16 of the SSD's capacity.
constexpr double kReusedShare = 1.0 / 16;

}  // namespace

Admission::Admission(const Options& options, uint64_t capacity_bytes, Nanos now)
    : only_reused_(options.only_reused),
      // The write budget refills a little below the daily limit. This leaves room for unused budget
      // that carries over from the day before.
      bytes_per_ns_(options.budget * static_cast<double>(capacity_bytes) / (kDay + kBurst)),
      balance_max_(bytes_per_ns_ * kBurst),
      for_reused_(std::min(balance_max_ / 2, kReusedShare * static_cast<double>(capacity_bytes))),
      filled_at_(now) {
  if (only_reused_ || options.budget > 0)
    refused_.resize(std::clamp<uint64_t>(capacity_bytes / kBytesPerMark, 1 << 14, 1 << 24));
}

double Admission::balance(Nanos now) {
  const Nanos passed = std::max<Nanos>(0, now - filled_at_);
  filled_at_ += passed;
  return balance_ = std::min(balance_max_, balance_ + bytes_per_ns_ * static_cast<double>(passed));
}

bool Admission::admits(uint64_t name, bool reused, bool tier_full, Nanos now) {
  if (reused || admits_all()) return true;
  const std::lock_guard lock(mutex_);
  if (!(only_reused_ && tier_full) && balance(now) >= for_reused_) return true;
  const auto mark = static_cast<uint16_t>(name >> 48 | 1);
  return std::exchange(refused_[(name >> 16) % refused_.size()], mark) == mark;
}

bool Admission::spend(uint64_t bytes, Nanos now) {
  if (bytes_per_ns_ == 0) return true;
  const std::lock_guard lock(mutex_);
  // A block that exceeds even a full balance leaves a debt, or it could never be written.
  if (balance(now) < std::min(balance_max_, static_cast<double>(bytes))) return false;
  balance_ -= static_cast<double>(bytes);
  return true;
}

void Admission::refund(uint64_t bytes) {
  if (bytes_per_ns_ == 0) return;
  const std::lock_guard lock(mutex_);
  balance_ += static_cast<double>(bytes);
}

}  // namespace kvstore
