// What a master answers (requests.h): where blocks are, who is in; and what nodes tell it.
#include <atomic>
#include <charconv>
#include <memory>
#include <utility>

#include "server/replies.h"
#include "server/requests_demand.h"
#include "wire/wire_cluster.h"

namespace kvstore {
namespace {

// A draining node passes as a suspect, so that clients of wire 1 use it last too.
std::vector<wire::ClusterNode> nodes_of(const std::vector<Member>& members) {
  std::vector<wire::ClusterNode> nodes;
  nodes.reserve(members.size());
  for (const Member& member : members) {
    nodes.push_back({member.number, member.epoch, member.address, member.host,
                     member.capacity_bytes, member.suspect || member.state.load.draining,
                     member.counts, member.paths});
  }
  return nodes;
}

// The hit ends where only silent nodes have the blocks, or where another rank lacks its shards.
void count_demand(Directory& directory, const wire::Locate& message, const wire::Located& located,
                  Demand::Space& space, Nanos now) {
  size_t hits = 0, on_disk = 0;
  for (const wire::HeldRun& run : located.runs) {
    if (directory.holdings().are_silent(run.nodes)) break;
    const size_t blocks = std::min<size_t>(run.blocks, message.held_max - hits);
    hits += blocks;
    on_disk += run.on_disk == run.nodes.size() ? blocks : 0;
  }
  space.note_block_tokens(message.block_tokens);
  directory.demand().count(space, message.keys, hits, on_disk, now);
}

// The index does not know namespaces. So a tenant is not told that a silent node has a key.
Outcome explain_at_master(Directory& directory, const wire::Explain& message,
                          const Demand::Space& space, bool of_tenant, Nanos now) {
  Demand& demand = directory.demand();
  wire::Explained why = demand.explain(space, message.keys, of_tenant || message.denied, now);
  why.node_away = of_tenant && (directory.holdings().any_silent() || demand.lost_node_lately(now));
  // Otherwise the caller cannot reach a node that the master still hears.
  if (!of_tenant && !message.denied && !message.keys.empty() && why.cause != Cause::kNodeAway &&
      directory.holdings().holds_all_shards(message.keys.front(), message.ranks))
    why = {0, 0, Cause::kNodeAway, 1, -1, why.remembers};
  return answer_with(why);
}

Outcome locate(Directory& directory, const wire::Locate& message, Tenancy::Matches& matches,
               Demand::Space& space, Nanos now) {
  directory.note_slow(message.slow, now);
  wire::Located located;
  located.settled = directory.settled(now);
  located.behind = directory.behind();
  for (Holders& found : directory.index().locate(message.keys, message.run)) {
    const bool again = !located.runs.empty() && located.runs.back().nodes == found.nodes &&
                       located.runs.back().on_disk == found.on_disk;
    if (again) {
      ++located.runs.back().blocks;
    } else {
      located.runs.push_back({1, std::move(found.nodes), found.on_disk});
    }
  }
  if (message.counted) {
    uint64_t held = 0;
    for (const wire::HeldRun& run : located.runs) held += run.blocks;
    directory.count_match(message.keys.size(), held);
    matches.requested.fetch_add(message.keys.size(), std::memory_order_relaxed);
    matches.hits.fetch_add(held, std::memory_order_relaxed);
    // While the index is being filled, the client goes by what the nodes say.
    if (located.settled || directory.has_all_reports())
      count_demand(directory, message, located, space, now);
    if (directory.evictions().has_nodes() &&
        message.head.size() + message.keys.size() <= kBatchBlocksMax) {
      wire::Prompt prompt{message.head};
      prompt.keys.insert(prompt.keys.end(), message.keys.begin(), message.keys.end());
      directory.evictions().matched(std::move(prompt), now);
    }
  }
  located.map_version = directory.version(now);
  const bool changed = located.map_version != message.map_version;
  if (changed) located.nodes = nodes_of(directory.members());
  if (changed || message.wants_states) located.states = directory.states();
  return answer_with(located);
}

Outcome nodes(Directory& directory, Nanos now) {
  const auto [requested, hits] = directory.matched_in_cluster(now);
  const IndexUsage usage = directory.index().usage();
  const uint64_t map_version = directory.version(now);
  const std::vector<Member> members = directory.members();
  std::vector<NodeNumber> restarting;
  for (const Member& member : members) {
    if (now < member.restarts_until) restarting.push_back(member.number);
  }
  return answer_with(wire::NodesAre{nodes_of(members), usage.keys, usage.bytes, requested, hits,
                                    directory.states(), directory.slow_nodes(now), restarting,
                                    map_version});
}

// `joined` is told the number: this client's reports are under it alone.
Outcome join(const std::shared_ptr<Directory>& directory, wire::Join message,
             const std::shared_ptr<std::atomic<NodeNumber>>& joined) {
  wire::ClusterNode& self = message.self;
  std::string error;
  if (self.epoch == 0 || self.host.empty() || !Address::parse(self.address, &error))
    return refused("a node without an epoch, a machine or an address");
  Member member{0, self.epoch, std::move(self.address), std::move(self.host), self.capacity_bytes};
  member.paths = std::move(self.paths);
  const uint64_t name = directory->ask_to_join(std::move(member));
  Outcome outcome;
  outcome.again = [directory, name, joined]() -> std::optional<Reply> {
    const auto number = directory->joined(name);
    if (!number) return std::nullopt;
    joined->store(*number);
    directory->planner().rejoined(*number);
    uint64_t seen = 0;
    return reply_with(wire::Joined{*number, directory->namespaces().news(&seen)});
  };
  return outcome;
}

// Revocations go both ways, so that a master whose state is lost learns them from the nodes.
void exchange_wire3(Directory& directory, const wire::Report& message, wire::Reported* reported,
                    Nanos now) {
  Revocations& revocations = *directory.revocations();
  revocations.merge(message.revocations);
  if (revocations.known()) {
    reported->revocations_seen = message.revocations_seen;
    reported->revocations = revocations.all_if_changed(&reported->revocations_seen);
  }
  for (const wire::MasterMatches& matches : message.matches) {
    // Its own come back if the node reaches it by another address now.
    if (matches.master == directory.name()) continue;
    directory.other_masters().hear(matches, now);
    directory.demand().curve.hear(matches.samples, now);
  }
  // The plan is of use only if it knows a prompt while that is being put, so prompts do not wait.
  if (reported->leads) {
    for (const wire::Prompt& prompt : message.prompts)
      directory.evictions().matched(prompt, now, true);
  } else if (message.planned_bytes > 0) {
    reported->prompts = directory.evictions().take_prompts();
  }
  if (!directory.other_masters().is_time_to_send(now)) return;
  reported->matches = {directory.name(), directory.tenancy().match_counts(),
                       directory.own_slow_epochs(now)};
  wire::Samples samples = directory.demand().curve.take_samples(now);
  if (!directory.other_masters().any(now)) return;
  reported->matches.demand = directory.demand().spaces();
  reported->matches.samples = std::move(samples);
}

// They are noted before the index forgets the keys, so that no miss is without its cause.
void note_departures(Directory& directory, const wire::Report& message,
                     std::span<const StripeNews> news, uint16_t version, Nanos now) {
  for (const Departure& departure : message.departures) directory.departures().add(departure, now);
  if (message.policy < std::size(kPolicies))
    directory.holdings().note_policy(message.node, static_cast<PolicyKind>(message.policy));
  for (const StripeNews& stripe : version >= 3 ? news.first(0) : news) {
    for (const BlockEvent& event : stripe.events) {
      if (event.tier == TierKind::kNone)
        directory.demand().add_unnamed(event.key, Cause::kOlderNode, now);
    }
  }
}

wire::EvictionPlan plan_evictions(Directory& directory, const wire::Report& message,
                                  std::span<const StripeNews> news, bool leads, Nanos now) {
  std::vector<BlockKey> arrived;
  for (const StripeNews& stripe : news) {
    for (const BlockEvent& event : stripe.events) {
      if (event.tier == TierKind::kMemory) arrived.push_back(event.key);
    }
  }
  return directory.evictions().exchange(
      message.node, {message.planned_bytes, message.block_bytes, message.state.load}, arrived,
      leads, now);
}

Outcome report(Directory& directory, const wire::Report& message, uint16_t version, Nanos now) {
  directory.planner().note_restart(message.node, message.restart, message.counts.disk_id, now);
  if (message.restart.away_for > 0)
    directory.note_restart(message.node, later(now, message.restart.away_for));
  wire::Reported reported;
  reported.known =
      directory.hear(message.node, message.counts, now, message.state,
                     version >= 3 ? std::optional(message.revocations_seen) : std::nullopt);
  std::vector<StripeNews> news;
  news.reserve(message.stripes.size());
  for (const wire::StripeReport& stripe : message.stripes) {
    const auto is_tier = [](uint8_t tier) { return tier <= static_cast<uint8_t>(TierKind::kDisk); };
    if (stripe.stripe >= kStripes || stripe.keys.size() != stripe.held.size() ||
        !std::ranges::all_of(stripe.held, is_tier))
      return refused("a report of a stripe that is none");
    auto& events = news.emplace_back(stripe.stripe, stripe.begins, stripe.ends).events;
    events.reserve(stripe.keys.size());
    for (size_t i = 0; i < stripe.keys.size(); ++i)
      events.push_back({stripe.keys[i], static_cast<TierKind>(stripe.held[i])});
  }
  if (reported.known) note_departures(directory, message, news, version, now);
  reported.known = reported.known && directory.take(message.node, news) == Directory::Taken::kYes;
  if (reported.known) directory.namespaces().hear(message.node, message.namespaces);
  const Directory::Standing standing =
      directory.standing(now);  // before the versions it vouches for
  reported.term = standing.term;
  reported.leads = standing.leads;
  reported.knows_versions = standing.knows_versions;
  reported.news_seen = message.news_seen;
  reported.namespaces = directory.namespaces().news(&reported.news_seen);
  if (reported.known) {
    wire::NodeState state = message.state;
    state.number = message.node;
    Planner& planner = directory.planner();
    reported.copies = standing.leads
                          ? planner.exchange(state, message.copies, directory.settled(now), now)
                          : planner.observe(state, message.copies);
    directory.tenancy().hear(message.node, message.uses);
    if (version >= 3) exchange_wire3(directory, message, &reported, now);
    if (message.planned_bytes > 0)
      reported.evictions = plan_evictions(directory, message, news, standing.leads, now);
  }
  if (auto quotas = message.wants_quotas ? directory.tenancy().quotas() : std::nullopt) {
    reported.has_quotas = true;
    reported.quotas = std::move(*quotas);
    reported.capacity_bytes = directory.tenancy().capacity_bytes();
  }
  if (message.leaves) directory.leave(message.node);
  return answer_with(reported);
}

class MasterService final : public Service {
 public:
  MasterService(std::shared_ptr<Directory> directory, std::string digest, const wire::Hello& hello)
      : directory_(std::move(directory)),
        digest_(std::move(digest)),
        tenant_(hello.tenant),
        matches_(directory_->tenancy().open(digest_, wire::label_in(hello.record))),
        space_(directory_->demand().open(digest_, hello.record)),
        demand_(directory_->demand().recorder, tenant_,
                [this] { return directory_->read_demand(false, monotonic_now(), tenant_); }) {}
  Outcome serve(const wire::FrameHeader& header, std::span<const uint8_t> body,
                Nanos now) override {
    const auto with = [&]<class Message>(std::optional<Message> message, auto&& use) {
      return message ? use(std::move(*message)) : refused("a body that is no message of its type");
    };
    if (header.payload_bytes > 0) return refused("a payload where none belongs");
    switch (header.type) {
      case wire::Type::kLocate:
        return with(wire::decode<wire::Locate>(body, header.version),
                    [&](const wire::Locate& message) {
                      return locate(*directory_, message, *matches_, *space_, now);
                    });
      case wire::Type::kExplain:
        return with(
            wire::decode<wire::Explain>(body, header.version), [&](const wire::Explain& message) {
              return explain_at_master(*directory_, message, *space_, !tenant_.empty(), now);
            });
      case wire::Type::kDemand:
      case wire::Type::kRecord:
        return demand_.serve(header, now);
      case wire::Type::kNodes:
        return with(wire::decode<wire::Nodes>(body, header.version),
                    [&](const wire::Nodes&) { return nodes(*directory_, now); });
      case wire::Type::kJoin:
        return with(wire::decode<wire::Join>(body, header.version), [&](wire::Join message) {
          return join(directory_, std::move(message), joined_);
        });
      case wire::Type::kReport:
        return with(wire::decode<wire::Report>(body, header.version),
                    [&](const wire::Report& message) {
                      if (message.node == joined_->load())
                        return report(*directory_, message, header.version, now);
                      wire::Reported stranger;
                      stranger.known = false;
                      return answer_with(stranger);
                    });
      case wire::Type::kClear:
        return with(
            wire::decode<wire::Clear>(body, header.version), [&](const wire::Clear& message) {
              return message.fence ? refused("a fence is raised at the nodes") : clear(message.to);
            });
      case wire::Type::kCall:
        return with(wire::decode<wire::Call>(body, header.version), [&](wire::Call message) {
          return call(std::move(message.request),
                      [](std::string text) { return reply_with(wire::Called{std::move(text)}); });
        });
      case wire::Type::kReplicate:
        return with(
            wire::decode<wire::Replicate>(body, header.version), [&](wire::Replicate message) {
              return on_another_thread([directory = directory_, message = std::move(message)] {
                return answer_with(directory->planner().replicate(message));
              });
            });
      default:
        return refused("a master holds no blocks; it answers where they are");
    }
  }
  std::vector<int> welcome(wire::Welcome* welcome) const override {
    welcome->master = true;
    return {};
  }
  void lost() override {}
  bool end_if_idle() override { return true; }
  void end() override {}

 private:
  Outcome call(std::string request, Reply (*reply)(std::string)) {
    Outcome outcome;
    outcome.again = [directory = directory_, reply,
                     name = directory_->calls().ask(
                         {0, tenant_, digest_, std::move(request)})]() -> std::optional<Reply> {
      auto text = directory->calls().answered(name);
      return text ? std::optional(reply(std::move(*text))) : std::nullopt;
    };
    return outcome;
  }
  // Where versions are stored, the Python side answers once this one is: with a number, or why not.
  Outcome clear(uint32_t least) {
    if (!directory_->stores_versions()) {
      const auto version = directory_->namespaces().clear(digest_, least);
      return version ? answer_with(wire::Cleared{*version}) : refused("too many namespaces");
    }
    return call(R"({"do": "clear own", "least": )" + std::to_string(least) + "}", [](std::string
                                                                                         text) {
      uint32_t version = 0;
      std::from_chars(text.data(), text.data() + text.size(), version);
      return version > 0
                 ? reply_with(wire::Cleared{version})
                 : refuse(
                       wire::Why::kStopping,
                       "the master could not store the namespace's next version; its log says why");
    });
  }

  const std::shared_ptr<Directory> directory_;
  const std::string digest_;  // of the client's namespace
  const std::string tenant_;  // of its token
  const std::shared_ptr<Tenancy::Matches> matches_;
  const std::shared_ptr<Demand::Space> space_;
  DemandRequests demand_;
  const std::shared_ptr<std::atomic<NodeNumber>> joined_ =
      std::make_shared<std::atomic<NodeNumber>>();  // zero: nobody's
};

}  // namespace

OpenService serve_master(std::shared_ptr<Directory> directory) {
  return [directory = std::move(directory)](const std::string& digest, const wire::Hello& hello,
                                            bool) {
    directory->namespaces().name(digest, hello.record);
    return std::make_unique<MasterService>(directory, digest, hello);
  };
}

}  // namespace kvstore
