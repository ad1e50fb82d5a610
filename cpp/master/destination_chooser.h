// This file chooses the destination nodes for CopyScheduler. Callers must hold Members::lock().
#pragma once

#include <algorithm>

#include "master/member.h"
#include "values/placement.h"

namespace kvstore {

inline constexpr uint64_t kOrderBytes = uint64_t{8} << 20;

// Chooses the nodes to which a sequence of blocks is copied. Consecutive blocks go to the same
// nodes in chunks, so that a prompt's blocks stay together.
class DestinationChooser {
 public:
  using Nodes = std::vector<Member*>;
  // By default, the chooser ranks the nodes again for each chunk of blocks. With once=true, it
  // keeps its first ranking.
  DestinationChooser(const MemberTable& peers, uint64_t salt, bool once = false)
      : all_(peers), salt_(salt), once_(once) {}

  // Returns the best destination for the block, or null if there is none. A node is skipped if it
  // would evict the block right away.
  template <class Fits>
  Member* choose(const BlockKey& key, uint64_t bytes, Nanos age, const Nodes& holders,
                 Fits&& fits) {
    if (keys_ == 0 || (!once_ && (keys_ >= kChunkKeys || bytes_ >= kOrderBytes))) rank_nodes(key);
    ++keys_;
    bytes_ += bytes;
    if (age >= eviction_age_max_) return nullptr;
    // Prefer a node whose host has no replica of this block. Break ties in favour of a node with
    // free space.
    Member* best = nullptr;
    std::pair<bool, bool> best_rank;
    for (Member* const peer : order_) {
      const NodeLoad& load = peer->state.load;
      const bool evicts = room_of(*peer) < std::max<uint64_t>(1, bytes);
      if ((evicts && age >= age_kept(load)) || std::ranges::count(holders, peer) > 0 ||
          !fits(*peer))
        continue;
      const bool beside = std::ranges::any_of(holders, [&](const Member* other) {
        return other->host == peer->host && other->counts_as_replica();
      });
      if (best == nullptr || std::pair(beside, evicts) < best_rank) {
        best = peer;
        best_rank = {beside, evicts};
      }
      // None of the remaining nodes can be a better choice, because `order_` lists full nodes last.
      if (!beside && (!evicts || load.free_bytes == 0)) break;
    }
    return best;
  }

 private:
  static constexpr size_t kChunkKeys = 256;
  static Nanos age_kept(const NodeLoad& load) { return std::max(load.eviction_age, load.ssd_age); }
  // Returns how many bytes a node can receive without evicting. Only 7/8 of its free space counts,
  // because allocation has overhead and the node keeps a reserve.
  static uint64_t room_of(const Member& peer) {
    const uint64_t room = peer.state.load.free_bytes / 8 * 7;
    return room - std::min(room, peer.orders.bytes_in);
  }

  void rank_nodes(const BlockKey& key) {
    Nodes peers;
    std::vector<Candidate> candidates;
    keys_ = bytes_ = 0;
    eviction_age_max_ = 0;
    for (const auto& row : all_) {
      Member& peer = *row.second;
      if (!peer.is_destination() || peer.state.route == wire::Route::kOwnHost) continue;
      NodeLoad load = peer.state.load;
      load.free_bytes = room_of(peer);
      eviction_age_max_ =
          std::max(eviction_age_max_, load.free_bytes > 0 ? kNever : age_kept(load));
      peers.push_back(&peer);
      candidates.push_back(
          {peer.node.epoch + salt_, peer.node.capacity_bytes, peer.host, false, load});
    }
    order_.clear();
    for (const size_t index : place(key, candidates, 0)) order_.push_back(peers[index]);
  }

  const MemberTable& all_;
  // The salt randomises the ranking of nodes. A retry uses a new salt to get different nodes.
  const uint64_t salt_;
  const bool once_;
  Nodes order_;
  Nanos eviction_age_max_ = 0;
  size_t keys_ = 0;
  uint64_t bytes_ = 0;
};

}  // namespace kvstore
