// The cluster's way out of the nodes: lookup → read → release, and what every node is asked.
#include <algorithm>
#include <map>
#include <set>
#include <system_error>
#include <thread>

#include "client/cluster_parts.h"
#include "client/transport_cluster.h"

namespace kvstore {
namespace {

constexpr size_t kStaleMax =
    4;  // memories that were wrong, before a hit is shorter than it might be

struct ClusterLeases : LeaseBatch {
  struct Piece {
    std::shared_ptr<RemoteTransport> store;
    std::shared_ptr<LeaseBatch> leases;
    size_t first = 0;  // of its items, in the whole
  };
  std::vector<Piece> pieces;
  std::vector<BlockKey> keys;  // of its items, where they are known
};

const std::vector<ClusterLeases::Piece>& pieces_of(const LeaseBatch& leases) {
  return static_cast<const ClusterLeases&>(leases).pieces;
}

}  // namespace

// ---- get ---------------------------------------------------------------------------------------

// Round after round: each block still missing from the next node that may have it.
GetOutcome ClusterTransport::get(std::span<const BlockKey> keys,
                                 const std::vector<BlockMemory>& blocks, const CallLimits& limits) {
  GetOutcome outcome = GetOutcome::all(keys.size(), Status::kMiss);
  std::vector<Members> asked(keys.size());
  std::vector<size_t> left(keys.size());
  for (size_t i = 0; i < left.size(); ++i) left[i] = i;
  for (bool from_memory = true; !left.empty(); from_memory = false) {
    Plan next = plan(keys, left, asked, from_memory);
    std::vector<size_t> again;
    if (from_memory) again = std::move(next.unknown);
    size_t nodes_left = next.by_node.size();
    for (const auto& [member, items] : next.by_node) {
      const bool others = next.others || --nodes_left > 0;  // one that hangs leaves them time
      GetOutcome here = get_from(*member, keys, blocks, items, share(limits, others));
      if (here.too_small) {
        here.too_small->first = items[here.too_small->first];
        return here;
      }
      for (size_t i = 0; i < items.size(); ++i) {
        outcome.statuses[items[i]] = here.statuses[i];
        outcome.bytes[items[i]] = here.bytes[i];
        if (here.statuses[i] == Status::kOk) continue;
        asked[items[i]].push_back(member);
        again.push_back(items[i]);
      }
    }
    std::ranges::sort(again);
    left = std::move(again);
    if (limits.stopped() || limits.passed()) break;
  }
  return outcome;
}

// Who is asked for which. `asked`: those that have failed to give a block.
ClusterTransport::Plan ClusterTransport::plan(std::span<const BlockKey> keys,
                                              const std::vector<size_t>& left,
                                              const std::vector<Members>& asked, bool from_memory) {
  Plan plan;
  if (from_memory) {
    plan.others = members()->size() > 1;
    MemberPtr last;
    for (const size_t item : left) {
      const uint32_t number = remembered(keys[item]);
      if (last == nullptr || last->node.number != number)
        last = number == 0 || number == kNobody ? nullptr : member(number);
      const bool there = last != nullptr && store_of(*last) != nullptr;
      (there ? plan.by_node[last] : plan.unknown).push_back(item);
    }
    return plan;
  }
  size_t at = 0;
  MemberPtr like;
  for (const Run& run : locate(pick(keys, left), false)) {
    for (const size_t end = at + run.blocks; at < end; ++at) {
      like = choose(run, asked[left[at]], like);
      if (like == nullptr) continue;
      plan.by_node[like].push_back(left[at]);
      plan.others = plan.others || run.holders.size() > asked[left[at]].size() + 1;
    }
  }
  return plan;
}

GetOutcome ClusterTransport::get_from(Member& member, std::span<const BlockKey> keys,
                                      const std::vector<BlockMemory>& blocks,
                                      const std::vector<size_t>& items, const CallLimits& limits) {
  const auto store = store_of(member);
  if (store == nullptr) return GetOutcome::all(items.size(), Status::kUnavailable);
  const Use use(member);
  if (items.size() == keys.size()) return store->get(keys, blocks, limits);
  return store->get(pick(keys, items), pick(std::span(blocks), items), limits);
}

// ---- lookup → read → release -------------------------------------------------------------------

std::shared_ptr<LeaseBatch> ClusterTransport::lookup(std::span<const BlockKey> keys, size_t skip,
                                                     bool /*run*/) {
  auto leases = std::make_shared<ClusterLeases>();
  Members failed;  // to give the block that is next
  bool from_memory = true;
  for (size_t at = skip; at < keys.size();) {
    size_t end = at;
    const MemberPtr holder = holder_of(keys, at, from_memory, failed, &end);
    if (holder == nullptr) {
      if (!from_memory) break;
      from_memory = false;
      continue;
    }
    const auto store = store_of(*holder);
    const Use use(*holder);
    auto piece = store == nullptr ? nullptr : store->lookup(keys.subspan(at, end - at), 0, true);
    const size_t found = piece == nullptr ? 0 : piece->items.size();
    from_memory = found == end - at;
    if (found == 0) {
      if (piece != nullptr) store->release(*piece);
      failed.push_back(holder);
      continue;
    }
    failed.clear();
    leases->items.insert(leases->items.end(), piece->items.begin(), piece->items.end());
    leases->keys.insert(leases->keys.end(), keys.begin() + static_cast<ptrdiff_t>(at),
                        keys.begin() + static_cast<ptrdiff_t>(at + found));
    leases->bytes += piece->bytes;
    leases->pieces.push_back({store, std::move(piece), at - skip});
    at += found;
  }
  return leases;
}

// Who has the block at `at`, and up to where it may have the next ones too. Null: nobody, or, from
// memory, nobody knows.
ClusterTransport::MemberPtr ClusterTransport::holder_of(std::span<const BlockKey> keys, size_t at,
                                                        bool from_memory, const Members& but,
                                                        size_t* end) {
  if (!from_memory) {
    const std::vector<Run> runs = locate(keys.subspan(at), true);
    if (runs.empty()) return nullptr;
    *end = at + runs.front().blocks;
    return choose(runs.front(), but, nullptr);
  }
  const uint32_t number = remembered(keys[at]);
  for (*end = at + 1; *end < keys.size(); ++*end) {
    const uint32_t next = remembered(keys[*end]);
    if (next != 0 && next != number) break;
  }
  return number == 0 || number == kNobody ? nullptr : member(number);
}

GetOutcome ClusterTransport::read(LeaseBatch& leases, size_t first,
                                  const std::vector<BlockMemory>& blocks, ByteRange range,
                                  const CallLimits& limits) {
  GetOutcome outcome = GetOutcome::all(blocks.size(), Status::kMiss);
  for (size_t i = 0; i < blocks.size(); ++i) {
    const auto& item = leases.items[first + i];
    if (!item || range.first >= item->length) continue;
    if (range.end(item->length) - range.first <= blocks[i].bytes()) continue;
    outcome.too_small = {i, item->length};
    return outcome;
  }
  for (const auto& piece : pieces_of(leases)) {
    const size_t from = std::max(first, piece.first);
    const size_t end = std::min(first + blocks.size(), piece.first + piece.leases->items.size());
    if (from >= end) continue;
    const std::vector<BlockMemory> own(blocks.begin() + static_cast<ptrdiff_t>(from - first),
                                       blocks.begin() + static_cast<ptrdiff_t>(end - first));
    const GetOutcome here = piece.store->read(*piece.leases, from - piece.first, own, range,
                                              share(limits, members()->size() > 1));
    std::ranges::copy(here.statuses,
                      outcome.statuses.begin() + static_cast<ptrdiff_t>(from - first));
    std::ranges::copy(here.bytes, outcome.bytes.begin() + static_cast<ptrdiff_t>(from - first));
    outcome.revoked = outcome.revoked || here.revoked;
  }
  if (range.first == 0 && range.bytes == UINT64_MAX)
    read_elsewhere(static_cast<ClusterLeases&>(leases).keys, first, blocks, limits, &outcome);
  return outcome;
}

// Blocks whose node went away under the lease may stand at others too.
void ClusterTransport::read_elsewhere(std::span<const BlockKey> keys, size_t first,
                                      const std::vector<BlockMemory>& blocks,
                                      const CallLimits& limits, GetOutcome* outcome) {
  std::vector<size_t> lost;
  for (size_t i = 0; i < blocks.size() && first + i < keys.size(); ++i) {
    if (outcome->statuses[i] != Status::kOk) lost.push_back(i);
  }
  if (lost.empty() || limits.stopped() || limits.passed()) return;
  const GetOutcome again =
      get(pick(keys.subspan(first), lost), pick(std::span(blocks), lost), limits);
  if (again.too_small) return;
  for (size_t i = 0; i < lost.size(); ++i) {
    if (again.statuses[i] != Status::kOk) return;
    outcome->statuses[lost[i]] = Status::kOk;
    outcome->bytes[lost[i]] = again.bytes[i];
  }
  outcome->revoked = false;
}

Released ClusterTransport::release(LeaseBatch& leases) {
  Released released = Released::kHeld;
  for (const auto& piece : pieces_of(leases)) {
    if (piece.store->release(*piece.leases) != Released::kHeld) released = Released::kRevoked;
  }
  return released;
}

bool ClusterTransport::make_view(LeaseBatch& leases) {
  return std::ranges::all_of(
      pieces_of(leases), [](const auto& piece) { return piece.store->make_view(*piece.leases); });
}

std::vector<std::span<uint8_t>> ClusterTransport::view(const LeaseBatch& leases, size_t item) {
  for (const auto& piece : pieces_of(leases)) {
    if (item < piece.first + piece.leases->items.size())
      return piece.store->view(*piece.leases, item - piece.first);
  }
  return {};
}

std::vector<Status> ClusterTransport::verify(LeaseBatch& leases) {
  std::vector<Status> statuses;
  for (const auto& piece : pieces_of(leases)) {
    const std::vector<Status> here = piece.store->verify(*piece.leases);
    statuses.insert(statuses.end(), here.begin(), here.end());
  }
  return statuses;
}

Id ClusterTransport::ticket(LeaseBatch& leases) {
  const auto& pieces = pieces_of(leases);
  if (pieces.size() > 1) {
    throw std::system_error(std::make_error_code(std::errc::operation_not_supported),
                            "these blocks are spread over " + std::to_string(pieces.size()) +
                                " nodes; a ticket names leases of one. Match again in the other "
                                "process");
  }
  return pieces.empty() ? Id{} : pieces.front().store->ticket(*pieces.front().leases);
}

std::shared_ptr<LeaseBatch> ClusterTransport::redeem(const Id& ticket) {
  std::shared_ptr<ClusterLeases> leases;
  at_each([&](RemoteTransport& store) {
    auto piece = leases == nullptr ? store.redeem(ticket) : nullptr;
    if (piece == nullptr) return;
    leases = std::make_shared<ClusterLeases>();
    leases->items = piece->items;
    leases->bytes = piece->bytes;
    leases->pieces.push_back({store.shared_from_this(), std::move(piece), 0});
  });
  return leases;
}

// ---- what every node is asked ------------------------------------------------------------------

void ClusterTransport::at_every(const char* otherwise,
                                const std::function<void(RemoteTransport&)>& call) {
  refresh();
  const auto all = members();
  const Nanos until = monotonic_now() + options_.timeout;
  enum class Answer : uint8_t { kNone, kYes, kDead, kNotJournaled };
  std::vector<Answer> answers(all->size());
  const auto ask = [&](size_t i) {
    try {
      std::shared_ptr<RemoteTransport> store;
      while ((store = store_of(*(*all)[i])) == nullptr && !is_dead(*(*all)[i]) &&
             monotonic_now() < until)
        std::this_thread::sleep_for(std::chrono::milliseconds(10));
      if (store != nullptr) call(*store);
      if (store != nullptr) answers[i] = Answer::kYes;
    } catch (const NotJournaled&) {
      answers[i] = Answer::kNotJournaled;
    } catch (const std::system_error&) {
      answers[i] = Answer::kNone;  // told below
    }
    if (answers[i] == Answer::kNone && is_dead(*(*all)[i])) answers[i] = Answer::kDead;
  };
  std::vector<std::thread> asking;
  for (size_t i = 0; i < all->size(); ++i) {
    try {
      asking.emplace_back(ask, i);
    } catch (const std::system_error&) {  // no thread is left
      ask(i);
    }
  }
  for (std::thread& each : asking) each.join();
  // What the dead had in memory is gone; what they had on a disk comes back with them.
  wire::NodesAre nodes;
  const bool known = std::ranges::count(answers, Answer::kDead) > 0 &&
                     master_->ask(wire::Nodes{}, &nodes, master_->patience(), true) == Io::kDone;
  std::string silent;
  for (size_t i = 0; i < all->size(); ++i) {
    const bool keeps =
        !known || std::ranges::any_of(nodes.nodes, [&](const wire::ClusterNode& node) {
          return node.address == (*all)[i]->node.address && node.counts.disk_id != 0;
        });
    if (answers[i] == Answer::kNone || (answers[i] == Answer::kDead && keeps))
      silent += (silent.empty() ? "" : ", ") + (*all)[i]->node.address;
  }
  if (silent.empty() && std::ranges::count(answers, Answer::kNotJournaled) > 0)
    throw NotJournaled();
  if (silent.empty()) return;
  throw std::system_error(std::make_error_code(std::errc::not_connected),
                          "no answer from " + silent + "; " + otherwise);
}

// Once a key, however many nodes hold it.
size_t ClusterTransport::apply(KeyOperation operation, std::span<const BlockKey> keys) {
  std::map<Members, std::vector<BlockKey>> by_holders;
  size_t at = 0;
  for (Run& run : locate(keys, false)) {
    std::vector<BlockKey>& group = by_holders[std::move(run.holders)];
    group.insert(group.end(), keys.begin() + static_cast<ptrdiff_t>(at),
                 keys.begin() + static_cast<ptrdiff_t>(at + run.blocks));
    at += run.blocks;
  }
  std::atomic<size_t> count{0};
  if (operation == KeyOperation::kRemove) {  // wherever they are, though the index may be late
    at_every("blocks there were not removed",
             [&](RemoteTransport& store) { count += store.apply(operation, keys); });
    for (const BlockKey& key : keys) remember(key, 0);
    size_t held = 0;
    std::set<std::array<uint8_t, kKeyBytes>> once;
    for (const auto& [holders, group] : by_holders) {
      for (const BlockKey& key : group) held += !holders.empty() && once.insert(key.bytes).second;
    }
    return std::min(held, count.load());
  }
  for (const auto& [holders, group] : by_holders) {
    size_t most = 0;
    for (const MemberPtr& member : holders) {
      if (const auto store = store_of(*member))
        most = std::max(most, store->apply(operation, group));
    }
    count += most;
  }
  return count.load();
}

// The master says which version comes next, so that all nodes have the same. One that has just
// started may not know how far they are, and is asked again.
uint32_t ClusterTransport::clear(uint32_t) {
  wire::Cleared next;
  std::atomic<uint32_t> newest{0};
  do {
    const wire::Clear message{newest.load() + 1};
    if (master_->ask(message, &next, master_->patience(), true) != Io::kDone)
      throw std::system_error(std::make_error_code(std::errc::not_connected),
                              "nothing was cleared: the master does not answer");
    at_every("its blocks were not cleared; it clears them when it is back",
             [&](RemoteTransport& store) {
               const uint32_t here = store.clear(next.namespace_version);
               for (uint32_t known = newest.load();
                    here > known && !newest.compare_exchange_weak(known, here);) {
               }
             });
  } while (newest.load() > next.namespace_version);
  return next.namespace_version;
}

std::vector<Listed> ClusterTransport::list() {
  std::map<std::array<uint8_t, kKeyBytes>, Listed> blocks;
  at_each([&](RemoteTransport& store) {
    for (Listed& block : store.list()) {
      Listed& known = blocks[block.key.bytes];
      block.pinned = block.pinned || known.pinned;
      block.kept = block.kept || known.kept;
      known = std::move(block);
    }
  });
  std::vector<Listed> all;
  all.reserve(blocks.size());
  for (auto& [key, block] : blocks) all.push_back(std::move(block));
  return all;
}

UsageReport ClusterTransport::usage() {
  UsageReport sum;
  at_each([&](RemoteTransport& store) {
    const UsageReport here = store.usage();
    sum.pages = here.pages;
    for (const auto& [name, count] : here.counts) {
      const auto known =
          std::ranges::find(sum.counts, name, &std::pair<std::string, uint64_t>::first);
      if (known == sum.counts.end()) {
        sum.counts.emplace_back(name, count);
      } else {
        known->second = name == "version" ? std::max(known->second, count) : known->second + count;
      }
    }
  });
  return sum;
}

std::string ClusterTransport::audit() {
  std::string problems;
  at_each([&](RemoteTransport& store) { problems += store.audit(); });
  return problems;
}

bool ClusterTransport::settle(Nanos deadline) {
  bool settled = true;
  at_each([&](RemoteTransport& store) { settled = store.settle(deadline) && settled; });
  return settled;
}

}  // namespace kvstore
