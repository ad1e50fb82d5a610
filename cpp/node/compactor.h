// Compactor frees a frame for another size class by moving its blocks into free slots elsewhere.
// Quotas make this necessary: evicting one tenant's blocks leaves holes between other tenants'
// blocks, which must stay.
// Threads: any. The class has no thread of its own and never waits.
#pragma once

#include "node/table.h"

namespace kvstore {

class Compactor {
 public:
  Compactor(Segment& segment, Pool& pool, const Stripes& stripes, BlockTable& table)
      : segment_(segment), pool_(pool), stripes_(stripes), table_(table) {}
  // Empties one frame of the size class. Returns false if the candidate frames have blocks in use,
  // or if the class has too few free slots.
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
