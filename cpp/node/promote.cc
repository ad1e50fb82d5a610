// Blocks of the SSD tier are promoted to memory (node.h), where all readers find them.
//
//   claim → read, and take a slot meanwhile → check → commit → lease
#include <algorithm>
#include <utility>

#include "node/node.h"
#include "values/crc32c.h"

namespace kvstore {
namespace {

constexpr std::chrono::milliseconds kRoomPause{1};
constexpr std::chrono::milliseconds kClaimPause{20};
constexpr Nanos kToFinish = 1'000 * kMillisecond;  // to write the last regions of a save
constexpr Nanos kDiskTending = 1'000 * kMillisecond;

// Copies a block into its slot; false if its bytes are not those that were put.
bool fill_slot(uint8_t* segment, const Pool::Taken& slot, const BlockRecord& record,
               std::span<const uint8_t> bytes) {
  if (record.parts.size() != (record.length + record.part_bytes - 1) / record.part_bytes)
    return false;
  bool good = true;
  uint32_t checksum = 0;
  const uint8_t* from = bytes.data();
  for_each_piece(segment, slot.extents, 0, record.length, record.part_bytes,
                 [&](uint64_t part, std::span<uint8_t> piece, bool ends_part) {
                   checksum = copy_crc32c(checksum, piece.data(), from, piece.size());
                   from += piece.size();
                   if (ends_part) good &= std::exchange(checksum, 0) == record.parts[part];
                 });
  return good;
}

}  // namespace

struct Node::Promotion {
  size_t item;
  size_t held_before;  // blocks of the batch before it that are in memory
  DiskFound found;
  Stamp stamp = 0;
  Pool::Taken slot;
};

// Releases the claims when the promotion ends, also on failure.
struct Node::Claims {
  ~Claims() {
    const std::lock_guard lock(node.promoting_mutex_);
    for (const Promotion& done : promotions)
      node.promoting_.erase(node.blocks_.name_ssd(node.blocks_.hash(done.found.record.key), space));
    node.raised_.notify_all();
  }
  Node& node;
  const std::vector<Promotion>& promotions;
  const Namespace& space;
};

Node::Promoted Node::promote(std::span<const BlockKey> keys, const Namespace& space, bool run,
                             const CallLimits& limits, const HandOn& hand_on) {
  Promoted promoted(blocks_);
  // Who is late already would take memory from others for nothing.
  if (limits.passed() || !limits.waits || !blocks_.any_on_ssd(keys, space, run)) return promoted;
  const uint64_t batch = blocks_.next_batch(monotonic_now());
  std::vector<Promotion> promotions;
  std::vector<size_t> elsewhere;  // Other calls are promoting these.
  for (size_t i = 0; i < keys.size(); ++i) {
    const Stamp stamp = make_stamp(batch, i);
    // All of the batch is held: a promotion must not push out what is there. Who asked uses it.
    if (const auto here = blocks_.lease(keys[i], space, stamp, false)) {
      promoted.entries_.push_back(here->entry);
    } else if (auto found = blocks_.find_on_ssd(keys[i], space)) {
      if (claim(keys[i], space)) {
        promotions.push_back({i, promoted.entries_.size(), std::move(*found), stamp, {}});
      } else {
        elsewhere.push_back(i);
      }
    } else if (blocks_.holds(keys[i], space)) {  // it came up between the two looks
      elsewhere.push_back(i);
    } else if (run) {
      break;
    }
  }
  promote_batch(promotions, space, limits, hand_on, &promoted.entries_);
  for (const size_t i : elsewhere) {
    wait_for_claim(blocks_.name_ssd(blocks_.hash(keys[i]), space), limits);
    if (const auto here = blocks_.lease(keys[i], space, make_stamp(batch, i), false))
      promoted.entries_.push_back(here->entry);
  }
  return promoted;
}

void Node::promote_batch(std::vector<Promotion>& promotions, const Namespace& space,
                         const CallLimits& limits, const HandOn& hand_on,
                         std::vector<EntryRef>* promoted) {
  const Claims claims{*this, promotions, space};
  std::vector<DiskFound> wanted;
  wanted.reserve(promotions.size());
  for (const Promotion& one : promotions) wanted.push_back(one.found);
  const RoomWait room(*this);
  const auto take_slots = [&] {
    size_t count = 0;
    while (count < promotions.size() && take_room(&promotions[count], room, limits, promoted))
      ++count;
    return count;
  };
  const auto take = [&](size_t i, std::span<const uint8_t> bytes, bool bad) {
    const DiskFound& found = promotions[i].found;
    const Pool::Taken& slot = promotions[i].slot;
    if (!bytes.empty() && fill_slot(segment_->data(), slot, found.record, bytes)) {
      if (blocks_.commit_promoted(found, slot.slot, space, promotions[i].stamp)) {
        ssd_->of(found.ref).use(found.ref);
        if (const auto here = blocks_.lease(found.record.key, space, promotions[i].stamp, false)) {
          promoted->push_back(here->entry);
          if (hand_on) hand_on(promotions[i].item, found.record, bytes);
        }
      }
    } else {
      pool_.free(slot.slot);
      if (bad || !bytes.empty()) blocks_.drop_from_ssd(found);
    }
  };
  ssd_->read(wanted, limits.deadline, take, [&] { return limits.stopped(); }, take_slots);
}

// Waits only for what ends by itself: memory still to be populated, and a disk that is behind.
// Otherwise it gives up later blocks of the batch, which are of no use without this one.
bool Node::take_room(Promotion* promotion, const RoomWait& room, const CallLimits& limits,
                     std::vector<EntryRef>* held) {
  while (true) {
    const bool over = limits.passed() || limits.stopped();
    const bool overdue = room.overdue(limits.deadline);
    const uint64_t catch_ups = ssd_->catch_ups();
    auto slot = blocks_.take_slot(promotion->found.record.length, {promotion->stamp, overdue});
    if (slot) promotion->slot = std::move(*slot);
    if (slot || over) return slot.has_value();
    if (populating() || (!overdue && (ssd_->behind() || ssd_->catch_ups() != catch_ups))) {
      std::this_thread::sleep_for(kRoomPause);
    } else if (held->size() > promotion->held_before) {
      blocks_.release(held->back());
      held->pop_back();
    } else {
      return false;
    }
  }
}

// False: another call is bringing it up, or has just done so.
bool Node::claim(const BlockKey& key, const Namespace& space) {
  const uint64_t hashed = blocks_.hash(key);
  const std::lock_guard lock(promoting_mutex_);
  return blocks_.tier_of(key, hashed, space) == TierKind::kDisk &&
         promoting_.insert(blocks_.name_ssd(hashed, space)).second;
}

void Node::wait_for_claim(uint64_t name, const CallLimits& limits) {
  std::unique_lock lock(promoting_mutex_);
  while (promoting_.contains(name) && !limits.passed() && !limits.stopped())
    raised_.wait_for(lock, kClaimPause);
}

// ---- before the end ----------------------------------------------------------------------------

void Node::demote_all(Nanos deadline) {
  // No more than the tier has room for: the youngest must not make room for the oldest.
  const uint64_t last_life = ssd_->lives() + ssd_->regions_to_save();
  const uint64_t at_risk = ssd_->life_at_risk(blocks_.bytes_by_life());
  for (const EntryRef ref : blocks_.by_age()) {
    if (ssd_->lives() > last_life) break;
    while (monotonic_now() < deadline && ssd_->on() && !blocks_.demote_copy(ref, at_risk))
      std::this_thread::sleep_for(kRoomPause);
    if (monotonic_now() >= deadline) break;
  }
  ssd_->finish(std::max(deadline, monotonic_now() + kToFinish));
}

// ---- in the background -------------------------------------------------------------------------

// Makes regions free before they are needed, and looks after a disk that has failed.
void Node::tend_ssd() {
  uint64_t switches = ssd_->switches();
  while (true) {
    ssd_->wait_for_work(later(monotonic_now(), kDiskTending));
    {
      const std::lock_guard lock(mutex_);
      if (stopping_) return;
      ++refills_wanted_;  // eviction may have waited for the disk
    }
    evict_.notify_one();
    try {
      while (const auto leaving = ssd_->leaving())
        blocks_.empty_region(*leaving, later(monotonic_now(), kDiskTending));
      ssd_->look_after();
    } catch (const std::bad_alloc&) {
      continue;  // at the next look there may be some
    }
    if (std::exchange(switches, ssd_->switches()) != ssd_->switches()) blocks_.report_anew();
    room_freed();
  }
}

}  // namespace kvstore
