#include "node/scrubber.h"

#include "values/crc32c.h"

namespace kvstore {

bool Scrubber::intact(const Found& block) const {
  bool good = block.parts.size() == (block.length + block.part_bytes - 1) / block.part_bytes;
  uint32_t seen = 0;
  for_each_piece(segment_.data(), block.extents, 0, block.length, block.part_bytes,
                 [&](uint64_t part, std::span<uint8_t> piece, bool ends_part) {
                   if (!good) return;
                   seen = crc32c(seen, piece.data(), piece.size());
                   if (ends_part) good = block.parts[part] == std::exchange(seen, 0);
                 });
  return good;
}

bool Scrubber::check(const Found& leased) {
  if (intact(leased)) return true;
  const auto [stripe, id] = stripes_.lock_entry(leased.entry);
  if (stripe->entry(id).live()) table_.drop(stripe, id, BlockTable::Reason::kCorrupt);
  return false;
}

void Scrubber::scrub(uint64_t bytes_max, uint32_t blocks_max) {
  uint64_t bytes = 0;
  for (uint32_t stripes = 0, blocks = 0; stripes <= kStripes;) {
    if (const auto length = scrub_next()) {
      bytes += *length;
      if (bytes >= bytes_max || ++blocks >= blocks_max) return;
    } else {
      next_stripe_ = (next_stripe_ + 1) % kStripes;
      next_id_ = 0;
      ++stripes;
    }
  }
}

std::optional<uint64_t> Scrubber::scrub_next() {
  LockedStripe stripe = stripes_.lock_number(next_stripe_);
  if (next_id_ >= stripe->num_ids()) return std::nullopt;
  const uint32_t id = next_id_++;
  const Entry& entry = stripe->entry(id);
  if (!entry.live()) return 0;
  Found block = table_.found(stripe, id);
  const std::vector parts(block.parts.begin(), block.parts.end());
  block.parts = parts;
  bool good = false;
  stripe.without_lock([&] { good = intact(block); });
  // The lock was released during the checksum, so the slot may hold a different block by now. Use
  // the result only if the original block is still there.
  if (entry.live() && entry.slot == block.slot &&
      stripe->header(id).generation.load() == block.generation) {
    table_.counters().scrubbed.fetch_add(1, std::memory_order_relaxed);
    if (!good) table_.drop(stripe, id, BlockTable::Reason::kCorrupt);
  }
  return block.length;
}

}  // namespace kvstore
