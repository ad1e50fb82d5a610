// PutPlacement is the state machine that chooses the nodes for a put's new blocks.
//
//   1. next() returns a node and the blocks to put there.
//   2. The caller sends the put, and passes the statuses to on_result().
//   3. Failed blocks move on to the next node, until every block has one copy.
//   4. The steps repeat for each further replica. Nodes that had no free space, or took only some
//      of the blocks, are tried again then.
//
// Threads: an object belongs to one thread. It does no I/O and reads no clock.
#pragma once

#include <deque>
#include <optional>
#include <span>
#include <vector>

#include "values/status.h"

namespace kvstore {

inline bool is_held(Status status) { return status == Status::kOk || status == Status::kExists; }

class PutPlacement {
 public:
  // Nodes are numbered in order of preference (values/placement.h). `items` must be sorted.
  PutPlacement(size_t num_nodes, std::vector<size_t> items, unsigned replicas, bool chain);

  struct Step {
    size_t node = 0;
    // `items` has the indices of the blocks to send. For a prompt, they are consecutive.
    std::vector<size_t> items;
    bool is_first_copy = false;
    bool has_others = false;  // If set, there are other nodes to fail over to.
    bool waits = false;       // If set, the put should wait for space on this node.
  };
  std::optional<Step> next();
  // Records a node's status for each block of the step. If there are fewer statuses than blocks,
  // the remaining blocks were not sent.
  void on_result(const Step& step, std::span<const Status> statuses);
  // Returns how many copies every block has so far.
  unsigned replicas() const { return replicas_; }

 private:
  struct Visit {
    size_t node;
    bool again;
  };
  bool begin_replica();

  const std::vector<size_t> items_;
  const unsigned wanted_;
  const bool chain_;
  std::deque<Visit> order_;
  // answered_ lists the nodes that have responded, which are candidates for the next replica.
  std::vector<size_t> answered_;
  // held_[n][i] says whether node n has block i. A row stays empty until its node has a block.
  std::vector<std::vector<bool>> held_;
  std::vector<size_t> left_;  // These blocks still need the replica that is being placed.
  unsigned replicas_ = 0;
  bool failed_ = false;  // If set, a block has failed with an error that no retry can fix.
};

}  // namespace kvstore
