#include "wire/ucx.h"

#include <poll.h>
#include <unistd.h>

#include <algorithm>
#include <array>
#include <chrono>
#include <cstdlib>
#include <cstring>
#include <iterator>
#include <numeric>
#include <utility>

#include "wire/ucx_library.h"

namespace kvstore {

namespace {

constexpr unsigned kMajor = 1, kMinor = 10;     // of the interface we mean
constexpr size_t kInFlightMax = 256;            // reads of one call
constexpr unsigned kQuestion = 1, kAnswer = 2;  // messages
constexpr size_t kIdleLinesMax = 256;
constexpr Nanos kIdleMax = 5'000 * kMillisecond;
constexpr size_t kKeysMax = 1024;      // of a connection
constexpr size_t kAnswersMax = 65536;  // not sent yet
constexpr int kStepsMax = 64;          // of the library, while nobody else may call it
constexpr int kPauseMs = 50;
constexpr uint64_t kPageBytesMax = 65536;         // on aarch64
constexpr Nanos kToDrain = 2'000 * kMillisecond;  // without a sign of the other side
constexpr std::chrono::microseconds kLookAtReads{20};

// Of this process: there is one, and it stays. What failed is tried again by the next call.
struct Opened {
  std::mutex mutex;
  // Guarded by mutex.
  std::string beside;  // path of a library to take if the system has none
  std::unique_ptr<const UcxLibrary> library;
  std::weak_ptr<Fabric> fabric;
};

Opened& opened_here() {
  static Opened& one = *new Opened();  // never destroyed: threads may use it until the end
  return one;
}

// The library answers with a request, with null where it is done already, or with an error in place
// of an address.
bool failed(const void* request) {
  const auto number = reinterpret_cast<intptr_t>(request);
  return number < 0 && number >= -100;
}
bool under_way(const void* request) { return request != nullptr && !failed(request); }

// The library reads keys and addresses by what they say, which came from elsewhere.
std::string padded_copy(const std::string& packed) {
  constexpr size_t kPadding = 1024;
  return packed + std::string(kPadding, '\0');
}

}  // namespace

// ---- the fabric --------------------------------------------------------------------------------

void Fabric::look_at(const std::string& path) {
  Opened& process = opened_here();
  const std::lock_guard lock(process.mutex);
  process.beside = path;
}

std::shared_ptr<Fabric> Fabric::open(std::string* error) {
  Opened& process = opened_here();
  const std::lock_guard lock(process.mutex);
  std::shared_ptr<Fabric> fabric = process.fabric.lock();
  if (fabric != nullptr && fabric->owner_ == getpid()) return fabric;
  if (process.library == nullptr) process.library = UcxLibrary::open(process.beside, error);
  if (process.library == nullptr) return nullptr;
  fabric.reset(new Fabric(*process.library));
  if (!fabric->start(error)) return nullptr;
  process.fabric = fabric;
  return fabric;
}

Fabric::Fabric(const UcxLibrary& library) : library_(library), owner_(getpid()) {}

bool Fabric::worked(int8_t status, const char* what, std::string* error) const {
  if (status == kUcxDone) return true;
  *error = std::string("UCX cannot ") + what + ": " + library_.status_text(status);
  return false;
}

// UCX connects over the two best NICs, but by default reads over one.
bool Fabric::open_context(bool has_rails, std::string* error) {
  constexpr uint64_t kFeatures = 1, kReads = 2, kWakeup = 16, kMessages = 64;
  void* config = nullptr;
  if (!worked(library_.read_config(nullptr, nullptr, &config), "read its settings", error))
    return false;
  const std::unique_ptr<void, void (*)(void*)> owned(config, library_.free_config);
  const bool chosen = !(ucx_settings("_MAX_RMA_RAILS") + ucx_settings("_MAX_RMA_LANES")).empty();
  if (has_rails && !chosen &&
      !worked(library_.modify_config(config, "MAX_RMA_RAILS", "2"), "use two NICs", error))
    return false;
  const ContextOptions options{kFeatures, kReads | kWakeup | kMessages};
  return worked(library_.open_context(kMajor, kMinor, &options, config, &context_), "start", error);
}

bool Fabric::start(std::string* error) {
  unsigned major = 0, minor = 0, release = 0;
  library_.version(&major, &minor, &release);
  version_ = std::to_string(major) + "." + std::to_string(minor) + "." + std::to_string(release);
  const bool recent = std::pair(major, minor) >= std::pair(1U, 16U);
  void* address = nullptr;
  size_t bytes = 0;
  if (!open_context(recent, error) || !open_worker(&server_, kQuestion, answer, this, error) ||
      !worked(library_.worker_descriptor(server_, &wake_), "wake a thread", error) ||
      !worked(library_.worker_address(server_, &address, &bytes), "name its address", error)) {
    return false;
  }
  address_.assign(static_cast<const char*>(address), bytes);
  constexpr uint64_t kMemoryKinds = 4, kCuda = 2;
  ContextReport report{kMemoryKinds, 0, 0, 0, {}};
  // Its older way of choosing protocols would copy short reads to a GPU by the host's processor.
  const std::string choice = ucx_settings("_PROTO_ENABLE");
  const bool chooses_well = recent && (choice.empty() || choice.ends_with("y"));
  knows_gpus_ = chooses_well && library_.ask_context(context_, &report) == kUcxDone &&
                (report.memory_kinds & kCuda) != 0;
  library_.free_address(server_, address);
  thread_ = std::thread([this] { progress(); });
  return true;
}

bool Fabric::open_worker(void** worker, unsigned id, Handler* handle, void* of,
                         std::string* error) const {
  constexpr uint64_t kThreadMode = 1;
  constexpr int kOneAtATime = 1;
  const WorkerOptions options{kThreadMode, kOneAtATime};
  constexpr uint64_t kAll = 15;
  constexpr uint32_t kWholeMessages = 1;
  const HandlerOptions handler{kAll, id, kWholeMessages, handle, of};
  if (!worked(library_.open_worker(context_, &options, worker), "open a worker", error))
    return false;
  if (worked(library_.handle(*worker, &handler), "take messages", error)) return true;
  library_.close_worker(std::exchange(*worker, nullptr));
  return false;
}

Fabric::~Fabric() {
  {
    const std::lock_guard lock(mutex_);
    stopping_ = true;
    if (server_ != nullptr) library_.signal(server_);
  }
  if (thread_.joinable()) thread_.join();
  while (!drain()) std::this_thread::sleep_for(kLookAtReads);
  for (const auto& line : lines_) close(*line);
  if (server_ != nullptr) library_.close_worker(server_);
  for (const auto& passage : passages_) library_.unmap_memory(context_, passage->handle);
  if (context_ != nullptr) library_.close_context(context_);
}

// Helps others to read.
void Fabric::progress() {
  std::unique_lock lock(mutex_);
  while (!stopping_) {
    int steps = 0;
    while (steps < kStepsMax && library_.progress(server_) > 0) ++steps;
    const bool drained = drain();
    const bool quiet = steps == 0 && library_.arm(server_) == kUcxDone;
    lock.unlock();  // others may call the library
    pollfd ready{wake_, POLLIN, 0};
    if (quiet) poll(&ready, 1, drained ? kPauseMs : 1);
    while (wanted_.load() > 0) std::this_thread::sleep_for(kLookAtReads);
    lock.lock();
  }
}

// A mutex is not fair: the fabric's own thread, which is always back at once, gives way.
std::unique_lock<std::mutex> Fabric::turn() {
  wanted_.fetch_add(1);
  std::unique_lock lock(mutex_);
  wanted_.fetch_sub(1);
  return lock;
}

// ---- lent memory -------------------------------------------------------------------------------

bool Fabric::map(std::span<uint8_t> memory, void** handle, std::string* key, std::string* error) {
  constexpr uint64_t kAddress = 1, kLength = 2;
  const MemoryOptions options{kAddress | kLength, memory.data(), memory.size()};
  if (!worked(library_.map_memory(context_, &options, handle), "register memory", error))
    return false;
  void* packed = nullptr;
  size_t bytes = 0;
  if (!worked(library_.pack_key(context_, *handle, &packed, &bytes), "make a key", error)) {
    library_.unmap_memory(context_, *handle);
    return false;
  }
  key->assign(static_cast<const char*>(packed), bytes);
  library_.free_packed_key(packed);
  lent_[reinterpret_cast<uintptr_t>(memory.data())] = memory.size();
  return true;
}

std::unique_ptr<Fabric::Region> Fabric::lend(std::span<uint8_t> memory, std::string* error) {
  const auto lock = turn();
  void* handle = nullptr;
  std::string key;
  if (!map(memory, &handle, &key, error)) return nullptr;
  std::unique_ptr<Region> region(new Region(shared_from_this(), memory.data(), handle));
  region->key_ = std::move(key);
  return region;
}

Fabric::Passage* Fabric::take_passage(uint64_t bytes, std::string* error) {
  const auto lock = turn();
  const auto fits =
      std::ranges::find_if(idle_, [&](Passage* one) { return one->memory.size() >= bytes; });
  if (fits != idle_.end()) {
    Passage* const passage = *fits;
    idle_.erase(fits);
    return passage;
  }
  auto passage = std::make_unique<Passage>();
  const uint64_t size = (std::max(bytes, kPassageBytes) + kPageBytesMax - 1) & -kPageBytesMax;
  passage->allocation = std::make_unique_for_overwrite<uint8_t[]>(size + kPageBytesMax);
  uint8_t* const start = passage->allocation.get();
  passage->memory = {start + -reinterpret_cast<uintptr_t>(start) % kPageBytesMax, size};
  if (!map(passage->memory, &passage->handle, &passage->key, error)) return nullptr;
  return passages_.emplace_back(std::move(passage)).get();
}

void Fabric::give_passage(Passage* passage) {
  const auto lock = turn();
  idle_.push_back(passage);
}

Fabric::Region::~Region() {
  const auto lock = fabric_->turn();
  fabric_->lent_.erase(reinterpret_cast<uintptr_t>(memory_));
  fabric_->library_.unmap_memory(fabric_->context_, handle_);
}

// ---- connections -------------------------------------------------------------------------------

std::unique_ptr<Fabric::Line> Fabric::take_line(const std::string& address) {
  constexpr uint64_t kAddress = 1, kErrorMode = 2, kErrorHandler = 4;
  constexpr int kPeersMayFail = 1;
  for (size_t i = lines_.size(); i-- > 0;) {
    if (lines_[i]->address != address) continue;
    std::unique_ptr<Line> line = std::move(lines_[i]);
    lines_.erase(lines_.begin() + static_cast<ptrdiff_t>(i));
    if (!line->lost && (line->owed == 0 || monotonic_now() - line->moved < kToDrain)) return line;
    close(*line);
  }
  if (address.empty()) return nullptr;
  auto line = std::make_unique<Line>(library_, address);
  const std::string padded = padded_copy(address);
  const auto failed = [](void* of, void*, int8_t) { static_cast<Line*>(of)->lost = true; };
  const EndpointOptions options{kAddress | kErrorMode | kErrorHandler, padded.data(), kPeersMayFail,
                                failed, line.get()};
  std::string error;
  if (!open_worker(&line->worker, kAnswer, take_answer, line.get(), &error)) return nullptr;
  if (library_.open_endpoint(line->worker, &options, &line->endpoint) != kUcxDone) {
    library_.close_worker(line->worker);
    return nullptr;
  }
  char* text = nullptr;
  size_t bytes = 0;
  FILE* const memory = open_memstream(&text, &bytes);
  if (memory != nullptr) {
    library_.print_endpoint(line->endpoint, memory);
    fclose(memory);
    const std::unique_ptr<char, void (*)(void*)> printed(text, free);
    line->lanes = lanes_in({text, bytes}, &line->reads);
  }
  // Tests: as if a lane read by itself.
  // NOLINTNEXTLINE(concurrency-mt-unsafe): it is set before the first connection, if at all
  line->reads |= getenv("KVSTORE_UCX_READS") != nullptr;
  return line;
}

void Fabric::give_line(std::unique_ptr<Line> line) {
  if (line->owed == 0) line->moved = monotonic_now();
  lines_.push_back(std::move(line));
  drain();
}

// Takes the answers that idle connections still get, and then closes those that are too old or too
// many. An answer to a closed connection fails, and that ends the other process if it has UCX 1.13.
bool Fabric::drain() {
  const Nanos now = monotonic_now();
  const auto busy = [&](const std::unique_ptr<Line>& line) {
    return line->owed + line->posted > 0 && !line->lost && now - line->moved < kToDrain;
  };
  for (const auto& line : lines_) {
    if (busy(line)) library_.progress(line->worker);
  }
  bool drained = true;
  for (auto line = lines_.begin(); line != lines_.end();) {
    const bool goes = lines_.size() > kIdleLinesMax ||
                      (now - (*line)->moved > kIdleMax && !outlives_idling(**line));
    drained &= !busy(*line);
    if (busy(*line) || !goes) {
      ++line;
    } else {
      close(**line);
      line = lines_.erase(line);
    }
  }
  return drained;
}

// A connection over a NIC takes long to make, so it stays while its peer lives. The library's
// keepalive runs only in progress, once in 32 steps.
bool Fabric::outlives_idling(Line& line) {
  if (!line.reads || line.posted > 0) return false;
  for (int step = 0; step < kStepsMax && !line.lost; ++step) library_.progress(line.worker);
  line.moved = monotonic_now();
  return !line.lost;
}

// Afterwards every read over it has ended, well or not. An endpoint alone, closed, would leave its
// sockets open on both sides: they end with the worker.
void Fabric::close(Line& line) {
  const RequestOptions options{kFlagsField, kCloseAtOnce, nullptr, nullptr, 0, nullptr};
  void* const request = library_.close_endpoint(line.endpoint, &options);
  if (under_way(request)) {
    while (library_.request_status(request) == kUcxUnderWay) library_.progress(line.worker);
    library_.free_request(request);
  }
  while (line.posted > 0) library_.progress(line.worker);
  for (const auto& [packed, key] : line.keys) library_.free_key(key);  // no read uses them now
  library_.close_worker(line.worker);
}

// Null: it opens nothing.
void* Fabric::key_of(Line& line, const std::string& packed) {
  const auto known = line.keys.find(packed);
  if (known != line.keys.end()) return known->second;
  void* key = nullptr;
  if (packed.empty() || line.keys.size() >= kKeysMax ||
      library_.unpack_key(line.endpoint, padded_copy(packed).data(), &key) != kUcxDone) {
    return nullptr;
  }
  return line.keys[packed] = key;
}

std::string Fabric::lanes(const std::string& address, bool* emulated) {
  const auto lock = turn();
  std::unique_ptr<Line> line = take_line(address);
  if (line == nullptr) return "";
  const std::string lanes = line->lanes;
  *emulated = !line->reads;
  give_line(std::move(line));
  return lanes;
}

// ---- reads -------------------------------------------------------------------------------------

Io Fabric::read(const std::string& address, const std::string& key, std::span<const Copy> copies,
                const Patience& patience) {
  bool used_before = false;
  const Io ended = read_once(address, key, copies, patience, &used_before);
  if (ended != Io::kLost || !used_before) return ended;
  {  // Idle connections may end unnoticed: once more by a new one.
    const auto lock = turn();
    for (const auto& line : lines_) line->lost |= line->address == address;
  }
  return read_once(address, key, copies, patience, &used_before);
}

Io Fabric::read_once(const std::string& address, const std::string& key,
                     std::span<const Copy> copies, const Patience& patience, bool* used_before) {
  auto lock = turn();
  std::unique_ptr<Line> line = take_line(address);
  if (line == nullptr) return Io::kLost;
  *used_before = std::exchange(line->used, true);
  Io ended = Io::kDone;
  while (ended == Io::kDone && (line->posted + line->awaited > 0 || !copies.empty())) {
    const size_t begun = line->reads ? post(*line, key, copies) : ask(*line, copies);
    copies = copies.subspan(begun);
    const unsigned moved = library_.progress(line->worker) + library_.progress(server_);
    if (line->lost) ended = Io::kLost;
    if (line->posted + line->owed == 0 || ended != Io::kDone) continue;
    lock.unlock();  // others' reads, and handlers of signals
    if (moved == 0) std::this_thread::sleep_for(kLookAtReads);
    ended = patience_over(patience);
    lock = turn();
  }
  // Nobody writes into the targets after this: late answers find no place, and what a lane does by
  // itself ends with its connection.
  line->asked.clear();
  line->awaited = 0;
  if (line->lost || (line->reads && line->posted > 0)) {
    close(*line);
  } else {
    give_line(std::move(line));
  }
  return ended;
}

// With a lane that reads by itself: the other side's processor knows nothing of it.
size_t Fabric::post(Line& line, const std::string& key, std::span<const Copy> copies) {
  const RequestOptions options{kCallbackField | kOfField, 0, nullptr, posted_done, 0, &line};
  void* const own_key = key_of(line, key);
  line.lost |= own_key == nullptr;
  size_t next = 0;
  while (!line.lost && next < copies.size() && line.posted < kInFlightMax) {
    const auto& [target, source, bytes] = copies[next++];
    void* const request = library_.read(line.endpoint, target, bytes, source, own_key, &options);
    line.posted += under_way(request) ? 1 : 0;
    line.lost |= failed(request);
  }
  return next;
}

void Fabric::posted_done(void* request, int8_t status, void* of) {
  auto& line = *static_cast<Line*>(of);
  --line.posted;
  line.lost |= status != kUcxDone;
  line.library.free_request(request);
}

// Without: a question, and an answer for each range. The library has such reads too, but a reader
// that dies during one takes the other side with it. While answers come that earlier calls did not
// wait for, nothing more is asked: the queue would only grow.
size_t Fabric::ask(Line& line, std::span<const Copy> copies) {
  if (copies.empty() || line.posted + line.owed > 0) return 0;
  const auto some = copies.first(std::min(copies.size(), kInFlightMax));
  line.asked.assign(some.begin(), some.end());
  line.ranges.clear();
  for (const Copy& copy : some) line.ranges.push_back({copy.source, copy.bytes});
  line.awaited = some.size();
  line.owed += some.size();
  ++line.question;
  line.moved = monotonic_now();
  const RequestOptions options{kCallbackField | kOfField | kFlagsField,
                               kWithOrigin | kEager,
                               nullptr,
                               posted_done,
                               0,
                               &line};
  void* const request =
      library_.send(line.endpoint, kQuestion, &line.question, sizeof line.question,
                    line.ranges.data(), line.ranges.size() * sizeof(Range), &options);
  line.posted += under_way(request) ? 1 : 0;
  line.lost |= failed(request);
  return some.size();
}

struct Fabric::Answer {
  struct Header {
    uint32_t question;
    uint32_t range;  // kInFlightMax: it is not lent
  };
  Fabric& fabric;
  Header header;
  static void sent(void* request, int8_t, void* of) {
    const std::unique_ptr<Answer> answer(static_cast<Answer*>(of));
    --answer->fabric.answering_;
    if (request != nullptr) answer->fabric.library_.free_request(request);
  }
};

// On the other side: what is lent, and nothing else.
int8_t Fabric::answer(void* of, const void* header, size_t header_bytes, void* data, size_t bytes,
                      const MessageOrigin* origin) {
  auto& fabric = *static_cast<Fabric*>(of);
  uint32_t question = 0;
  if ((origin->mask & (kOriginThere | kStillToCome)) != kOriginThere ||
      header_bytes != sizeof question || fabric.answering_ > kAnswersMax) {
    return kUcxDone;
  }
  std::memcpy(&question, header, sizeof question);
  std::array<Range, kInFlightMax> ranges;
  const size_t count = std::min(bytes / sizeof(Range), ranges.size());
  std::memcpy(ranges.data(), data, count * sizeof(Range));
  for (size_t i = 0; i < count; ++i) {
    const auto [source, length] = ranges[i];
    const auto after = fabric.lent_.upper_bound(source);
    const bool lent = after != fabric.lent_.begin() && length <= std::prev(after)->second &&
                      source - std::prev(after)->first <= std::prev(after)->second - length;
    const auto number = static_cast<uint32_t>(lent ? i : kInFlightMax);
    auto answer = std::make_unique<Answer>(fabric, Answer::Header{question, number});
    const RequestOptions options{
        kCallbackField | kOfField | kFlagsField, kEager, nullptr, Answer::sent, 0, answer.get()};
    ++fabric.answering_;
    void* const request = fabric.library_.send(
        origin->endpoint, kAnswer, &answer->header, sizeof answer->header,
        lent ? reinterpret_cast<const void*>(source) : nullptr, lent ? length : 0, &options);
    Answer* const left = answer.release();  // sent() frees it
    if (!under_way(request)) Answer::sent(nullptr, kUcxDone, left);
  }
  return kUcxDone;
}

int8_t Fabric::take_answer(void* of, const void* header, size_t header_bytes, void* data,
                           size_t bytes, const MessageOrigin* origin) {
  auto& line = *static_cast<Line*>(of);
  line.owed -= std::min<size_t>(line.owed, 1);
  line.moved = monotonic_now();
  Answer::Header about{};
  if (header_bytes == sizeof about) std::memcpy(&about, header, sizeof about);
  if (about.question != line.question || line.asked.empty()) return kUcxDone;  // nobody waits
  const bool whole = (origin->mask & kStillToCome) == 0;
  if (whole && about.range < line.asked.size() && line.asked[about.range].bytes == bytes) {
    std::memcpy(line.asked[about.range].target, data, bytes);
    line.asked[about.range].bytes = UINT64_MAX;  // once
    --line.awaited;
  } else {
    line.lost = true;
  }
  return kUcxDone;
}

}  // namespace kvstore
