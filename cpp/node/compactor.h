// Evicting one tenant's blocks leaves scattered holes in the DRAM pool. This class defragments the
// pool: it moves all blocks out of a 2 MiB frame, so that blocks of another size can use the frame.
// Threads: any. The class has no thread of its own and never waits.
#pragma once

#include "node/table.h"

namespace kvstore {

class Compactor {
 public:
  Compactor(Segment& segment, Pool& pool, const Stripes& stripes, BlockTable& table)
      : segment_(segment), pool_(pool), stripes_(stripes), table_(table) {}
  // Empties one 2 MiB frame of this size class by moving its blocks elsewhere. Returns false if the
  // blocks are in use, or if too few slots are free. A block with a persistent pin moves only if
  // `moves_kept` is true.
  bool free_frame(SizeClass size_class, bool moves_kept);

 private:
  bool can_move(const std::vector<Pool::Occupant>& occupants, uint64_t hole_bytes,
                bool moves_kept) const;
  bool move(const Pool::Occupant& occupant, bool moves_kept, std::vector<SlotId>* left);

  Segment& segment_;
  Pool& pool_;
  const Stripes& stripes_;
  BlockTable& table_;
};

}  // namespace kvstore
