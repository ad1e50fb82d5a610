#include "master/index_feed.h"

namespace kvstore {

IndexFeed::Applied IndexFeed::apply(Member& member, std::span<const StripeDelta> deltas,
                                    uint64_t join) {
  const NodeNumber number = member.node.number;
  const std::lock_guard lock(member.stripes.mutex);
  if (member.stripes.ended || join != member.stripes.joins.load()) return Applied::kUnknownNode;
  std::vector<Index::Event> events;
  for (const StripeDelta& delta : deltas) {
    MemberStripes::Stripe& stripe = member.stripes.stripes[delta.stripe];
    if (delta.begins) {
      if (stripe.filling) index_.end(*stripe.filling);
      stripe.filling = index_.begin(number);
    }
    const auto incarnation = stripe.filling ? stripe.filling : stripe.current;
    if (!incarnation) return Applied::kNeedsResync;
    for (const BlockEvent& event : delta.events) events.push_back({event, *incarnation});
  }
  index_.apply(events);
  for_followers([&](Follower& follower) {
    for (const StripeDelta& delta : deltas) {
      if (!delta.events.empty())
        follower.add({number, false, {delta.events.begin(), delta.events.end()}});
    }
  });
  for (const StripeDelta& delta : deltas) {
    if (delta.ends) complete(member.stripes, delta.stripe);
  }
  return Applied::kYes;
}

// Called when a node has finished resending one partition (stripe) of its block table. The new
// index entries replace the old ones.
void IndexFeed::complete(MemberStripes& member, uint32_t number) {
  MemberStripes::Stripe& stripe = member.stripes[number];
  if (!stripe.filling) return;
  if (stripe.current) {
    index_.end(*stripe.current);
    for_followers([](Follower& follower) { follower.lose(); });
  } else if (++member.num_complete == kStripes) {
    member.all_complete.store(true);
  }
  stripe.current = std::exchange(stripe.filling, std::nullopt);
}

void IndexFeed::hide(Member& member) {
  const std::lock_guard lock(member.stripes.mutex);
  member.stripes.ended = true;
  index_.hide(member.node.number);
  for_followers([](Follower& follower) { follower.lose(); });
}

void IndexFeed::end(Member& member) {
  const std::lock_guard lock(member.stripes.mutex);
  if (!std::exchange(member.stripes.ended, true)) index_.expire_node(member.node.number);
  for_followers([&](Follower& follower) { follower.add({member.node.number, true, {}}); });
}

std::shared_ptr<Follower> IndexFeed::follow() {
  auto follower = std::make_shared<Follower>();
  const std::lock_guard lock(mutex_);
  followers_.push_back(follower);
  return follower;
}

void IndexFeed::for_followers(const std::function<void(Follower&)>& visit) {
  const std::lock_guard lock(mutex_);
  std::erase_if(followers_, [&](const std::weak_ptr<Follower>& each) {
    const auto follower = each.lock();
    if (follower != nullptr) visit(*follower);
    return follower == nullptr;
  });
}

}  // namespace kvstore
