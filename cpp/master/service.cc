#include "master/service.h"

#include "server/replies.h"
#include "server/requests_hit_stats.h"
#include "transfer/written_prefix.h"
#include "wire/wire_cluster.h"

namespace kvstore {
namespace {

// Clients of wire version 1 do not know about draining. Report a draining node to them as
// unresponsive, so that they prefer other nodes.
std::vector<wire::ClusterNode> nodes_of(const std::vector<MemberStatus>& members) {
  std::vector<wire::ClusterNode> nodes;
  nodes.reserve(members.size());
  for (const MemberStatus& member : members)
    nodes.emplace_back(member.node).suspect |= member.state.load.draining;
  return nodes;
}

std::vector<wire::NodeState> states_of(const std::vector<MemberStatus>& members) {
  std::vector<wire::NodeState> states(members.size());
  std::ranges::transform(members, states.begin(), &MemberStatus::state);
  return states;
}

// Updates the hit statistics for one prefix lookup, and returns the number of hits. A block is a
// hit if all TP ranks have stored it and it is on a responsive node.
uint32_t count_hit_stats(Master& master, const wire::Locate& message, const wire::Located& located,
                         HitStats::Space& space, Nanos now) {
  size_t hits = 0, on_disk = 0;
  for (const wire::HeldRun& run : located.runs) {
    if (master.holdings.are_silent(run.nodes)) break;
    const size_t blocks = std::min<size_t>(run.blocks, message.held_max - hits);
    hits += blocks;
    on_disk += run.on_disk == run.nodes.size() ? blocks : 0;
  }
  space.note_block_tokens(message.block_tokens);
  master.hit_stats.count(space, message.keys, hits, on_disk, now);
  return static_cast<uint32_t>(hits);
}

// Explains a cache miss. A tenant could ask about another tenant's key, so tenants are never told
// whether an unresponsive node holds the key.
Outcome explain_at_master(Master& master, const wire::Explain& message,
                          const HitStats::Space& space, bool of_tenant, Nanos now) {
  HitStats& hit_stats = master.hit_stats;
  wire::Explained why = hit_stats.explain(space, message.keys, of_tenant || message.denied, now);
  why.node_away = of_tenant && (master.holdings.any_silent() || hit_stats.lost_node_lately(now));
  // If a live node holds the block, assume that the client missed because it could not reach that
  // node.
  if (!of_tenant && !message.denied && !message.keys.empty() && why.cause != Cause::kNodeAway &&
      master.holdings.holds_all_shards(message.keys.front(), message.ranks))
    why = {0, 0, Cause::kNodeAway, 1, -1, why.remembers};
  return answer_with(why);
}

void find_runs(Master& master, const wire::Locate& message, wire::Located* located) {
  std::vector<wire::HeldRun>& runs = located->runs;
  master.index.for_holders(message.keys, [&](const Holders& found) {
    if (message.run && found.nodes.empty()) return false;
    if (runs.empty() || runs.back().nodes != found.nodes || runs.back().on_disk != found.on_disk)
      runs.push_back({0, found.nodes, found.on_disk});
    ++runs.back().blocks;
    return true;
  });
}

// Counts a lookup, and returns how many of its hits have the client's own TP size.
uint32_t count_at_any_size(Master& master, const wire::Locate& message,
                           const wire::Located& located, HitStats::Space& space, Nanos now) {
  const std::span<const uint16_t> writers =
      located.writers.empty() ? std::span<const uint16_t>() : located.writers.front().sizes;
  if (message.held_max >= writers.size() || writers[message.held_max] == 0)
    return count_hit_stats(master, message, located, space, now);
  WrittenPrefix prefix =
      written_prefix(message.keys, located.writers.front(), message.groups.front().sizes.front());
  wire::Locate written{std::move(prefix.keys)};
  written.block_tokens = message.block_tokens;
  written.held_max = static_cast<uint32_t>(prefix.blocks);
  wire::Located found;
  find_runs(master, written, &found);
  return std::min(message.held_max, count_hit_stats(master, written, found, space, now));
}

// Looks up a prompt for a model with several KV cache groups. Only the first group counts in the
// hit statistics, so a counted lookup leaves that group's keys in message->keys.
void find_writers(Master& master, wire::Locate* message, wire::Located* located) {
  const auto find = [&](const wire::Group& group, size_t first, std::span<uint16_t> writers,
                        bool is_prefix) {
    master.index.find_writers(keys_of_group(message->keys, group, {0, group.sizes.front()}, first,
                                            first + writers.size()),
                              {group.sizes, message->without, is_prefix}, writers,
                              &located->holders);
  };
  if (located->settled) {
    located->writers =
        writers_of_groups(message->keys.size(), message->groups, message->run, message->gaps, find);
  }
  // If the index is still incomplete, the client will retry, so leave this attempt out of the hit
  // statistics.
  message->counted = message->counted && located->settled;
  if (!message->counted) return message->keys.clear();
  const wire::Group& first = message->groups.front();
  message->held_max =
      static_cast<uint32_t>(leading_blocks(located->writers.front(), first.sizes.front()));
  message->keys = keys_of_group(message->keys, first, {message->rank, first.sizes.front()});
}

Outcome locate(Master& master, const std::string& digest, const std::string& tenant,
               wire::Locate message, HitStats::Space& space, uint16_t version, Nanos now) {
  if (!message.groups.empty() && !fits_message(message.keys, message.groups))
    return refused("malformed match of KV groups");
  master.note_slow(message.slow, now);
  wire::Located located;
  located.settled = master.settled(now);
  located.behind = master.leadership.behind();
  const bool is_planned = message.counted && master.evictions.has_nodes();
  wire::Prompt prompt;
  if (is_planned) {
    prompt = message.groups.empty() ? wire::Prompt{message.keys}
                                    : prompt_of_groups(message.keys, message.groups, message.rank);
  }
  if (!message.groups.empty()) find_writers(master, &message, &located);
  find_runs(master, message, &located);
  if (message.counted) {
    // Count this lookup only if the master's index is complete. If it is not, the client will ask
    // the nodes directly.
    if (located.settled || master.has_all_reports())
      located.hits = count_at_any_size(master, message, located, space, now);
    if (is_planned && message.head.size() + prompt.keys.size() <= kBatchBlocksMax) {
      prompt.keys.insert(prompt.keys.begin(), message.head.begin(), message.head.end());
      prompt.skip = static_cast<uint32_t>(message.head.size());
      prompt.tenant = tenant;
      master.evictions.add(std::move(prompt), now);
    }
  }
  located.map_version = master.map_version(now);
  message.wants_membership ? master.describe_membership(digest, &located, now)
                           : master.registry.describe(&located);
  const bool changed = located.map_version != message.map_version;
  if (changed || message.wants_states) {
    std::vector<MemberStatus> members = master.members(now);
    // Leave offline nodes out of the reply. Clients older than wire version 4 still get the full
    // list, because they must contact every node to remove a block.
    if (version >= 4) std::erase_if(members, std::mem_fn(&MemberStatus::absent));
    if (changed) located.nodes = nodes_of(members);
    located.states = states_of(members);
  }
  return answer_with(located);
}

Outcome nodes(Master& master, Nanos now) {
  const auto [requested, hits] = master.matched_in_cluster(now);
  const IndexUsage usage = master.index.usage();
  const uint64_t map_version = master.map_version(now);
  const std::vector<MemberStatus> members = master.members(now);
  wire::NodesAre answer{nodes_of(members), usage.keys, usage.bytes,
                        requested,         hits,       states_of(members)};
  for (const MemberStatus& member : members) {
    if (member.slow) answer.slow.push_back(member.node.number);
    if (member.absent) answer.absent.push_back(member.node.number);
    if (member.restarting) answer.restarting.push_back(member.node.number);
  }
  answer.map_version = map_version;
  return answer_with(answer);
}

Outcome report(Master& master, const wire::Report& message, uint16_t version, uint64_t join,
               Nanos now) {
  std::vector<StripeDelta> deltas;
  deltas.reserve(message.stripes.size());
  for (const wire::StripeReport& stripe : message.stripes) {
    const auto is_tier = [](uint8_t tier) { return tier <= static_cast<uint8_t>(TierKind::kDisk); };
    if (stripe.stripe >= kStripes || stripe.keys.size() != stripe.held.size() ||
        !std::ranges::all_of(stripe.held, is_tier))
      return refused("a malformed stripe in a Report");
    auto& events = deltas.emplace_back(stripe.stripe, stripe.begins, stripe.ends).events;
    events.reserve(stripe.keys.size());
    for (size_t i = 0; i < stripe.keys.size(); ++i)
      events.push_back({stripe.keys[i], static_cast<TierKind>(stripe.held[i])});
  }
  return answer_with(master.on_report(message, deltas, version, join, now));
}

Outcome when_answered(std::function<std::optional<Reply>()> ask) {
  Outcome outcome;
  outcome.reply = ask();
  if (!outcome.reply) outcome.again = std::move(ask);
  return outcome;
}

class MasterService final : public Service {
 public:
  MasterService(std::shared_ptr<Master> master, std::string digest, const wire::Hello& hello)
      : master_(std::move(master)),
        digest_(std::move(digest)),
        tenant_(hello.tenant),
        owner_(wire::label_in(hello.record).tenant.substr(0, wire::kPromptTenantBytesMax)),
        namespace_use_(master_->open_namespace(digest_, hello.record)),
        space_(master_->hit_stats.open(digest_, hello.record)),
        hit_stats_(master_->hit_stats.recorder, tenant_,
                   [this] { return master_->read_hit_stats(false, monotonic_now(), tenant_); }) {}
  Outcome serve(const wire::FrameHeader& header, std::span<const uint8_t> body,
                Nanos now) override {
    const auto with = [&]<class Message>(std::optional<Message> message, auto&& use) {
      return message ? use(std::move(*message)) : refused("a malformed message");
    };
    if (header.payload_bytes > 0) return refused("this message type takes no payload");
    switch (header.type) {
      case wire::Type::kLocate:
        return with(wire::decode<wire::Locate>(body, header.version), [&](wire::Locate message) {
          return locate(*master_, digest_, owner_, std::move(message), *space_, header.version,
                        now);
        });
      case wire::Type::kExplain:
        return with(wire::decode<wire::Explain>(body, header.version),
                    [&](const wire::Explain& message) {
                      return explain_at_master(*master_, message, *space_, !tenant_.empty(), now);
                    });
      case wire::Type::kClientCounters:
        return with(wire::decode<wire::ClientCounters>(body, header.version),
                    [&](const wire::ClientCounters& message) {
                      if (!master_->hit_stats.add_client_counters(*space_, message, now))
                        return refused("malformed ClientCounters");
                      master_->note_complaints(message.complaints, now);
                      for (wire::Prompt prompt : message.prompts) {
                        prompt.tenant = owner_;
                        if (master_->evictions.has_nodes())
                          master_->evictions.add(std::move(prompt), now);
                      }
                      return answer_with(wire::CountersAdded{});
                    });
      case wire::Type::kHitStats:
      case wire::Type::kRecord:
        return hit_stats_.serve(header, now);
      case wire::Type::kNodes:
        return with(wire::decode<wire::Nodes>(body, header.version),
                    [&](const wire::Nodes&) { return nodes(*master_, now); });
      case wire::Type::kJoin:
        return with(wire::decode<wire::Join>(body, header.version),
                    [&](wire::Join message) { return join(std::move(message), header.version); });
      case wire::Type::kReport:
        return with(wire::decode<wire::Report>(body, header.version),
                    [&](const wire::Report& message) {
                      if (message.node == joined_->node.load())
                        return report(*master_, message, header.version, joined_->join.load(), now);
                      wire::Reported stranger;
                      stranger.known = false;
                      return answer_with(stranger);
                    });
      case wire::Type::kClear:
        return with(
            wire::decode<wire::Clear>(body, header.version), [&](const wire::Clear& message) {
              return message.of_counter ? refused("an upsert counter is raised at the nodes")
                                        : clear(message.to);
            });
      case wire::Type::kDefer:
        return with(wire::decode<wire::Defer>(body, header.version),
                    [&](wire::Defer message) { return defer(std::move(message)); });
      case wire::Type::kCall:
        return with(wire::decode<wire::Call>(body, header.version), [&](wire::Call message) {
          return call(std::move(message.request), [](Calls::Value text) {
            return reply_with(wire::Called{std::get<std::string>(std::move(text))});
          });
        });
      case wire::Type::kReplicate:
        return with(wire::decode<wire::Replicate>(body, header.version),
                    [&](wire::Replicate message) {
                      return on_another_thread([master = master_, message = std::move(message)] {
                        return answer_with(master->replicate(message, monotonic_now()));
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
  Outcome join(wire::Join message, uint16_t version) {
    wire::ClusterNode& self = message.self;
    std::string error;
    if (self.epoch == 0 || self.host.empty() || !Address::parse(self.address, &error))
      return refused("a Join needs an epoch, a host and a valid address");
    self.version = version;
    self.counts = {};
    return when_answered(
        [master = master_, own = joined_, message = std::move(message)]() -> std::optional<Reply> {
          const auto joined = master->join(message, monotonic_now(), own);
          if (!joined) return std::nullopt;
          own->node.store(joined->reply.node);
          own->join.store(joined->join);
          return reply_with(joined->reply);
        });
  }
  Outcome defer(wire::Defer message) {
    return when_answered([master = master_, deferring = master_->registry.defer(
                                                tenant_, digest_, std::move(message))] {
      const auto deferred = master->registry.deferred(deferring);
      return deferred ? std::optional(reply_with(*deferred)) : std::nullopt;
    });
  }
  Outcome call(Calls::Value request, Reply (*reply)(Calls::Value)) {
    Outcome outcome;
    outcome.again = [master = master_, reply,
                     name = master_->calls.ask(
                         {0, tenant_, digest_, std::move(request)})]() -> std::optional<Reply> {
      auto answer = master->calls.answered(name);
      return answer ? std::optional(reply(std::move(*answer))) : std::nullopt;
    };
    return outcome;
  }
  // Clears the namespace by raising its version. If the master has a state store, it persists the
  // new version before it replies.
  Outcome clear(uint32_t least) {
    if (!master_->leadership.has_state()) {
      const auto version = master_->namespaces.clear(digest_, least);
      return version ? answer_with(wire::Cleared{*version}) : refused("too many namespaces");
    }
    return call(least, [](Calls::Value stored) {
      const uint32_t version = std::get<uint32_t>(stored);
      return version > 0
                 ? reply_with(wire::Cleared{version})
                 : refuse(
                       wire::Why::kStopping,
                       "the master could not store the namespace's next version; its log says why");
    });
  }

  const std::shared_ptr<Master> master_;
  const std::string digest_;  // The digest identifies the client's namespace.
  const std::string tenant_;  // The client authenticated as this tenant.
  const std::string owner_;   // This tenant owns the client's namespace.
  const Tenancy::Handle namespace_use_;
  const std::shared_ptr<HitStats::Space> space_;
  HitStatsRequests hit_stats_;
  struct Joined {
    // `node` is the node that joined over this session. Reports for any other node are refused.
    std::atomic<NodeNumber> node{0};
    std::atomic<uint64_t> join{0};
  };
  const std::shared_ptr<Joined> joined_ = std::make_shared<Joined>();
};

}  // namespace

OpenService serve_master(std::shared_ptr<Master> master) {
  return [master = std::move(master)](const std::string& digest, const wire::Hello& hello, bool) {
    return std::make_unique<MasterService>(master, digest, hello);
  };
}

}  // namespace kvstore
