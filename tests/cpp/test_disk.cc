// Tests the contract of every tier below DRAM, and the SSD tier on healthy, failing and hung disks.
#include <doctest/doctest.h>
#include <fcntl.h>
#include <unistd.h>

#include <condition_variable>
#include <random>
#include <thread>

#include "core.h"
#include "disk.h"
#include "memory_tier.h"
#include "node/transport_local.h"

namespace kvstore {
namespace {

constexpr uint64_t kDiskBytes = uint64_t{16} << 20;  // A disk of this size has 15 regions.
constexpr uint64_t kLength = 60'000;

bool wait_until(const std::function<bool()>& holds) {
  for (int i = 0; i < 10'000 && !holds(); ++i)
    std::this_thread::sleep_for(std::chrono::milliseconds(1));
  return holds();
}

// Tiers is a node with two frames of DRAM and a lower tier.
struct Tiers {
  explicit Tiers(std::unique_ptr<Disks> ssd) : Tiers(std::make_unique<SsdTier>(std::move(ssd))) {}
  explicit Tiers(std::unique_ptr<Tier> tier) {
    NodeOptions options;
    options.dram_bytes = 2 * kFrameBytes;
    options.copy_threads = 1;
    std::string error;
    node = Node::open(options, &error, std::move(tier));
    REQUIRE_MESSAGE(node != nullptr, error);
    store = std::make_unique<LocalTransport>(node, "space", kOpaquePartBytes);
  }
  Status put(uint32_t number, Nanos timeout = 10'000 * kMillisecond) {
    std::vector<uint8_t> bytes = payload(number, 1, length);
    const auto keys = keys_of(number, 1);
    const std::vector<uint64_t> lengths{length};
    const CallLimits limits{monotonic_now() + timeout};
    return store->put({keys, 0, lengths, {}, store->version(), true}, memory(bytes), limits)
        .statuses[0];
  }
  Status get(uint32_t number) {
    std::vector<uint8_t> bytes(length);
    const CallLimits limits{monotonic_now() + 10'000 * kMillisecond};
    const Status status = store->get(keys_of(number, 1), memory(bytes), {}, limits).statuses[0];
    if (status == Status::kOk) CHECK(bytes == payload(number, 1, length));
    return status;
  }
  uint32_t count(uint32_t first, uint32_t end) {
    uint32_t held = 0;
    for (uint32_t number = first; number < end; ++number) held += get(number) == Status::kOk;
    return held;
  }
  bool demoted(uint32_t number) {  // Checks the block's tier without reading or promoting it.
    const Blocks& blocks = node->blocks();
    const BlockKey key = key_of(number);
    return blocks.tier_index.find_demoted(blocks.stripes.name(key, store->session().space()))
        .has_value();
  }
  // Copies every block to the SSD. Unlike after save(), the tier goes on working.
  void write_back() {
    std::vector<EntryRef> entries;
    node->blocks().stripes.for_each([&](const LockedStripe& stripe) {
      stripe->for_each_live([&](uint32_t id, const Entry&) { entries.push_back(stripe->ref(id)); });
    });
    for (const EntryRef entry : entries)
      REQUIRE(wait_until([&] { return node->blocks().evictor.write_back(entry); }));
    node->ssd()->finish(monotonic_now() + 10'000 * kMillisecond);
  }
  void save() {
    node->ssd_tier()->save(node->blocks(), false, monotonic_now() + 10'000 * kMillisecond);
  }
  Disks::Restored restore(const JournalTable& journal) {
    SsdTier& tier = *node->ssd_tier();
    const Disks::Restoring plan = tier.begin_restore(node->blocks(), {journal})[0];
    std::array<RegionLines, 2> halves;  // Each half is restored by its own thread.
    for (const auto& [key, value] : journal) {
      if (plan.journal && (key[0] == 'r' || key[0] == 'u' || key[0] == 'x'))
        halves[region_in(key) / plan.step % 2][key] = value;
    }
    std::thread other([&] { tier.restore(node->blocks(), 0, halves[1]); });
    tier.restore(node->blocks(), 0, halves[0]);
    other.join();
    tier.end_restore(node->blocks(), node->promoter(), node->warm_restart());
    return plan.outcome;
  }
  static std::vector<BlockMemory> memory(std::vector<uint8_t>& bytes) {
    return {BlockMemory(reinterpret_cast<uintptr_t>(bytes.data()), bytes.size())};
  }
  uint64_t length = kLength;
  std::shared_ptr<Node> node;
  std::unique_ptr<LocalTransport> store;
};

// Runs a test on each kind of tier, with block 0 already demoted and block 199 still in DRAM.
void on_every_tier(const std::function<void(Tiers&)>& test) {
  const DiskFolder folder;
  std::unique_ptr<Tier> tier;
  SUBCASE("SSD") { tier = std::make_unique<SsdTier>(open_disks(folder, kDiskBytes)); }
  SUBCASE("memory") { tier = std::make_unique<MemoryTier>(kDiskBytes); }
  Tiers tiers(std::move(tier));
  for (uint32_t number = 0; number < 200; ++number) REQUIRE(tiers.put(number) == Status::kOk);
  REQUIRE(tiers.node->settle(kNever));
  REQUIRE(tiers.demoted(0));
  REQUIRE_FALSE(tiers.demoted(199));
  test(tiers);
  CHECK(tiers.node->audit() == "");
}

// Applies the changes since the last call to a master's view of the node.
void follow_changes(Blocks& blocks, std::map<uint32_t, TierKind>* view) {
  for (bool has_more = true; has_more;) {
    for (const StripeChanges& changes : blocks.take_changes(0, &has_more)) {
      for (const BlockEvent& event : changes.events) (*view)[number_of(event.key)] = event.tier;
    }
  }
  std::erase_if(*view, [](const auto& block) { return block.second == TierKind::kNone; });
}

void reads_and_writes(std::unique_ptr<DiskQueue> queue) {
  const DiskFolder folder;
  std::filesystem::create_directory(folder.path);
  const std::string path = folder.path / "file";
  const int file = open(path.c_str(), O_RDWR | O_CREAT | O_CLOEXEC, 0600);
  REQUIRE(file >= 0);
  constexpr size_t kCount = 5000;  // This many requests overflow an io_uring queue.
  const DiskMemory written(kCount * kDiskAlign);
  const DiskMemory read(kCount * kDiskAlign);
  fill_payload(written.bytes(), 1, 1);
  std::atomic<size_t> done{0};
  std::atomic<int> errors{0};
  const auto all = [&](const DiskMemory& memory, bool write) {
    std::vector<DiskRequest> requests;
    for (size_t i = 0; i < kCount; ++i) {
      requests.push_back({file, write, i * kDiskAlign,
                          memory.bytes().subspan(i * kDiskAlign, kDiskAlign), [&](int error) {
                            errors += error != 0;
                            ++done;
                          }});
    }
    queue->start(std::move(requests));
    REQUIRE(wait_until([&] { return done == kCount; }));
    done = 0;
  };
  all(written, true);
  all(read, false);
  CHECK(errors == 0);
  CHECK(std::ranges::equal(written.bytes(), read.bytes()));
  REQUIRE(ftruncate(file, kDiskAlign * 3 + 100) == 0);
  all(read, false);
  CHECK(errors == kCount - 3);  // A short read of the truncated page is an error too.
  queue.reset();                // The destructor waits for requests in flight.
  close(file);
}

}  // namespace

TEST_CASE("a queue moves all bytes or says why not") {
  reads_and_writes(open_thread_queue());
  if (auto ring = open_uring_queue()) reads_and_writes(std::move(ring));
}

TEST_CASE("a tier keeps what DRAM evicts, and evicts its oldest blocks") {
  on_every_tier([](Tiers& tiers) {
    std::map<uint32_t, TierKind> view;
    follow_changes(tiers.node->blocks(), &view);
    CHECK(tiers.count(0, 200) == 200);
    for (uint32_t number = 200; number < 1000; ++number) {
      REQUIRE(tiers.put(number) == Status::kOk);
      REQUIRE(tiers.get(number) == Status::kOk);  // The get marks the block as reused.
    }
    CHECK(tiers.count(0, 100) < 20);
    CHECK(tiers.count(800, 1000) == 200);
    CHECK(wait_until([&] {  // The master learns of the tier's evictions.
      follow_changes(tiers.node->blocks(), &view);
      return view.size() == tiers.store->list().size();
    }));
  });
}

TEST_CASE("a tier's blocks are matched, listed, reported and lent without a promotion") {
  on_every_tier([](Tiers& tiers) {
    Blocks& blocks = tiers.node->blocks();
    const Matched matched = tiers.store->match(keys_of(0, 201), 0, 1);
    CHECK(matched.blocks == 200);
    CHECK(tiers.store->list().size() == 200);
    CHECK(matched.on_disk == 200 - static_cast<size_t>(tiers.store->session().space().blocks));
    std::map<uint32_t, TierKind> view;
    follow_changes(blocks, &view);
    CHECK(view.size() == 200);
    CHECK(view[0] == TierKind::kDisk);
    CHECK(view[199] == TierKind::kMemory);

    blocks.table.want(blocks.stripes.name(key_of(0), tiers.store->session().space()), 3);
    const auto candidates = blocks.replicas.candidates(Replicas::Scope::kReplicated, 0);
    REQUIRE(candidates.size() == 1);
    CHECK(candidates[0].key == key_of(0));
    std::vector<LentBlock> lent;
    blocks.replicas.lend(key_of(0), 0, &lent);
    REQUIRE(lent.size() == 1);
    REQUIRE(lent[0].demoted.has_value());
    std::vector<uint8_t> got;
    const auto take = [&](size_t, auto, auto bytes) { got.assign(bytes.begin(), bytes.end()); };
    tiers.node->tier()->read({&*lent[0].demoted, 1}, {kNever, take});
    CHECK(got == payload(0, 1, kLength));
    CHECK(tiers.put(0) == Status::kExists);
    CHECK(tiers.demoted(0));
  });
}

TEST_CASE("a promotion does not bring back a block that is removed meanwhile") {
  on_every_tier([](Tiers& tiers) {
    const Namespace& space = tiers.store->session().space();
    const auto meanwhile = [&, first = true](size_t item, const Found&) mutable {
      if (!std::exchange(first, false)) return;
      const auto number = static_cast<uint32_t>(item);
      CHECK(tiers.store->apply(KeyOperation::kRemove, keys_of((number + 2) % 3, 1)) == 1);
    };
    const CallLimits limits{monotonic_now() + 10'000 * kMillisecond};
    const size_t promoted = tiers.node->promoter()
                                .promote(keys_of(0, 3), space, false, limits, meanwhile)
                                .promoted.size();
    CHECK(promoted == 2);
    CHECK(tiers.count(0, 3) == 2);
  });
}

TEST_CASE("a removal and a clear reach a tier's blocks") {
  on_every_tier([](Tiers& tiers) {
    std::map<uint32_t, TierKind> view;
    follow_changes(tiers.node->blocks(), &view);
    REQUIRE(tiers.get(1) == Status::kOk);  // The get leaves block 1 in both tiers.
    CHECK_FALSE(tiers.demoted(1));
    CHECK(tiers.store->apply(KeyOperation::kRemove, keys_of(0, 2)) == 2);
    CHECK(tiers.count(0, 3) == 1);
    tiers.store->clear(0);
    CHECK(tiers.count(0, 200) == 0);
    CHECK(tiers.store->session().space().ssd_bytes == 0);
    follow_changes(tiers.node->blocks(), &view);
    CHECK(view.empty());
  });
}

TEST_CASE("a disk that cannot be written is left alone until it can") {
  const DiskFolder folder;
  const auto faults = std::make_shared<DiskFaults>();
  Tiers tiers(open_disks(folder, kDiskBytes, false, std::make_unique<FaultyQueue>(faults)));
  Disks& ssd = *tiers.node->ssd();
  for (uint32_t number = 0; number < 150; ++number) REQUIRE(tiers.put(number) == Status::kOk);
  CHECK(tiers.count(0, 150) == 150);
  faults->writes_fail = true;
  for (uint32_t number = 1000; number < 1200; ++number) REQUIRE(tiers.put(number) == Status::kOk);
  REQUIRE(wait_until([&] { return !ssd.on(); }));
  CHECK(tiers.count(1150, 1200) > 0);  // DRAM keeps serving while the SSD is offline.
  CHECK(tiers.node->audit() == "");
  faults->writes_fail = false;
  REQUIRE(wait_until([&] { return ssd.on(); }));
  CHECK(tiers.count(0, 100) == 100);  // The SSD's earlier blocks are readable again.
  CHECK(tiers.node->audit() == "");
}

TEST_CASE("a block that was put again while the disk was off has its new bytes for good") {
  const DiskFolder folder;
  const auto faults = std::make_shared<DiskFaults>();
  Tiers tiers(open_disks(folder, kDiskBytes, false, std::make_unique<FaultyQueue>(faults)));
  Disks& ssd = *tiers.node->ssd();
  for (uint32_t number = 0; number < 150; ++number) REQUIRE(tiers.put(number) == Status::kOk);
  faults->writes_fail = true;
  for (uint32_t number = 1000; number < 1200; ++number) tiers.put(number);
  REQUIRE(wait_until([&] { return !ssd.on(); }));
  REQUIRE(tiers.get(3) == Status::kMiss);
  std::vector<uint8_t> bytes = payload(3, 2, kLength);
  const auto keys = keys_of(3, 1);
  const std::vector<uint64_t> lengths{kLength};
  const CallLimits limits{monotonic_now() + 10'000 * kMillisecond};
  REQUIRE(
      tiers.store->put({keys, 0, lengths, {}, 1, true}, Tiers::memory(bytes), limits).statuses[0] ==
      Status::kOk);
  faults->writes_fail = false;
  REQUIRE(wait_until([&] { return ssd.on(); }));
  for (uint32_t number = 2000; number < 2100; ++number) tiers.put(number);
  std::vector<uint8_t> got(kLength);
  const CallLimits later{monotonic_now() + 10'000 * kMillisecond};
  const Status status = tiers.store->get(keys, Tiers::memory(got), {}, later).statuses[0];
  REQUIRE(status == Status::kOk);
  CHECK(got == payload(3, 2, kLength));
  CHECK(tiers.node->audit() == "");
}

TEST_CASE("a block that cannot be read is a miss, and forgotten") {
  const DiskFolder folder;
  const auto faults = std::make_shared<DiskFaults>();
  Tiers tiers(open_disks(folder, kDiskBytes, false, std::make_unique<FaultyQueue>(faults)));
  for (uint32_t number = 0; number < 200; ++number) REQUIRE(tiers.put(number) == Status::kOk);
  faults->reads_fail = true;
  CHECK(tiers.get(0) == Status::kMiss);
  faults->reads_fail = false;
  CHECK(tiers.get(0) == Status::kMiss);
  CHECK(tiers.get(1) == Status::kOk);
  CHECK(tiers.node->ssd()->on());
  CHECK(tiers.node->audit() == "");
}

TEST_CASE("a disk whose reads all fail goes off, and keeps its blocks for later") {
  const DiskFolder folder;
  const auto faults = std::make_shared<DiskFaults>();
  Tiers tiers(open_disks(folder, kDiskBytes, false, std::make_unique<FaultyQueue>(faults)));
  Disks& ssd = *tiers.node->ssd();
  for (uint32_t number = 0; number < 150; ++number) REQUIRE(tiers.put(number) == Status::kOk);
  tiers.write_back();
  faults->reads_fail = faults->writes_fail = true;
  CHECK(tiers.count(0, 50) == 0);
  CHECK(ssd.disk(0).words(0) ==
        std::vector<std::string>{"ssd off: reads fail: Input/output error"});
  faults->reads_fail = faults->writes_fail = false;
  REQUIRE(wait_until([&] { return ssd.on(); }));
  CHECK(tiers.count(0, 50) == 47);
  CHECK(tiers.node->audit() == "");
}

TEST_CASE("a disk that is behind holds up no put: blocks go unwritten") {
  const DiskFolder folder;
  const auto faults = std::make_shared<DiskFaults>();
  auto queue = std::make_unique<FaultyQueue>(faults);
  FaultyQueue& disk = *queue;
  Tiers tiers(open_disks(folder, kDiskBytes, false, std::move(queue)));
  REQUIRE(tiers.node->settle(kNever));
  faults->hangs = true;
  // These blocks exceed the capacity of DRAM plus three SSD regions.
  for (uint32_t number = 0; number < 125; ++number)
    CHECK(tiers.put(number, 2'000 * kMillisecond) == Status::kOk);
  CHECK(tiers.node->ssd()->usage().passed_over > 0);
  disk.go_on();
}

TEST_CASE("a disk that hangs costs a call its time, then nothing") {
  const DiskFolder folder;
  const auto faults = std::make_shared<DiskFaults>();
  auto queue = std::make_unique<FaultyQueue>(faults);
  FaultyQueue& disk = *queue;
  Tiers tiers(open_disks(folder, kDiskBytes, false, std::move(queue)));
  Disks& ssd = *tiers.node->ssd();
  for (uint32_t number = 0; number < 200; ++number) REQUIRE(tiers.put(number) == Status::kOk);
  faults->hangs = true;
  std::vector<uint8_t> bytes(kLength);
  const Nanos began = monotonic_now();
  const CallLimits soon{began + 200 * kMillisecond};
  CHECK(tiers.store->get(keys_of(0, 1), Tiers::memory(bytes), {}, soon).statuses[0] ==
        Status::kMiss);
  CHECK(ssd.on());  // The get returned before the hung disk was taken offline.
  REQUIRE(wait_until([&] { return tiers.get(0) == Status::kMiss && !ssd.on(); }));
  CHECK(tiers.store->get(keys_of(1, 1), Tiers::memory(bytes), {}, {kNever}).statuses[0] ==
        Status::kMiss);
  for (uint32_t number = 1000; number < 1100; ++number) REQUIRE(tiers.put(number) == Status::kOk);
  disk.go_on();
  REQUIRE(wait_until([&] { return ssd.on(); }));
  CHECK(tiers.get(1) == Status::kOk);
  CHECK(tiers.node->audit() == "");
}

TEST_CASE("a slot stays out of use until the disk has answered a read into it") {
  // However slow the machine is, the unanswered read must not take the disk offline.
  const Timed patient(&timing_for_tests.member.hung_disk, 3'600'000 * kMillisecond);
  const DiskFolder folder;
  const auto faults = std::make_shared<DiskFaults>();
  std::optional<Tiers> tiers(
      open_disks(folder, kDiskBytes, false, std::make_unique<FaultyQueue>(faults)));
  tiers->length = 512 << 10;
  for (uint32_t number = 0; number < 16; ++number) REQUIRE(tiers->put(number) == Status::kOk);
  tiers->write_back();
  const auto num_waiting = [&] {
    const std::lock_guard lock(faults->mutex);
    return faults->waiting.size();
  };
  faults->hangs = true;
  std::vector<uint8_t> bytes(tiers->length);
  while (num_waiting() == 0) {
    const CallLimits soon{monotonic_now() + 50 * kMillisecond};
    REQUIRE(tiers->store->get(keys_of(0, 1), Tiers::memory(bytes), {}, soon).statuses[0] !=
            Status::kOk);
  }
  faults->hangs = false;
  const auto offset = faults->waiting[0].memory.data() - tiers->node->segment().data();
  REQUIRE(static_cast<uint64_t>(offset) < tiers->node->segment().bytes());
  const auto answer = [&] { open_thread_queue()->start(std::exchange(faults->waiting, {})); };
  SUBCASE("beside later blocks") {
    for (uint32_t number = 100; number < 108; ++number) REQUIRE(tiers->put(number) == Status::kOk);
    CHECK(tiers->node->audit() == "");
    answer();
    for (uint32_t number = 107; number >= 100; --number) CHECK(tiers->get(number) == Status::kOk);
    CHECK(wait_until([&] {
      return tiers->node->pool().usage().slots == tiers->node->blocks().order.num_blocks();
    }));
  }
  SUBCASE("after the node's end") {
    std::string error;
    CHECK_FALSE(tiers->node->write_manifest(&error));
    tiers.reset();
    std::ranges::fill(faults->waiting[0].memory, uint8_t{1});  // The pool is still mapped.
    answer();
  }
}

// Applies the disk's pending journal changes to `table`, as the journal's thread would.
void keep_journal(Disks& ssd, JournalTable& table) {
  Regions::JournalBatch batch = ssd.disk(0).next_batch(0);
  for (JournalChange& change : batch.changes) {
    if (change.value) {
      table[change.key] = *change.value;
    } else {
      std::erase_if(table, [&](const auto& line) { return line.first.starts_with(change.key); });
    }
  }
  if (batch.number > 0) ssd.disk(0).journaled(batch.number);
}

TEST_CASE("a journal brings back what was there, and not what went") {
  const DiskFolder folder;
  std::map<std::string, std::string> table;
  {
    Tiers tiers(open_disks(folder, kDiskBytes, false, nullptr, true));
    Disks& ssd = *tiers.node->ssd();
    REQUIRE(tiers.restore(table) == Disks::Restored::kRefused);
    std::thread journal;
    std::atomic<bool> over{false};
    journal = std::thread([&] {
      while (!over) keep_journal(ssd, table);
    });
    for (uint32_t number = 0; number < 200; ++number) REQUIRE(tiers.put(number) == Status::kOk);
    CHECK(tiers.store->apply(KeyOperation::kRemove, keys_of(0, 10)) == 10);
    tiers.save();
    over = true;
    journal.join();
  }
  const auto older = table;
  {
    Tiers tiers(open_disks(folder, kDiskBytes, false, nullptr, true));
    REQUIRE(tiers.restore(table) == Disks::Restored::kKept);
    CHECK(tiers.count(0, 10) == 0);
    CHECK(tiers.count(10, 200) == 190);
    CHECK(tiers.node->audit() == "");
    std::thread remover([&] { tiers.store->apply(KeyOperation::kRemove, keys_of(10, 1)); });
    while (tiers.get(10) != Status::kMiss ||
           !tiers.node->ssd()->wait_journaled(monotonic_now() + kMillisecond))
      keep_journal(*tiers.node->ssd(), table);
    remover.join();
  }
  Tiers tiers(open_disks(folder, kDiskBytes, false, nullptr, true));
  CHECK(tiers.restore(older) == Disks::Restored::kRefused);
  CHECK(tiers.count(0, 200) == 0);
}

TEST_CASE("a shutdown ends a slow restore of pins, and the next process restores them all") {
  constexpr uint32_t kPins = 400;
  const DiskFolder folder;
  JournalTable table;
  const auto count_pins = [](Tiers& tiers) {
    return std::ranges::count_if(keys_of(0, kPins), [&](const BlockKey& key) {
      return tiers.node->blocks().table.is_kept(key, tiers.store->session().space());
    });
  };
  const auto start_journal = [&](Tiers& tiers) {
    return std::jthread([&table, ssd = tiers.node->ssd()](const std::stop_token& stop) {
      while (!stop.stop_requested()) keep_journal(*ssd, table);
    });
  };
  {
    Tiers tiers(open_disks(folder, kDiskBytes, false, nullptr, true));
    tiers.length = 4096;
    tiers.restore(table);
    const std::jthread journal = start_journal(tiers);
    for (uint32_t number = 0; number < kPins; ++number) REQUIRE(tiers.put(number) == Status::kOk);
    REQUIRE(tiers.store->apply(KeyOperation::kKeep, keys_of(0, kPins)) == kPins);
    tiers.save();
  }
  {
    std::atomic<bool> delays_a_read{false}, stops{false};
    const auto faults = std::make_shared<DiskFaults>();
    faults->on_request = [&](const DiskRequest& request) {
      if (request.write || !delays_a_read.exchange(false)) return;
      wait_until([&] { return stops.load(); });
      std::this_thread::sleep_for(std::chrono::seconds(1));
    };
    Tiers tiers(open_disks(folder, kDiskBytes, false, std::make_unique<FaultyQueue>(faults), true));
    SsdTier& tier = *tiers.node->ssd_tier();
    tier.hold_back();
    REQUIRE(tiers.restore(table) == Disks::Restored::kKept);
    const std::jthread journal = start_journal(tiers);
    delays_a_read = true;
    tier.release();
    stops = true;
    tier.save(tiers.node->blocks(), false, monotonic_now());
    CHECK(count_pins(tiers) < kPins);
    tiers.node->ssd()->wait_journaled(monotonic_now() + 10'000 * kMillisecond);
  }
  Tiers tiers(open_disks(folder, kDiskBytes, false, nullptr, true));
  REQUIRE(tiers.restore(table) == Disks::Restored::kKept);
  CHECK(wait_until([&] { return count_pins(tiers) == kPins; }));
}

TEST_CASE("a block that is removed after its compaction has failed stays removed") {
  constexpr uint32_t kSmall = 240;
  const DiskFolder folder;
  JournalTable table;
  {
    // Only compaction reads in this test. The disk dies when it writes the region that was read.
    const auto faults = std::make_shared<DiskFaults>();
    std::optional<uint64_t> read_at;
    uint64_t region_bytes = 0;
    faults->on_request = [&](const DiskRequest& request) {
      if (!request.write) {
        read_at = request.offset;
      } else if (read_at && *read_at - request.offset < region_bytes) {
        faults->writes_fail = true;
      }
    };
    Tiers tiers(open_disks(folder, kDiskBytes, false, std::make_unique<FaultyQueue>(faults), true));
    Disks& ssd = *tiers.node->ssd();
    region_bytes = ssd.region_bytes();
    tiers.restore(table);
    const std::jthread journal([&](const std::stop_token& stop) {
      while (!stop.stop_requested()) keep_journal(ssd, table);
    });
    for (uint32_t number = 0; number < kSmall; ++number) REQUIRE(tiers.put(number) == Status::kOk);
    tiers.length = 300 << 10;
    for (uint32_t number = 1000; !faults->writes_fail; ++number) {
      REQUIRE(number < 2000);
      for (uint32_t used = 0; used < kSmall; used += 2)
        tiers.store->apply(KeyOperation::kTouch, keys_of(used, 1));
      tiers.put(number);
    }
    REQUIRE(wait_until([&] { return !ssd.on() && !ssd.disk(0).leaving({}, 0); }));
    tiers.store->apply(KeyOperation::kRemove, keys_of(0, kSmall));
  }
  Tiers tiers(open_disks(folder, kDiskBytes, false, nullptr, true));
  REQUIRE(tiers.restore(table) == Disks::Restored::kKept);
  CHECK(tiers.count(0, kSmall) == 0);
}

TEST_CASE("a split block is read from its buffer, and a failed write loses all of it") {
  const DiskFolder folder;
  const auto faults = std::make_shared<DiskFaults>();
  Tiers tiers(open_disks(folder, kDiskBytes, false, std::make_unique<FaultyQueue>(faults)));
  Disks& ssd = *tiers.node->ssd();
  const std::vector<uint8_t> bytes = payload(0, 1, tiers.length = 2'500'000);
  faults->hangs = true;
  for (const uint32_t number : {0U, 1U}) REQUIRE(tiers.put(number) == Status::kOk);
  std::vector<LentBlock> lent;
  tiers.node->blocks().replicas.lend(key_of(0), 0, &lent);
  bool is_right = false;
  tiers.node->promoter().read({&lent.at(0).demoted.value(), 1}, kNever,
                              [&](size_t, auto read, const auto& parts) {
                                is_right = std::ranges::equal(read, bytes) && parts.size() == 3;
                              });
  CHECK(is_right);
  std::vector<DiskRequest> writes;
  {
    const std::lock_guard lock(faults->mutex);
    writes.swap(faults->waiting);
  }
  faults->hangs = false;
  REQUIRE(writes.size() == 3);
  for (size_t i = 0; i < writes.size(); ++i) writes[i].done(i == 1 ? EIO : 0);
  CHECK(wait_until([&] { return ssd.on() && ssd.usage().bytes == 0; }));
  CHECK(tiers.get(0) == Status::kMiss);
  CHECK(tiers.node->audit() == "");
}

TEST_CASE("split blocks stay right while threads put, get and remove them") {
  const DiskFolder folder;
  Tiers tiers(open_disks(folder, kDiskBytes));
  tiers.length = 600'001;
  const auto work = [&](unsigned seed) {
    std::mt19937 random(seed);
    for (int turn = 0; turn < 60; ++turn) {
      tiers.put(random() % 60);
      tiers.get(random() % 60);
      if (turn % 4 == 0) tiers.store->apply(KeyOperation::kRemove, keys_of(random() % 60, 1));
    }
  };
  {
    const std::jthread one(work, 1), two(work, 2), three(work, 3);
  }
  tiers.save();
  CHECK(tiers.node->ssd()->usage().blocks > 15);  // Only one whole block would fit into a region.
  CHECK(tiers.node->blocks().table.counters().corrupt.load() == 0);
  CHECK(tiers.node->audit() == "");
}

TEST_CASE("the journal names no region that could not be made durable") {
  const DiskFolder folder;
  Tiers tiers(open_disks(folder, kDiskBytes, false, nullptr, true));
  Regions& disk = tiers.node->ssd()->disk(0);
  // /dev/null accepts writes but fails fdatasync.
  const int swallows = open("/dev/null", O_WRONLY | O_CLOEXEC);
  REQUIRE(dup2(swallows, disk.file().descriptor()) >= 0);
  close(swallows);
  for (uint32_t number = 0; number < 150; ++number) REQUIRE(tiers.put(number) == Status::kOk);
  REQUIRE(wait_until([&] { return tiers.node->ssd()->usage().written_bytes > 0; }));
  size_t regions = 0;
  for (const JournalChange& change : disk.next_batch(0).changes) {
    regions += change.key[0] == 'r' ? 1 : 0;
    CHECK((change.key[0] != 'r' || !change.value));
  }
  CHECK(regions > 0);
  CHECK(disk.words(0).at(0).starts_with("ssd off: what was written cannot be made durable"));
}

TEST_CASE("no block leaves the disk before the journal has forgotten its region") {
  const DiskFolder folder;
  Tiers tiers(open_disks(folder, kDiskBytes, false, nullptr, true));
  Disks& ssd = *tiers.node->ssd();
  tiers.restore({});
  uint64_t forgotten = 0;  // This will be the number of the journal batch that reuses region 0.
  ptrdiff_t tables = 0;
  // Stop at the first reuse of a region, because further puts would wait for the full disk.
  for (uint32_t number = 0; forgotten == 0; ++number) {
    REQUIRE(number < 400);
    tiers.put(number);
    const Regions::JournalBatch news = ssd.disk(0).next_batch(monotonic_now());
    // The first region's table changes a second time only when the region is reused.
    tables += std::ranges::count(news.changes, journal_key('r', 0), &JournalChange::key);
    if (tables > 1) forgotten = news.number;
  }
  const auto on_disk = [&](uint32_t end) {
    uint32_t held = 0;
    for (uint32_t number = 0; number < end; ++number) held += tiers.demoted(number);
    return held;
  };
  CHECK(on_disk(20) == 20);
  // A touch saves the block even though its eviction is already being journaled.
  CHECK(tiers.store->apply(KeyOperation::kTouch, keys_of(5, 1)) == 1);
  ssd.disk(0).journaled(forgotten);
  CHECK(wait_until([&] { return on_disk(10) == 1; }));
  CHECK(tiers.demoted(5));
  CHECK(tiers.node->audit() == "");
}

TEST_CASE("a tenant beyond its quota loses its victims before any younger block") {
  constexpr uint32_t kRegions = 256, kBlocks = 8;
  const std::string tenant = "tenant", other = "other";
  std::vector<DiskRegion> regions(kRegions);
  ReuseOrder order(regions, kBlocks * kDiskAlign);
  for (uint32_t number = 0; number < kRegions; ++number) {
    DiskRegion& region = regions[number];
    region.gaps = region.find_gaps(kBlocks * kDiskAlign, false);
    while (const auto position = region.reserve(kDiskAlign)) {
      region.add(*position, {key_of(number),
                             number % 2 == 1 ? &tenant : &other,
                             1,
                             kDiskAlign,
                             kDiskAlign,
                             {0},
                             "",
                             1 + number});
      order.add({number, *position});
    }
    order.offer(number, 0);
  }
  const auto reuse = [&](const ReuseOrder::Spaces& over_quota) {
    const uint32_t region = order.choose({over_quota, std::nullopt, kDiskAlign}).value();
    order.withdraw(region);
    return region;
  };
  for (uint32_t number = 0; number < 20; ++number) CHECK(reuse({}) == number);
  for (uint32_t number = 21; number < 100; number += 2) CHECK(reuse({&tenant}) == number);
  CHECK(reuse({}) == 20);
}

TEST_CASE("a damaged table of a region is no table") {
  RegionTable table;
  const std::string space = "space";
  table.generation = 7;
  for (uint32_t i = 0; i < 20; ++i)
    table.lines.push_back({i, i * 4096, {key_of(i), &space, 1, 100 + i, 64, {i, i + 1}, "text"}});
  table.lines[5].fragment = {7, 8192, 1 << 20};
  const std::string bytes = table.encode();
  RegionTable again;
  REQUIRE(again.decode(bytes));
  CHECK(again.generation == 7);
  CHECK(again.lines[3].record.key == key_of(3));
  CHECK(*again.lines[3].record.space == space);
  CHECK(again.lines[3].record.version == 1);
  CHECK(again.lines[3].record.checksums.content_id == 4);
  CHECK(again.lines[5].fragment.start == 8192);
  CHECK(again.encode() == bytes);
  for (size_t at = 0; at < bytes.size(); ++at) {
    std::string damaged = bytes;
    damaged[at] = static_cast<char>(damaged[at] ^ 0x10);
    CHECK_FALSE(RegionTable().decode(damaged));
    CHECK_FALSE(RegionTable().decode(bytes.substr(0, at)));
  }
}

}  // namespace kvstore
