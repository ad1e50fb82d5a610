#include "cluster_client/cluster_reader.h"

#include <algorithm>
#include <numeric>

#include "gpu/gpu_call.h"
#include "transfer/copy_blocks.h"

namespace kvstore {
namespace {

// A read of at least kParallelBytes contacts its nodes in parallel. Smaller reads are not worth the
// extra threads.
constexpr uint64_t kParallelBytes = uint64_t{1} << 20;
// Leases are passed to another process as ids called tickets, one per Piece (see below). In each
// ticket, bits 0-15 hold its index, and bits 16-31 hold the number of tickets minus one.
constexpr unsigned kPieceBits = 16;
constexpr uint64_t kPieceMask = (1U << kPieceBits) - 1;

// Returns the byte count from which to compute the node's read speed, or 0 to skip the measurement.
uint64_t bytes_timed(const GetOutcome& outcome, const Memories& into) {
  // Skip the measurement if the read had to wait for the GPU. That delay is not the node's fault.
  if (gpu_of(into) != nullptr && gpu_of(into)->has_waited()) return 0;
  if (std::ranges::count(outcome.statuses, Status::kTimedOut) > 0) return total_bytes(into);
  return std::accumulate(outcome.bytes.begin(), outcome.bytes.end(), uint64_t{0});
}

// A cancelled get has not looked everywhere, so it cannot call a block missing or unreachable.
GetOutcome with_cancellation(GetOutcome outcome, const CallLimits& limits) {
  if (!limits.is_cancelled()) return outcome;
  for (Status& status : outcome.statuses) {
    if (status == Status::kMiss || status == Status::kUnavailable) status = Status::kCancelled;
  }
  return outcome;
}

// ClusterLeases combines the leases that one lookup has taken on several nodes.
struct ClusterLeases : LeaseBatch {
  struct Piece {
    // `member` is the node that holds the blocks. It is null if another process took the leases and
    // passed them to this one.
    ClusterMap::MemberPtr member;
    std::shared_ptr<NodeClient> client;
    std::shared_ptr<LeaseBatch> leases;
    size_t first = 0;  // `first` is the index in the whole batch where this node's blocks begin.
    // Blocks on another host cannot be read in place, so `fetched` holds local copies of them.
    std::vector<std::vector<uint8_t>> fetched{};
  };
  void add(ClusterMap::MemberPtr member, std::shared_ptr<NodeClient> client,
           const std::shared_ptr<LeaseBatch>& leases) {
    pieces.push_back({std::move(member), std::move(client), leases, items.size()});
    items.insert(items.end(), leases->items.begin(), leases->items.end());
    bytes += leases->bytes;
  }
  std::vector<Piece> pieces;
  // The keys are kept so that a failed read can try another replica. Leases received from another
  // process come without keys.
  std::vector<BlockKey> keys;
};
using LeasePiece = ClusterLeases::Piece;

// Returns the batch's leases, grouped by node.
std::span<LeasePiece> pieces_of(LeaseBatch& leases) {
  // The cast below is safe only for a non-empty batch. An empty one may have been created by a
  // NodeClient, before the client connected to the cluster.
  if (leases.items.empty()) return {};
  return static_cast<ClusterLeases&>(leases).pieces;
}

// Calls work(i) for each of `count` nodes, concurrently if `parallel` is set.
void at_nodes(Window& window, size_t count, bool parallel,
              const std::function<void(size_t)>& work) {
  if (parallel && count > 1) return window.for_each(count, work);
  for (size_t i = 0; i < count; ++i) work(i);
}

// Copies the blocks leased on one node into this process. Returns whether all arrived intact.
bool fetch(ClusterReader& cluster, LeaseBatch& leases, LeasePiece& piece, Nanos deadline) {
  std::vector<std::vector<uint8_t>> copies;
  Memories blocks;
  for (const auto& item : piece.leases->items) {
    const auto& copy = copies.emplace_back(item ? item->length : 0);
    blocks.emplace_back(reinterpret_cast<uintptr_t>(copy.data()), copy.size());
  }
  const GetOutcome outcome = cluster.read(leases, piece.first, blocks, {}, {deadline});
  if (std::ranges::count(outcome.statuses, Status::kOk) != std::ssize(blocks)) return false;
  piece.fetched = std::move(copies);
  return true;
}

}  // namespace

// ---- get ---------------------------------------------------------------------------------------

// The Sources struct says which blocks to read from which node in one attempt of a get.
struct ClusterReader::Sources {
  std::map<MemberPtr, std::vector<size_t>> by_node;
  std::vector<size_t> left;  // `left` lists the blocks that must wait for the get's next attempt.
  // `others` is true if a failed read could be retried on another node. Half of the timeout is then
  // reserved for that retry.
  bool others = false;
};

// Reads each block from the node where it was last seen. If that fails, the client asks the master
// for the block's replicas and tries them in turn. Nodes that recently timed out are tried last.
GetOutcome ClusterReader::get(Keys keys, const Memories& blocks, ByteRange range,
                              const CallLimits& limits) {
  map_.expire();
  if (!map_.await_known(map_.wait_of(limits)))
    return with_cancellation(GetOutcome::all(keys.size(), Status::kUnavailable), limits);
  GetOutcome outcome = GetOutcome::all(keys.size(), Status::kMiss);
  std::vector<Members> failed(keys.size());
  const bool parallel = total_bytes(blocks) >= kParallelBytes;
  const auto near = limits.sharing.readers > 1 ? local_node(6) : nullptr;
  for (Sources sources = sources_from_cache(keys);;
       sources = sources_from_master(keys, sources.left, failed, limits)) {
    const std::vector<std::pair<MemberPtr, std::vector<size_t>>> shares(
        std::move_iterator(sources.by_node.begin()), std::move_iterator(sources.by_node.end()));
    std::vector<GetOutcome> got(shares.size());
    at_nodes(map_.window(), shares.size(), parallel, [&](size_t i) {
      const auto& [member, items] = shares[i];
      const CallLimits own =
          share_of_time(limits, sources.others || (!parallel && i + 1 < shares.size()));
      if (limits.waits) map_.await_any({&member, 1}, map_.wait_of(own));
      const auto client = map_.client_of(*member);
      got[i] = GetOutcome::all(items.size(), Status::kUnavailable);
      if (client == nullptr) return;
      const Memories into = pick(std::span(blocks), items);
      map_.timed(*member, *client, &ClusterMap::Member::gets, total_bytes(into), [&] {
        got[i] = client->get(pick(keys, items), into, range, own,
                             client->session().shares_memory() ? nullptr : near.get());
        return bytes_timed(got[i], into);
      });
      map_.note_load(*member, got[i]);
    });
    for (size_t at = 0; at < shares.size(); ++at) {
      const auto& [member, items] = shares[at];
      const GetOutcome& here = got[at];
      if (here.too_small) {
        outcome.too_small = {items[here.too_small->first], here.too_small->second};
        return outcome;
      }
      for (size_t i = 0; i < items.size(); ++i) {
        outcome.statuses[items[i]] = here.statuses[i];
        outcome.bytes[items[i]] = here.bytes[i];
        if (here.statuses[i] == Status::kOk) continue;
        failed[items[i]].push_back(member);
        sources.left.push_back(items[i]);
      }
    }
    if (sources.left.empty() || early_end(limits) != Status::kOk)
      return with_cancellation(std::move(outcome), limits);
    std::ranges::sort(sources.left);
  }
}

ClusterReader::Sources ClusterReader::sources_from_cache(Keys keys) {
  Sources sources;
  sources.others = map_.size() > 1;
  // If blocks 4 and 6 are on the same node, guess that block 5 is there too. Requesting all three
  // together keeps the node from evicting one while it loads the others from SSD.
  std::vector<uint32_t> numbers(keys.size());
  for (size_t i = 0, known = 0; i < keys.size(); ++i) {
    numbers[i] = map_.cached(keys[i]);
    if (numbers[i] == ClusterMap::kUnknown) continue;
    if (numbers[i] == numbers[known]) std::fill(&numbers[known], &numbers[i], numbers[i]);
    known = i;
  }
  std::vector<size_t>* items = &sources.left;
  uint32_t number = ClusterMap::kUnknown;
  for (size_t i = 0; i < keys.size(); ++i) {
    if (const uint32_t next = numbers[i]; std::exchange(number, next) != next) {
      const MemberPtr member = map_.member(number);
      items = member && map_.client_of(*member) ? &sources.by_node[member] : &sources.left;
    }
    items->push_back(i);
  }
  return sources;
}

ClusterReader::Sources ClusterReader::sources_from_master(Keys keys,
                                                          const std::vector<size_t>& items,
                                                          const std::vector<Members>& failed,
                                                          const CallLimits& limits) {
  Sources sources, last_resort;
  size_t at = 0;
  MemberPtr holder;
  const std::vector<BlockKey> asked = pick(keys, items);
  const Deadline wait = map_.wait_of(limits);
  for (const Run& run :
       limits.waits ? map_.locate_all(asked, wait) : map_.locate(asked, false, wait)) {
    for (size_t i = 0; i < run.blocks; ++i, ++at) {
      const Members& tried = failed[items[at]];
      holder = tried.empty() ? run.reader_of(i) : map_.choose(run, tried, holder);
      if (holder == nullptr) {
        const auto late = std::ranges::find_if(
            run.late, [&](const MemberPtr& one) { return std::ranges::count(tried, one) == 0; });
        if (late == run.late.end()) continue;
        last_resort.by_node[*late].push_back(items[at]);
        last_resort.others |= run.late.size() > 1;
        sources.left.push_back(items[at]);
        continue;
      }
      sources.by_node[holder].push_back(items[at]);
      sources.others = sources.others || run.holders.size() > tried.size() + 1;
    }
  }
  return sources.by_node.empty() ? last_resort : sources;
}

// ---- leases ------------------------------------------------------------------------------------

std::shared_ptr<LeaseBatch> ClusterReader::lookup(Keys keys, size_t skip) {
  map_.expire();
  auto leases = std::make_shared<ClusterLeases>();
  Members failed;  // `failed` lists the nodes already tried for the current block.
  bool from_cache = true;
  for (Keys left = keys.subspan(skip); !left.empty();) {
    const auto [holder, count] = from_cache ? cached_holder(left) : located_holder(left, failed);
    if (holder == nullptr && !std::exchange(from_cache, false)) break;
    if (holder == nullptr) continue;
    const auto client = map_.client_of(*holder);
    const ClusterMap::Busy busy(*holder);
    const auto piece = client == nullptr ? nullptr : client->lookup(left.first(count), 0, true);
    const size_t found = piece == nullptr ? 0 : piece->items.size();
    from_cache = found == count;
    if (found == 0) {
      if (piece != nullptr) client->release(*piece);
      failed.push_back(holder);
      continue;
    }
    failed.clear();
    leases->add(holder, client, piece);
    left = left.subspan(found);
  }
  const Keys leased = keys.subspan(skip, leases->items.size());
  leases->keys.assign(leased.begin(), leased.end());
  return leases;
}

std::pair<ClusterReader::MemberPtr, size_t> ClusterReader::cached_holder(Keys keys) {
  const uint32_t number = map_.cached(keys.front());
  const auto elsewhere = std::ranges::find_if(keys.subspan(1), [&](const BlockKey& key) {
    return map_.cached(key) != ClusterMap::kUnknown && map_.cached(key) != number;
  });
  return {map_.member(number), elsewhere - keys.begin()};
}

std::pair<ClusterReader::MemberPtr, size_t> ClusterReader::located_holder(Keys keys,
                                                                          const Members& failed) {
  const std::vector<Run> runs = map_.locate(keys, true, map_.master().default_wait());
  if (runs.empty()) return {};
  const Run& run = runs.front();
  if (failed.empty()) return {run.reader_of(0), run.blocks_per_reader()};
  return {map_.choose(run, failed, nullptr), run.blocks};
}

GetOutcome ClusterReader::read(LeaseBatch& leases, size_t first, const Memories& blocks,
                               ByteRange range, const CallLimits& limits) {
  GetOutcome outcome = GetOutcome::all(blocks.size(), Status::kMiss);
  outcome.too_small = find_too_small(leases, first, blocks, range);
  if (outcome.too_small || blocks.empty()) return outcome;
  std::vector<const LeasePiece*> wanted;
  for (const LeasePiece& piece : pieces_of(leases)) {
    if (piece.first < first + blocks.size() && first < piece.first + piece.leases->items.size())
      wanted.push_back(&piece);
  }
  std::mutex merging;
  at_nodes(map_.window(), wanted.size(), total_bytes(blocks) >= kParallelBytes, [&](size_t i) {
    const LeasePiece& piece = *wanted[i];
    const size_t from = std::max(first, piece.first);
    const size_t end = std::min(first + blocks.size(), piece.first + piece.leases->items.size());
    const Memories into = slice(blocks, from - first, end - first);
    GetOutcome part;
    const auto read_part = [&] {
      part = piece.client->read(*piece.leases, from - piece.first, into, range,
                                share_of_time(limits, map_.size() > 1));
      return bytes_timed(part, into);
    };
    if (piece.member == nullptr) {
      read_part();
    } else {
      map_.timed(*piece.member, *piece.client, &ClusterMap::Member::gets, total_bytes(into),
                 read_part);
      map_.note_load(*piece.member, part);
    }
    const std::lock_guard lock(merging);
    outcome.merge(from - first, part);
  });
  const Keys keys = static_cast<ClusterLeases&>(leases).keys;
  if (range.first == 0 && range.bytes == UINT64_MAX && !keys.empty())
    fail_over(keys.subspan(first), blocks, limits, &outcome);
  return outcome;
}

// Retries the blocks that read() failed to load. It uses get(), which can try other replicas.
void ClusterReader::fail_over(Keys keys, const Memories& blocks, const CallLimits& limits,
                              GetOutcome* outcome) {
  std::vector<size_t> lost;
  for (size_t i = 0; i < blocks.size(); ++i) {
    if (outcome->statuses[i] != Status::kOk) lost.push_back(i);
  }
  if (lost.empty() || early_end(limits) != Status::kOk) return;
  const GetOutcome again = get(pick(keys, lost), pick(std::span(blocks), lost), {}, limits);
  for (size_t i = 0; i < lost.size(); ++i) {
    if (again.too_small || again.statuses[i] != Status::kOk) return;
    outcome->statuses[lost[i]] = Status::kOk;
    outcome->bytes[lost[i]] = again.bytes[i];
  }
  outcome->revoked = false;
}

Released ClusterReader::release(LeaseBatch& leases) {
  Released released = Released::kHeld;
  for (const auto& piece : pieces_of(leases)) {
    if (piece.client->release(*piece.leases) != Released::kHeld) released = Released::kRevoked;
  }
  return released;
}

std::shared_ptr<NodeClient> ClusterReader::local_node(uint16_t wire_version_min) {
  Members members = map_.members();
  std::erase_if(members, [&](const MemberPtr& member) { return !map_.is_local(*member); });
  std::ranges::sort(members, {}, [](const MemberPtr& member) { return member->node.epoch; });
  for (const MemberPtr& member : members) {
    auto client = map_.client_of(*member);
    if (client != nullptr && client->session().shares_memory() &&
        client->session().wire_version() >= wire_version_min)
      return client;
  }
  return nullptr;
}

// Lets the caller read the leased blocks in place, through shared memory.
bool ClusterReader::make_view(LeaseBatch& leases) {
  const Nanos deadline = map_.master().default_wait().deadline;
  return std::ranges::all_of(pieces_of(leases), [&](LeasePiece& piece) {
    if (piece.client->session().shares_memory()) return piece.client->make_view(*piece.leases);
    // A client with a local node expects a view of every block. These blocks are not in shared
    // memory, so fetch a private copy to serve as the view.
    return !piece.fetched.empty() ||
           (local_node(1) != nullptr && fetch(*this, leases, piece, deadline));
  });
}

std::vector<std::span<uint8_t>> ClusterReader::view(const LeaseBatch& leases, size_t item) {
  for (LeasePiece& piece : pieces_of(const_cast<LeaseBatch&>(leases))) {
    if (item >= piece.first + piece.leases->items.size()) continue;
    if (!piece.fetched.empty()) return {piece.fetched[item - piece.first]};
    return piece.client->view(*piece.leases, item - piece.first);
  }
  return {};
}

std::vector<Status> ClusterReader::verify(LeaseBatch& leases) {
  std::vector<Status> statuses;
  for (const auto& piece : pieces_of(leases))
    std::ranges::copy(piece.client->verify(*piece.leases), std::back_inserter(statuses));
  return statuses;
}

Id ClusterReader::ticket(LeaseBatch& leases) {
  const auto pieces = pieces_of(leases);
  if (pieces.empty()) return {};
  if (pieces.size() == 1 && pieces[0].client->session().wire_version() < 2)
    return pieces[0].client->ticket(*pieces[0].leases);
  if (leases.ticket == Id{}) {
    leases.ticket = random_id();
    leases.ticket.low = (leases.ticket.low << kPieceBits | (pieces.size() - 1)) << kPieceBits;
  }
  for (size_t i = 0; i < pieces.size(); ++i) {
    if (pieces[i].client->session().wire_version() < 2) {
      throw std::system_error(
          std::make_error_code(std::errc::operation_not_supported),
          "these blocks are spread over several nodes, and one of them speaks "
          "wire 1, which has no tickets for that. Match again in the other process");
    }
    pieces[i].client->ticket(*pieces[i].leases, {leases.ticket.high, leases.ticket.low + i});
  }
  return leases.ticket;
}

std::shared_ptr<LeaseBatch> ClusterReader::redeem(const Id& ticket) {
  map_.require_known(map_.master().default_wait(), "the ticket was not redeemed");
  auto leases = std::make_shared<ClusterLeases>();
  const auto add = [&](const Id& name) {
    const size_t before = leases->pieces.size();
    const auto found = [&] { return leases->pieces.size() > before; };
    const auto ask = [&](NodeClient& client) {
      if (const auto piece = client.redeem(name))
        leases->add(nullptr, client.shared_from_this(), piece);
    };
    at_reachable(map_, ask, found);
    return found();
  };
  const uint64_t last = (ticket.low & kPieceMask) == 0 ? ticket.low >> kPieceBits & kPieceMask : 0;
  for (uint64_t i = 0; i <= last; ++i) {
    if (add({ticket.high, ticket.low + i})) continue;
    release(*leases);
    return nullptr;
  }
  return leases;
}

}  // namespace kvstore
