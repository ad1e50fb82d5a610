// Blocks of the SSD tier come up to memory (node.h, "raise"), where all readers find them.
//
//   claim → read, and take a slot meanwhile → check → commit → lease
#include <algorithm>
#include <utility>

#include "node/node.h"
#include "values/crc32c.h"

namespace kvstore {
namespace {

constexpr std::chrono::milliseconds kRoomPause{1};
constexpr uint64_t kSpareRegions = 5;  // filling, being written, free ahead
constexpr std::chrono::milliseconds kClaimPause{20};
constexpr Nanos kToFinish = 1'000 * kMillisecond;  // to write the last regions of a save
constexpr Nanos kDiskTending = 1'000 * kMillisecond;

// Copies a block into its slot; false if its bytes are not those that were put.
bool fill_slot(uint8_t* segment, const Pool::Taken& slot, const DiskRecord& record,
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

struct Node::Rising {
  size_t item;
  size_t held_before;  // blocks of the batch before it that are in memory
  DiskFound found;
  Stamp stamp = 0;
  Pool::Taken slot;
};

// Ends them, however the rising ends.
struct Node::Claims {
  ~Claims() {
    const std::lock_guard lock(node.raising_mutex_);
    for (const Rising& done : rising)
      node.raising_.erase(node.blocks_.name_below(node.blocks_.hash(done.found.record.key), space));
    node.raised_.notify_all();
  }
  Node& node;
  const std::vector<Rising>& rising;
  const Namespace& space;
};

Node::Raised Node::raise(std::span<const BlockKey> keys, const Namespace& space, bool run,
                         const CallLimits& limits, const HandOn& hand_on) {
  Raised raised(blocks_);
  // Who is late already would take memory from others for nothing.
  if (limits.passed() || !limits.waits || !blocks_.any_below(keys, space, run)) return raised;
  const uint64_t batch = blocks_.next_batch();
  std::vector<Rising> rising;
  std::vector<size_t> elsewhere;  // on their way up for others
  for (size_t i = 0; i < keys.size(); ++i) {
    const Stamp stamp = make_stamp(batch, i);
    // All of the batch is held: what comes up must not push out what is there. Who asked uses it.
    if (const auto here = blocks_.lease(keys[i], space, stamp, false)) {
      raised.entries_.push_back(here->entry);
    } else if (auto found = blocks_.find_below(keys[i], space)) {
      if (claim(keys[i], space)) {
        rising.push_back({i, raised.entries_.size(), std::move(*found), stamp, {}});
      } else {
        elsewhere.push_back(i);
      }
    } else if (blocks_.holds(keys[i], space)) {  // it came up between the two looks
      elsewhere.push_back(i);
    } else if (run) {
      break;
    }
  }
  bring_up(rising, space, limits, hand_on, &raised.entries_);
  for (const size_t i : elsewhere) {
    wait_for_claim(blocks_.name_below(blocks_.hash(keys[i]), space), limits);
    if (const auto here = blocks_.lease(keys[i], space, make_stamp(batch, i), false))
      raised.entries_.push_back(here->entry);
  }
  return raised;
}

void Node::bring_up(std::vector<Rising>& rising, const Namespace& space, const CallLimits& limits,
                    const HandOn& hand_on, std::vector<EntryRef>* raised) {
  const Claims claims{*this, rising, space};
  std::vector<DiskFound> wanted;
  wanted.reserve(rising.size());
  for (const Rising& one : rising) wanted.push_back(one.found);
  const RoomWait room(*this);
  const auto take_slots = [&] {
    size_t count = 0;
    while (count < rising.size() && take_room(&rising[count], room, limits, raised)) ++count;
    return count;
  };
  const auto take = [&](size_t i, std::span<const uint8_t> bytes, bool bad) {
    const DiskFound& found = rising[i].found;
    const Pool::Taken& slot = rising[i].slot;
    if (!bytes.empty() && fill_slot(segment_->data(), slot, found.record, bytes)) {
      if (blocks_.commit_from_below(found, slot.slot, space, rising[i].stamp)) {
        below_->use(found.ref);
        if (const auto here = blocks_.lease(found.record.key, space, rising[i].stamp, false)) {
          raised->push_back(here->entry);
          if (hand_on) hand_on(rising[i].item, found.record, bytes);
        }
      }
    } else {
      pool_.free(slot.slot);
      if (bad || !bytes.empty()) blocks_.drop_below(found);
    }
  };
  below_->read(wanted, limits.deadline, take, [&] { return limits.stopped(); }, take_slots);
}

// Waits only for what ends by itself: memory still to be populated, and a disk that is behind.
// Otherwise it gives up later blocks of the batch, which are of no use without this one.
bool Node::take_room(Rising* rising, const RoomWait& room, const CallLimits& limits,
                     std::vector<EntryRef>* held) {
  while (true) {
    const bool over = limits.passed() || limits.stopped();
    const bool overdue = room.overdue(limits.deadline);
    const uint64_t catch_ups = below_->catch_ups();
    auto slot = blocks_.take_slot(rising->found.record.length, {rising->stamp, overdue});
    if (slot) rising->slot = std::move(*slot);
    if (slot || over) return slot.has_value();
    if (populating() || (!overdue && (below_->behind() || below_->catch_ups() != catch_ups))) {
      std::this_thread::sleep_for(kRoomPause);
    } else if (held->size() > rising->held_before) {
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
  const std::lock_guard lock(raising_mutex_);
  return blocks_.tier_of(key, hashed, space) == Tier::kDisk &&
         raising_.insert(blocks_.name_below(hashed, space)).second;
}

void Node::wait_for_claim(uint64_t name, const CallLimits& limits) {
  std::unique_lock lock(raising_mutex_);
  while (raising_.contains(name) && !limits.passed() && !limits.stopped())
    raised_.wait_for(lock, kClaimPause);
}

// ---- before the end ----------------------------------------------------------------------------

void Node::save_below(Nanos deadline) {
  // No more than the tier has room for: the youngest must not make room for the oldest.
  const uint64_t region_bytes = below_->region_bytes();
  const uint64_t most = below_->usage().capacity_bytes / region_bytes - kSpareRegions;
  const uint64_t last_life = below_->lives() + most;
  const uint64_t at_risk = below_->life_at_risk(blocks_.bytes_by_life());
  for (const EntryRef ref : blocks_.by_age()) {
    if (below_->lives() > last_life) break;
    while (monotonic_now() < deadline && below_->on() && !blocks_.save_below(ref, at_risk))
      std::this_thread::sleep_for(kRoomPause);
    if (monotonic_now() >= deadline) break;
  }
  below_->finish(std::max(deadline, monotonic_now() + kToFinish));
}

// ---- in the background -------------------------------------------------------------------------

// Makes regions free before they are needed, and looks after a disk that has failed.
void Node::tend_below() {
  uint64_t switches = below_->switches();
  while (true) {
    below_->wait_for_work(later(monotonic_now(), kDiskTending));
    {
      const std::lock_guard lock(mutex_);
      if (stopping_) return;
      ++refills_wanted_;  // eviction may have waited for the disk
    }
    evict_.notify_one();
    try {
      while (const auto leaving = below_->leaving())
        blocks_.empty_region(*leaving, later(monotonic_now(), kDiskTending));
      below_->look_after();
    } catch (const std::bad_alloc&) {
      continue;  // at the next look there may be some
    }
    if (std::exchange(switches, below_->switches()) != below_->switches()) blocks_.report_anew();
    room_freed();
  }
}

}  // namespace kvstore
