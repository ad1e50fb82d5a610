#include "node/compactor.h"

namespace kvstore {
namespace {

// While compaction empties a 2 MiB frame, a put could fill it again. WithheldSlots prevents that by
// keeping the frame's empty slots allocated until compaction ends.
struct WithheldSlots {
  ~WithheldSlots() {
    for (const SlotId slot : slots) pool.free(slot);
  }
  Pool& pool;
  std::vector<SlotId> slots;
};

}  // namespace

bool Compactor::free_frame(SizeClass size_class, bool moves_kept) {
  const uint64_t hole_bytes = pool_.holes()[size_class];
  for (const uint32_t frame : pool_.frames_with_holes(size_class)) {
    const std::vector<Pool::Occupant> occupants = pool_.occupants(frame);
    if (!can_move(occupants, hole_bytes, moves_kept)) continue;
    WithheldSlots withheld{pool_, pool_.take_holes(frame, size_class)};
    withheld.slots.reserve(withheld.slots.size() + occupants.size());
    return std::ranges::all_of(
        occupants, [&](const auto& one) { return move(one, moves_kept, &withheld.slots); });
  }
  return false;
}

// Returns whether the blocks of one 2 MiB frame can be moved out. They must all be movable, and there
// must be enough free space elsewhere.
bool Compactor::can_move(const std::vector<Pool::Occupant>& occupants, uint64_t hole_bytes,
                         bool moves_kept) const {
  uint64_t outside = 0;
  for (const Pool::Occupant& occupant : occupants) {
    if (occupant.entry == kNoEntry) return false;
    const auto [stripe, id] = stripes_.lock_entry(occupant.entry);
    const Entry& entry = stripe->entry(id);
    if (!entry.live() || entry.slot != occupant.slot || !entry.movable(moves_kept)) return false;
    const SlotHeader& header = stripe->header(id);
    // A large block can span several 2 MiB frames. It must move as a whole, so it needs extra free
    // space.
    if (header.num_extents > 1 || header.offset % kFrameBytes + header.length > kFrameBytes)
      outside += header.length;
  }
  return !occupants.empty() && kFrameBytes + outside / 2 <= hole_bytes;
}

bool Compactor::move(const Pool::Occupant& occupant, bool moves_kept, std::vector<SlotId>* left) {
  auto [stripe, id] = stripes_.lock_entry(occupant.entry);
  const Entry& entry = stripe->entry(id);
  if (!entry.live() || entry.slot != occupant.slot || !entry.movable(moves_kept)) return false;
  const uint64_t length = stripe->header(id).length;
  const Extents from = pool_.extents(entry.slot, length);
  const auto to = pool_.take_in(entry.size_class, length);
  if (!to) return false;
  table_.lease(stripe, id);
  stripe.without_lock([&] {
    uint64_t at = 0;
    for (const Extent& extent : from) {
      const uint8_t* bytes = segment_.data() + extent.offset;
      for_each_piece(segment_.data(), to->extents, at, at + extent.bytes, length,
                     [&](uint64_t, std::span<uint8_t> piece, bool) {
                       memcpy(piece.data(), bytes, piece.size());
                       bytes += piece.size();
                     });
      at += extent.bytes;
    }
  });
  const bool live = entry.live();
  table_.release(stripe, id);
  if (!live || !entry.movable(moves_kept)) {
    pool_.free(to->slot);
    return false;
  }
  left->push_back(table_.move(stripe, id, to->slot));
  table_.counters().moved_bytes.fetch_add(length, std::memory_order_relaxed);
  return true;
}

}  // namespace kvstore
