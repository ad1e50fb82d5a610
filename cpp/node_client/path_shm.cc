// The shared-memory data path maps the node's pool, and the client copies the blocks itself.
//
// A put reserves slots, copies and checksums the blocks, and commits. The node does not reuse a
// granted slot until the put commits or aborts, or this process dies.
//
// The node can revoke a lease while the client is still copying. A get detects that as follows:
//   1. The lookup returns a slot and its generation, which changes when the slot is reused.
//   2. The client copies and verifies the block. Meanwhile the node may reuse the slot.
//   3. The client reads the generation again, and discards the bytes if it has changed.
//   4. The client releases the lease without waiting for a reply.
//
// GPU blocks take the same steps, but the GPU does the copying (gpu_blocks.h).
#include <algorithm>

#include "gpu/gpu_call.h"
#include "node_client/node_client.h"
#include "transfer/copy_blocks.h"
#include "transfer/gpu_blocks.h"
#include "transfer/gpu_staging.h"

namespace kvstore {
namespace {

// Puts up to this size go through the socket, which takes one round trip. Shared memory would be
// slower, because it needs two (reserve and commit).
constexpr uint64_t kShmInlineBytes = uint64_t{16} << 10;

// Checks the memory ranges that the node sent for a block. They must lie inside the mapped pool,
// and hold at least `length` bytes.
bool is_mapped(const Mapping& mapping, const Extents& extents, uint64_t length) {
  uint64_t bytes = 0;
  for (const Extent& extent : extents) {
    if (!mapping.contains(extent) || extent.bytes == 0) return false;
    bytes += extent.bytes;
  }
  return bytes >= length;
}

bool all_mapped(const RemoteLeases& leases, size_t first, size_t count) {
  return std::ranges::all_of(std::span(leases.items).subspan(first, count), [&](const auto& item) {
    return !item || (leases.mapping && is_mapped(*leases.mapping, item->extents, item->length));
  });
}

// Returns whether the block's slot has been given to another block since the lookup.
bool reused(const RemoteLeases& leases, const std::optional<Found>& item) {
  return item && (!leases.mapping || leases.mapping->generation(item->slot) != item->generation);
}

class ShmPath final : public DataPath {
 public:
  using DataPath::DataPath;
  const char* name() const override { return "shm"; }
  bool inlines(const Memories& blocks) const override {
    return total_bytes(blocks) <= kShmInlineBytes;
  }

  Status write(RemoteGrants& grants, const Memories& blocks, ByteRange range,
               const CallLimits& limits) override {
    if (grants.num_granted() == 0) return Status::kOk;
    const auto mapping = session_.mapping(grants.incarnation);
    // A null mapping means that the session has ended, so the reserved slots are no longer valid.
    if (mapping == nullptr) return Status::kUnavailable;
    uint8_t* const memory = use(*mapping);
    for (size_t i = 0; i < grants.items.size(); ++i) {
      const auto& item = grants.items[i];
      if (grants.statuses[i] == Status::kOk &&
          !is_mapped(*mapping, item.taken.extents, item.length))
        return Status::kUnavailable;
    }
    if (gpu_of(blocks) != nullptr) {
      return write_from_gpu({memory, mapping->pin().bytes()}, client_.copier(), grants.part_bytes,
                            grants, blocks, range, limits);
    }
    return write_blocks(memory, client_.copier(), grants.part_bytes, grants, blocks, range, limits);
  }

  GetOutcome read(const RemoteLeases& leases, size_t first, const Memories& blocks, ByteRange range,
                  const CallLimits& limits) override {
    if (leases.ended || !all_mapped(leases, first, blocks.size()))
      return GetOutcome::all(blocks.size(), Status::kUnavailable, true);
    uint8_t* const memory = leases.mapping == nullptr ? nullptr : use(*leases.mapping);
    const uint64_t pinned = memory == nullptr ? 0 : leases.mapping->pin().bytes();
    const GpuSlots slots{memory, pinned, false, true};
    GetOutcome outcome =
        gpu_of(blocks) != nullptr
            ? read_to_gpu(slots, client_.copier(), leases, first, blocks, range, limits)
            : read_blocks(memory, client_.copier(), leases, first, blocks, range, limits);
    for (size_t i = 0; i < blocks.size() && !outcome.too_small; ++i) {
      // The slot was reused, so the copied bytes may belong to another block.
      if (reused(leases, leases.items[first + i])) {
        wipe(blocks[i]);
        outcome.fail(i, Status::kUnavailable);
        outcome.revoked = true;
      } else if (outcome.statuses[i] == Status::kCorrupt) {
        client_.complain(leases, first + i);
      }
    }
    return outcome;
  }

  bool reads_strides(const RemoteLeases&, ByteRange) const override { return true; }
  std::optional<bool> still_held(const RemoteLeases& leases) const override {
    return std::ranges::none_of(leases.items,
                                [&](const auto& item) { return reused(leases, item); });
  }
  bool can_view(const RemoteLeases& leases) const override {
    return all_mapped(leases, 0, leases.items.size());
  }
  bool takes_gpu(const Device&, ByteRange) override { return true; }
  std::string gpu_path(const Device& device) const override {
    const auto mapping = session_.mapping(session_.incarnation());
    const std::string pinned = mapping == nullptr ? "" : mapping->pin().describe();
    return pinned.empty() ? device.describe("no pool is mapped") : pinned;
  }

 private:
  uint8_t* use(Mapping& mapping) {
    // When the mapped pool is first used, start filling its page tables in the background.
    if (mapping.begin_use()) session_.wake_maintenance();
    return mapping.memory();
  }
};

}  // namespace

std::unique_ptr<DataPath> make_shm_path(NodeClient& client) {
  return std::make_unique<ShmPath>(client);
}

}  // namespace kvstore
