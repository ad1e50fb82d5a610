// Where a put's new blocks go, and in which order nodes are tried. It is a step machine:
//
//   next() names a node and items → the caller puts them there → on_result() → next() ...
//
// What fails at one node fails over to the next, until each item has one copy. That is repeated for
// each replica. A node that had no room at once, or has only a part, is tried again for the next one.
// Threads: one. No clock or socket in here.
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
  // Nodes are numbered in the order of placement (values/placement.h). `items` ascend.
  PutPlacement(size_t num_nodes, std::vector<size_t> items, unsigned replicas, bool chain);

  struct Step {
    size_t node = 0;
    std::vector<size_t> items;  // Those of a chain are consecutive.
    bool is_first_copy = false;
    bool has_others = false;  // There are nodes to fail over to.
    bool waits = false;       // for room
  };
  std::optional<Step> next();
  // It takes the statuses of the step's leading items; the others were not tried.
  void on_result(const Step& step, std::span<const Status> statuses);
  unsigned replicas() const { return replicas_; }  // that every item has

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
  std::vector<size_t> answered_;         // the nodes that may take more
  std::vector<std::vector<bool>> held_;  // by node and item; it is empty for a node without any
  std::vector<size_t> left_;             // the items that lack this copy
  unsigned replicas_ = 0;
  bool failed_ = false;  // An item has failed for good.
};

}  // namespace kvstore
