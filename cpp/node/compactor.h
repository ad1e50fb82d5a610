// Empties a frame by moving its blocks into free slots of their class, so that another size can have
// it. Under quotas a tenant's victims leave holes between other tenants' blocks, which must stay.
// Threads: any. It has no thread and never waits.
#pragma once

#include "node/table.h"

namespace kvstore {

class Compactor {
 public:
  Compactor(Segment& segment, Pool& pool, const Stripes& stripes, BlockTable& table)
      : segment_(segment), pool_(pool), stripes_(stripes), table_(table) {}
  // Fails if the frames that it tries have blocks in use, or the class has too few holes.
  bool free_frame(SizeClass size_class);

 private:
  bool can_move(const std::vector<Pool::Occupant>& occupants, uint64_t hole_bytes) const;
  bool move(const Pool::Occupant& occupant, std::vector<SlotId>* left);

  Segment& segment_;
  Pool& pool_;
  const Stripes& stripes_;
  BlockTable& table_;
};

}  // namespace kvstore
