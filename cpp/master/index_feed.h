// Puts the members' reports into the index, stripe by stripe, and passes the changes on to those
// who keep a copy of it (follower.h). Threads: any.
#pragma once

#include "master/follower.h"
#include "master/member.h"

namespace kvstore {

// A change of one stripe: events in their order, or a piece of all that it holds.
struct StripeDelta {
  uint32_t stripe = 0;
  bool begins = false;
  bool ends = false;
  StripeItems<BlockEvent> events;
};

class IndexFeed {
 public:
  explicit IndexFeed(Index& index) : index_(index) {}

  enum class Applied : uint8_t { kYes, kUnknownNode, kNeedsResync };
  // It takes all stripes of a message at once, so that the index prefetches for the later keys.
  // `join` counts the member's joins, up to that of the connection by which the deltas have come.
  // REQUIRES: each `stripe` < kStripes, and none begins twice.
  Applied apply(Member& member, std::span<const StripeDelta> deltas, uint64_t join);
  void hide(Member& member);  // It restarts; copy_scheduler.h ends its blocks in the index.
  void end(Member& member);   // Its blocks leave the index.
  std::shared_ptr<Follower> follow();  // It gets all later changes, as long as somebody keeps it.

 private:
  void complete(MemberStripes& member, uint32_t stripe);  // REQUIRES: its mutex is held.
  void for_followers(const std::function<void(Follower&)>& visit);

  Index& index_;
  std::mutex mutex_;  // It guards the followers, and is innermost.
  std::vector<std::weak_ptr<Follower>> followers_;
};

}  // namespace kvstore
