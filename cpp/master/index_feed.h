// IndexFeed applies the nodes' reports to the index, and forwards the changes to subscribers
// (follower.h). All methods are thread-safe.
//
// A node sometimes resends part of its block list, which can take several messages. The old index
// entries stay visible until the last message arrives, so that lookups still find the blocks.
#pragma once

#include "master/follower.h"
#include "master/member.h"

namespace kvstore {

// A node reports its blocks in 64 partitions, called stripes. A StripeDelta is the update for one
// stripe. It holds either the latest changes or part of a full snapshot.
//
// A snapshot can span several messages. The first has the flag `begins`, and the last has `ends`.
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
  // Applies a node's report to the index, in one batch to allow prefetching. `join` identifies the
  // connection that carried the report. Reports from an old connection are refused.
  //
  // REQUIRES: every delta.stripe < kStripes, and `begins` is set at most once per stripe.
  Applied apply(Member& member, std::span<const StripeDelta> deltas, uint64_t join);
  // Hides a restarting node's blocks from lookups. They stay in the index, even after end(), until
  // CopyScheduler removes them.
  void hide(Member& member);
  void end(Member& member);  // Removes the member's blocks from the index.
  // Subscribes to all later index changes. Dropping the result ends the subscription.
  std::shared_ptr<Follower> follow();

 private:
  void complete(MemberStripes& member, uint32_t stripe);  // REQUIRES: member.mutex is held.
  void for_followers(const std::function<void(Follower&)>& visit);

  Index& index_;
  std::mutex mutex_;  // This mutex guards followers_, and is taken after a member's stripe mutex.
  std::vector<std::weak_ptr<Follower>> followers_;
};

}  // namespace kvstore
