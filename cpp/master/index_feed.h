// IndexFeed applies the nodes' reports to the index, and forwards the changes to subscribers
// (follower.h). All methods are thread-safe.
//
// A node can resend a stripe (partition) of its block table without causing misses:
//   1. A delta with the `begins` flag starts a new set of index entries beside the old set.
//   2. Further deltas fill the new set, while lookups see both.
//   3. A delta with the `ends` flag discards the old set.
// index.h calls each set an incarnation.
#pragma once

#include "master/follower.h"
#include "master/member.h"

namespace kvstore {

// A StripeDelta updates the index for one partition (stripe) of a node's block table. It holds
// either incremental changes or part of a full snapshot.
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
  // Applies all changes in a node's report to the index, in one batch to allow prefetching. Refuses
  // the report if it came over an old connection, as identified by `join`.
  // REQUIRES: each delta's `stripe` is below kStripes, and at most one delta per stripe sets
  // `begins`.
  Applied apply(Member& member, std::span<const StripeDelta> deltas, uint64_t join);
  // Hides a restarting node's blocks from lookups. CopyScheduler removes them from the index later.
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
