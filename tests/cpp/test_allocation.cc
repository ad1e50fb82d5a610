// Fails each allocation of a put in turn. The linker sends the binary's calls of `new` through the
// wrappers below (CMakeLists.txt), and they fail only on the thread that asks for it.
#include <new>

#include "core.h"

namespace {

thread_local int64_t allocations_left = -1;  // The allocation that finds 0 here fails.

void count_allocation() {
  if (allocations_left >= 0 && allocations_left-- == 0) throw std::bad_alloc();
}

}  // namespace

// NOLINTBEGIN(bugprone-reserved-identifier): the linker defines these names.
extern "C" {
void* __real__Znwm(size_t bytes);
void* __real__Znam(size_t bytes);
void* __wrap__Znwm(size_t bytes) {
  count_allocation();
  return __real__Znwm(bytes);
}
void* __wrap__Znam(size_t bytes) {
  count_allocation();
  return __real__Znam(bytes);
}
}
// NOLINTEND(bugprone-reserved-identifier)

namespace kvstore {
namespace {

constexpr uint64_t kPart = 1 << 10;

// Puts three named blocks while allocation number `failing` fails. Returns whether it was reached.
bool put_with_failure(PolicyKind policy, uint64_t length, int64_t failing) {
  Core core(6, {.policy = policy, .clock_start = 0});
  Session session(core.blocks, core.space, core.limits, kPart,
                  *core.blocks.namespaces.part_size(kPart));
  for (uint32_t stripe = 0; stripe < kStripes; ++stripe)
    core.blocks.change_log.take(core.blocks.stripes.lock_number(stripe), 0);
  const std::vector<BlockKey> keys = keys_of(0, 3);
  const std::vector<uint64_t> lengths(3, length);
  const std::vector<std::string> texts(3, std::string(100, 'n'));
  std::shared_ptr<GrantBatch> batch;
  allocations_left = failing;
  try {
    batch = session.reserve({keys, 0, lengths, texts, 1, true}, 0);
    for (GrantBatch::Item& item : batch->items) std::ranges::fill(item.parts, 7U);
    session.commit(batch->id, 3, Status::kCancelled);
  } catch (const std::bad_alloc&) {
    if (batch != nullptr) session.abort(batch->id);
  }
  const bool has_failed = std::exchange(allocations_left, -1) < 0;
  CHECK(session.num_granted() == 0);
  CHECK(core.blocks.audit(0, 0) == "");
  if (!has_failed) CHECK(core.space.blocks.load() == 3);
  return has_failed;
}

TEST_CASE("a failed allocation leaves no half-made entry and no lost slot") {
  for (const PolicyKind policy : {PolicyKind::kLru, PolicyKind::kAdaptive}) {
    for (const uint64_t length : {64 << 10, 3 << 20}) {
      CAPTURE(length);
      int64_t failing = 0;
      for (bool more = true; more; ++failing) {
        CAPTURE(failing);
        more = put_with_failure(policy, length, failing);
      }
      CHECK(failing > 10);
    }
  }
}

}  // namespace
}  // namespace kvstore
