// NodeHoldings is a read-only, thread-safe view of a node's blocks. It is used to compute hit
// rates.
#pragma once

#include "hit_stats/holdings.h"
#include "node/blocks.h"
#include "node/ssd_tier.h"

namespace kvstore {

class NodeHoldings final : public Holdings {
 public:
  NodeHoldings(const Segment& segment, const Pool& pool, const Blocks& blocks, PolicyKind policy)
      : segment_(segment), pool_(pool), blocks_(blocks), policy_(policy) {}

  Size size() const override {
    const PoolUsage pool = pool_.usage();
    auto* const ssd = dynamic_cast<SsdTier*>(blocks_.tier_index.tier());
    const DiskUsage disk = ssd == nullptr ? DiskUsage() : ssd->disks().usage();
    Size size{segment_.bytes(), disk.capacity_bytes, pool.taken_bytes + disk.bytes,
              pool.slots + disk.blocks};
    for (const Namespace* const space : blocks_.namespaces.all())
      size.put_bytes += space->put_bytes;
    size.policy = policy_;
    size.follows_plan = blocks_.planned.is_followed(monotonic_now());
    size.gain_ppm = blocks_.planned.gain_ppm();
    return size;
  }
  bool holds(const BlockKey& key, uint64_t seed) const override {
    const Namespace* const space = blocks_.namespaces.with_seed(seed);
    return space != nullptr && blocks_.table.holds(key, *space);
  }
  size_t count_on_disk(std::span<const BlockKey> keys, uint64_t seed) const override {
    const Namespace* const space = blocks_.namespaces.with_seed(seed);
    if (space == nullptr || blocks_.tier_index.tier() == nullptr) return 0;
    size_t count = 0;
    blocks_.stripes.for_keys(keys, *space, [&](size_t, const BlockName& name) {
      count += blocks_.table.tier_of(name) == TierKind::kDisk ? 1 : 0;
      return true;
    });
    return count;
  }
  PolicyKind policy() const { return policy_; }

 private:
  const Segment& segment_;
  const Pool& pool_;
  const Blocks& blocks_;
  const PolicyKind policy_;
};

}  // namespace kvstore
