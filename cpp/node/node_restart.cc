// This file has Node's methods for a warm restart: taking over the previous process's pool, and
// passing the pool on to the next process (node.h, warm_restart.h).
#include <stdexcept>

#include "node/node.h"
#include "values/notices.h"
#include "values/system.h"

namespace kvstore {
namespace {

constexpr std::chrono::milliseconds kLookAtHolds{200};
constexpr Nanos kLateReadsWait = 2'000 * kMillisecond;

}  // namespace

void Node::restore_kept() {
  if (!warm_restart_.pending()) return;
  warm_restart_.restore_namespaces();
  // A process that ran on these disks without the pool has applied removals that the pool has missed.
  if (tier_ != nullptr && tier_->previous_start() > warm_restart_.kept_at()) {
    add_notice("warning", "the node has run without its kept pool, so the pool's " +
                              std::to_string(warm_restart_.drop()) + " blocks are dropped");
    if (ssd_tier() != nullptr) ssd_tier()->keep_room_for_pins(true);
  }
  if (!blocks_.clock.timed()) serve_kept_blocks();
  if (ssd_tier() != nullptr) ssd_tier()->restore_pins();
  if (warm_restart_.held_bytes() > 0)
    warm_restart_thread_ = std::thread([this] { free_holds_in_background(); });
}

void Node::serve_kept_blocks() {
  if (!warm_restart_.pending()) return;
  const RoomChange change(*this);
  const uint64_t offered = warm_restart_.commit();
  add_notice("info", "the kept pool serves " +
                         std::to_string(blocks_.table.counters().restored_from_pool.load()) +
                         " of its " + std::to_string(offered) + " blocks");
  if (ssd() != nullptr) ssd()->want_work();  // The SSD's pins have waited for the pool.
  room_freed();
}

uint64_t Node::drop_kept_blocks() {
  if (!warm_restart_.pending()) return 0;
  if (ssd_tier() == nullptr) return warm_restart_.drop();
  return warm_restart_.drop_for_ssd([this] { ssd_tier()->keep_room_for_pins(false); });
}

void Node::free_holds_in_background() {
  std::unique_lock lock(mutex_);
  for (bool holds = true; holds && !stopping_;) {
    lock.unlock();
    holds = warm_restart_.free_holds();
    room_freed();
    lock.lock();
    if (holds) warm_restart_due_.wait_for(lock, kLookAtHolds, [this] { return stopping_; });
  }
}

Descriptor Node::open_for_client(Session& session) {
  const uint64_t lock = random_id().high >> 2 | 1;
  Descriptor file = open_with_lock(segment_->data_fd(), lock);
  if (!file)
    throw std::length_error("this node cannot open its pool for a client: " + errno_text(errno));
  session.mapping_lock = lock;
  return file;
}

void Node::begin_keeping_pool() {
  keep_pages_after_death();
  const std::lock_guard lock(mutex_);
  for (const auto& session : sessions_) {
    if (auto held = session.lock()) kept_sessions_.push_back(std::move(held));
  }
  limits_.keeping_pool.store(true);
}

Descriptor Node::write_manifest(std::string* error) {
  stop();
  if (!late_slots_.wait_for_none(monotonic_now() + kLateReadsWait)) {
    *error = "a read from a hung disk may still write into the pool";
    return {};
  }
  const Nanos now = monotonic_now();
  return warm_restart_.write_manifest({.dram_bytes = dram_bytes_,
                                       .pool_id = pool_id_,
                                       .written = now,
                                       .expires = later(now, keep_pool_ns_)},
                                      kept_sessions_, error);
}

}  // namespace kvstore
