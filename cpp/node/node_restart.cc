// How a node takes over the pool of the process before it, and hands it on (node.h, inheritance.h).
#include <stdexcept>

#include "node/node.h"
#include "values/notices.h"
#include "values/system.h"
#include "values/timing.h"

namespace kvstore {
namespace {

constexpr std::chrono::milliseconds kLookAtHolds{200};

}  // namespace

void Node::inherit() {
  if (!inheritance_.pending()) return;
  inheritance_.restore_namespaces();
  if (!blocks_.clock.timed()) commit_inheritance();
  heir_ = std::thread([this] { inherit_in_background(); });
}

void Node::versions_known() {
  if (!inheritance_.pending()) return;
  const std::lock_guard lock(mutex_);
  versions_known_ = true;
  inherit_.notify_all();
}

void Node::commit_inheritance() {
  const RoomChange change(*this);
  const uint64_t offered = inheritance_.commit();
  add_notice("info", "the kept pool serves " +
                         std::to_string(blocks_.table.counters().inherited.load()) + " of its " +
                         std::to_string(offered) + " blocks");
  room_freed();
}

void Node::inherit_in_background() {
  std::unique_lock lock(mutex_);
  if (inheritance_.pending()) {
    const bool in_time = inherit_.wait_for(lock, std::chrono::nanoseconds(timing.restore_wait),
                                           [this] { return stopping_ || versions_known_; });
    if (stopping_) return;
    lock.unlock();
    if (in_time) {
      commit_inheritance();
    } else {
      add_notice("warning", "no master has told what was cleared, so the kept pool's " +
                                std::to_string(inheritance_.drop()) + " blocks are dropped");
    }
    lock.lock();
  }
  for (bool holds = true; holds && !stopping_;) {
    lock.unlock();
    holds = inheritance_.free_holds();
    room_freed();
    lock.lock();
    if (holds) inherit_.wait_for(lock, kLookAtHolds, [this] { return stopping_; });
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

void Node::begin_handover() {
  keep_pages_after_death();
  const std::lock_guard lock(mutex_);
  for (const auto& session : sessions_) {
    if (auto held = session.lock()) handed_over_.push_back(std::move(held));
  }
  limits_.handing_over.store(true);
}

void Node::forget_drained() {
  for (const auto& [key, space] : replication_.take_moved()) blocks_.table.remove(key, *space);
}

Descriptor Node::hand_over(std::string* error) {
  stop();
  const Nanos now = monotonic_now();
  return inheritance_.bequeath({.dram_bytes = dram_bytes_,
                                .pool_id = pool_id_,
                                .written = now,
                                .expires = later(now, keep_pool_ns_)},
                               handed_over_, error);
}

}  // namespace kvstore
