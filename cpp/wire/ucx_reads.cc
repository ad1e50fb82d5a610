// This file implements the connections and reads of a Fabric (ucx.h).
#include <algorithm>
#include <array>
#include <cstdlib>
#include <cstring>
#include <fstream>
#include <utility>

#include "values/timing.h"
#include "wire/ucx.h"
#include "wire/ucx_library.h"

namespace kvstore {
namespace {

// When RDMA reads are emulated with messages, one request asks for at most this many byte ranges.
constexpr size_t kRangesPerRequestMax = 256;
// A connection has at most this many RDMA reads in flight. The 256-entry send queue must never fill
// up, because UCX needs a free entry to cancel reads.
constexpr size_t kPostedMax = 128;
// Each non-RDMA connection has its own UCX worker. If the number of workers exceeds this limit,
// idle connections are closed.
constexpr size_t kWorkersMax = 256;
// A connection caches at most this many RDMA remote keys. Each memory region that the peer has
// registered has its own key.
constexpr size_t kKeysMax = 8192;
// A read that has made no progress for this long is polled less often.
constexpr Nanos kBackoffAfter = 5 * kMillisecond;
// If more than this many replies are waiting to be sent, new read requests are dropped.
constexpr size_t kPendingRepliesMax = 65536;

bool is_port_down(const std::string& nic) {  // `nic` has the form "mlx5_0:1".
  constexpr int kDown = 1;
  const size_t colon = nic.find(':');
  int state = 0;
  std::ifstream("/sys/class/infiniband/" + nic.substr(0, colon) + "/ports/" +
                nic.substr(colon + 1) + "/state") >>
      state;
  return state == kDown;
}

// Pads a peer's remote key or address with zeros, so that UCX does not read out of bounds if the
// peer sent truncated data.
std::string padded_copy(const std::string& packed) {
  constexpr size_t kPadding = 1024;
  return packed + std::string(kPadding, '\0');
}

}  // namespace

// ---- connections -------------------------------------------------------------------------------

std::shared_ptr<Fabric::UcxConnection> Fabric::take_connection(const std::string& address) {
  std::shared_ptr<UcxConnection> connection;
  for (size_t i = connections_.size(); connection == nullptr && i-- > 0;) {
    if (connections_[i]->address != address) continue;
    connection = std::move(connections_[i]);
    connections_.erase(connections_.begin() + static_cast<ptrdiff_t>(i));
    connection->lost |=
        connection->owed > 0 && monotonic_now() - connection->moved >= timing.network.rdma_drain;
    if (!connection->lost) break;
    // The connection is broken. Close it now if it is idle. Otherwise its last user will close it.
    if (connection->users == 0) close(*connection);
    connection = nullptr;
  }
  if (connection == nullptr && !address.empty()) connection = open_connection(address);
  if (connection == nullptr) return nullptr;
  if (connection->reads) connections_.push_back(connection);
  ++connection->users;
  return connection;
}

std::shared_ptr<Fabric::UcxConnection> Fabric::open_connection(const std::string& address) {
  if (reader_ != nullptr) {
    // Do not connect while the link is down, because the failed attempt would leak UCX resources.
    if (is_port_down(nic_)) return nullptr;
    auto connection = std::make_shared<UcxConnection>(library_, address, reader_);
    if (!open_endpoint(*connection)) return nullptr;
    if (connection->reads) return connection;
    // This connection does not support RDMA reads. Replace it with a connection that emulates them
    // with messages.
    close(*connection);
  }
  auto connection = std::make_shared<UcxConnection>(library_, address);
  std::string error;
  if (!open_worker(&connection->worker, kReadReplyId, take_answer, connection.get(), &error))
    return nullptr;
  ++num_workers_;
  if (open_endpoint(*connection)) return connection;
  close(*connection);
  return nullptr;
}

bool Fabric::open_endpoint(UcxConnection& connection) {
  constexpr uint64_t kAddress = 1, kErrorMode = 2, kErrorHandler = 4;
  constexpr int kPeersMayFail = 1;
  const std::string padded = padded_copy(connection.address);
  const auto failed = [](void* of, void*, int8_t) { static_cast<UcxConnection*>(of)->lost = true; };
  const EndpointOptions options{kAddress | kErrorMode | kErrorHandler, padded.data(), kPeersMayFail,
                                failed, &connection};
  void* endpoint = nullptr;
  if (library_.open_endpoint(connection.worker, &options, &endpoint) != kUcxDone) return false;
  connection.endpoint = endpoint;
  connection.lanes = lanes_in(printed_by([&](FILE* to) { library_.print_endpoint(endpoint, to); }),
                              &connection.reads);
  // Tests set KVSTORE_UCX_READS to force one-sided reads without an RDMA NIC.
  // NOLINTNEXTLINE(concurrency-mt-unsafe): Tests set the variable before they connect.
  connection.reads |= getenv("KVSTORE_UCX_READS") != nullptr;
  return true;
}

void Fabric::release_connection(std::shared_ptr<UcxConnection> connection) {
  --connection->users;
  if (connection->owed == 0) connection->moved = monotonic_now();
  if (connection->lost && connection->users == 0) close(*connection);
  if (!connection->reads && !connection->lost) connections_.push_back(std::move(connection));
  drain();
}

// Closes connections that are no longer needed. A peer on UCX 1.13 crashes if it replies on a
// closed connection, so outstanding replies are received first. That wait ends if the connection
// breaks or is silent for timing.network.rdma_drain.
bool Fabric::drain() {
  const Nanos now = monotonic_now();
  const auto busy = [&](const std::shared_ptr<UcxConnection>& connection) {
    return connection->users == 0 && connection->owed + connection->posted > 0 &&
           !connection->lost && now - connection->moved < timing.network.rdma_drain;
  };
  for (const auto& connection : connections_) {
    if (busy(connection)) library_.progress(connection->worker);
  }
  bool drained = true;
  for (auto connection = connections_.begin(); connection != connections_.end();) {
    const bool goes =
        (*connection)->users == 0 &&
        ((*connection)->lost ||
         ((*connection)->worker != reader_ &&
          (num_workers_ > kWorkersMax || (now - (*connection)->moved > timing.network.rdma_idle &&
                                          !should_keep_idle(**connection)))));
    drained &= !busy(*connection);
    if (busy(*connection) || !goes) {
      ++connection;
    } else {
      close(**connection);
      connection = connections_.erase(connection);
    }
  }
  return drained;
}

// Returns whether to keep an idle connection. An RDMA connection is slow to set up, so it is kept
// as long as the peer is alive.
bool Fabric::should_keep_idle(UcxConnection& connection) {
  if (!connection.reads || connection.posted > 0) return false;
  // UCX checks for a dead peer only once every 32 polls, so a single poll is not enough.
  for (int step = 0; step < kPollsMax && !connection.lost; ++step)
    library_.progress(connection.worker);
  connection.moved = monotonic_now();
  return !connection.lost;
}

// Closes the connection's UCX endpoint by force. The NIC may still write to the buffers of pending
// reads, until UCX reports that those reads have ended.
void Fabric::force_close(UcxConnection& connection) {
  connection.lost = true;
  if (connection.endpoint == nullptr) return;
  const RequestOptions options{kFlagsField, kCloseAtOnce, nullptr, nullptr, 0, nullptr};
  void* const request =
      library_.close_endpoint(std::exchange(connection.endpoint, nullptr), &options);
  if (!is_under_way(request)) return;
  while (library_.request_status(request) == kUcxUnderWay) library_.progress(connection.worker);
  library_.free_request(request);
}

// REQUIRES: no read is using the connection.
void Fabric::close(UcxConnection& connection) {
  if (connection.worker == nullptr) return;
  force_close(connection);
  // Wait for requests in flight, because their callbacks still use the connection.
  while (connection.posted > 0) library_.progress(connection.worker);
  for (const auto& [packed, key] : connection.keys) library_.free_key(key);
  void* const worker = std::exchange(connection.worker, nullptr);
  if (worker == reader_) return;
  library_.close_worker(worker);
  --num_workers_;
}

// Unpacks an RDMA remote key and caches it. Returns null if the key is invalid or the cache is
// full.
void* Fabric::key_of(UcxConnection& connection, const std::string& packed) {
  const auto known = connection.keys.find(packed);
  if (known != connection.keys.end()) return known->second;
  void* key = nullptr;
  if (packed.empty() || connection.keys.size() >= kKeysMax ||
      library_.unpack_key(connection.endpoint, padded_copy(packed).data(), &key) != kUcxDone) {
    return nullptr;
  }
  return connection.keys[packed] = key;
}

std::string Fabric::lanes(const std::string& address, bool* emulated) {
  const auto lock = lock_mutex();
  std::shared_ptr<UcxConnection> connection = take_connection(address);
  if (connection == nullptr) return "";
  const std::string lanes = connection->lanes;
  *emulated = !connection->reads;
  release_connection(std::move(connection));
  return lanes;
}

// ---- reads -------------------------------------------------------------------------------------

Io Fabric::read(const std::string& address, std::span<const Copy> copies, const Deadline& wait) {
  for (; is_held_up.load(); std::this_thread::sleep_for(std::chrono::nanoseconds(kBackoffAfter))) {
    if (const Io over = check_deadline(wait); over != Io::kDone) return over;
  }
  bool used_before = false;
  const Io ended = read_once(address, copies, wait, &used_before);
  if (ended != Io::kLost || !used_before) return ended;
  // The read failed on a reused connection, which may have died while it was idle. Try once more on
  // a new connection.
  {
    const auto lock = lock_mutex();
    for (const auto& connection : connections_)
      connection->lost |= !connection->reads && connection->address == address;
  }
  return read_once(address, copies, wait, &used_before);
}

Io Fabric::read_once(const std::string& address, std::span<const Copy> copies, const Deadline& wait,
                     bool* used_before) {
  auto lock = lock_mutex();
  std::shared_ptr<UcxConnection> connection = take_connection(address);
  if (connection == nullptr) return Io::kLost;
  *used_before = std::exchange(connection->used, true);
  const Io ended = connection->reads
                       ? read_one_sided(lock, *connection, split_at_regions(copies), wait)
                       : read_by_messages(lock, *connection, copies, wait);
  release_connection(std::move(connection));
  return ended;
}

// Releases the mutex briefly so that other reads and signal handlers can run, and checks the
// deadline.
Io Fabric::pause(std::unique_lock<std::mutex>& lock, bool idle, const Deadline& wait) {
  lock.unlock();
  if (idle) std::this_thread::sleep_for(kPollInterval);
  const Io ended = check_deadline(wait);
  lock = lock_mutex();
  return ended;
}

// Performs one-sided RDMA reads. The function always waits for pending reads to end, even after a
// timeout. Otherwise the NIC could write to buffers that the caller has already reused.
Io Fabric::read_one_sided(std::unique_lock<std::mutex>& lock, UcxConnection& connection,
                          std::span<const Copy> copies, const Deadline& wait) {
  Reading reading{connection};
  Io ended = Io::kDone;
  for (Nanos until = kNever, moved_at = monotonic_now(); !connection.lost;) {
    if (ended == Io::kDone) copies = copies.subspan(post(reading, copies));
    const unsigned moved = library_.progress(connection.worker) + library_.progress(server_);
    if (reading.posted == 0 && (copies.empty() || ended != Io::kDone)) break;
    if (moved == 0 && monotonic_now() > until) break;
    if (moved > 0) moved_at = monotonic_now();
    // Nothing has arrived for a while, so poll less often. UCX can take seconds to connect or to
    // detect a dead peer, and many threads may be polling here.
    if (const Nanos silent = monotonic_now() - moved_at; silent > kBackoffAfter) {
      lock.unlock();
      std::this_thread::sleep_for(std::chrono::nanoseconds(std::min(silent / 16, kBackoffAfter)));
      lock = lock_mutex();
    }
    const Io over = pause(lock, moved == 0, wait);
    if (ended != Io::kDone || over == Io::kDone) continue;
    ended = over;
    // The caller has given up, so start no more reads. Give the reads in flight a little longer to
    // finish before the connection is closed by force.
    until = monotonic_now() + timing.network.rdma_finish;
  }
  if (!connection.lost && reading.posted == 0) return copies.empty() ? Io::kDone : ended;
  force_close(connection);
  while (reading.posted > 0) pause(lock, library_.progress(connection.worker) == 0, wait);
  return ended == Io::kDone ? Io::kLost : ended;
}

// Reads the peer's memory without RDMA, by sending requests and waiting for the replies.
Io Fabric::read_by_messages(std::unique_lock<std::mutex>& lock, UcxConnection& connection,
                            std::span<const Copy> copies, const Deadline& wait) {
  Io ended = Io::kDone;
  while (ended == Io::kDone && (connection.posted + connection.awaited > 0 || !copies.empty())) {
    copies = copies.subspan(ask(connection, copies));
    const unsigned moved = library_.progress(connection.worker) + library_.progress(server_);
    if (connection.lost) ended = Io::kLost;
    if (connection.posted + connection.owed > 0 && !connection.lost)
      ended = pause(lock, moved == 0, wait);
  }
  // After a timeout, a late reply must not overwrite the caller's buffers. Forget the buffers, so
  // that take_answer() drops any such reply.
  connection.asked.clear();
  connection.awaited = 0;
  return ended;
}

// Posts one-sided reads, which do not involve the peer's CPU.
size_t Fabric::post(Reading& reading, std::span<const Copy> copies) {
  UcxConnection& connection = reading.connection;
  const RequestOptions options{kCallbackField | kUserDataField, 0, nullptr, read_done, 0, &reading};
  size_t next = 0;
  while (!connection.lost && next < copies.size() && connection.posted < kPostedMax) {
    const auto& [target, source, bytes, packed] = copies[next++];
    void* const key = key_of(connection, *packed);
    connection.lost |= key == nullptr;
    if (connection.lost) break;
    void* const request = library_.read(connection.endpoint, target, bytes, source, key, &options);
    connection.posted += is_under_way(request) ? 1 : 0;
    reading.posted += is_under_way(request) ? 1 : 0;
    connection.lost |= is_failure(request);
  }
  return next;
}

void Fabric::read_done(void* request, int8_t status, void* of) {
  auto& reading = *static_cast<Reading*>(of);
  --reading.posted;
  posted_done(request, status, &reading.connection);
}

void Fabric::posted_done(void* request, int8_t status, void* of) {
  auto& connection = *static_cast<UcxConnection*>(of);
  --connection.posted;
  connection.lost |= status != kUcxDone;
  connection.library.free_request(request);
}

// Emulates RDMA reads with request and reply messages. UCX's built-in emulation is not used,
// because it crashes the peer if the reader dies mid-read.
size_t Fabric::ask(UcxConnection& connection, std::span<const Copy> copies) {
  // Send one request at a time, so that the peer's queue stays short.
  if (copies.empty() || connection.posted + connection.owed > 0) return 0;
  const auto some = copies.first(std::min(copies.size(), kRangesPerRequestMax));
  connection.asked.assign(some.begin(), some.end());
  connection.ranges.clear();
  for (const Copy& copy : some) connection.ranges.push_back({copy.source, copy.bytes});
  connection.awaited = some.size();
  connection.owed += some.size();
  ++connection.question;
  connection.moved = monotonic_now();
  const RequestOptions options{kCallbackField | kUserDataField | kFlagsField,
                               kWithReplyEndpoint | kEager,
                               nullptr,
                               posted_done,
                               0,
                               &connection};
  void* const request = library_.send(connection.endpoint, kReadRequestId, &connection.question,
                                      sizeof connection.question, connection.ranges.data(),
                                      connection.ranges.size() * sizeof(Range), &options);
  connection.posted += is_under_way(request) ? 1 : 0;
  connection.lost |= is_failure(request);
  return some.size();
}

struct Fabric::Answer {
  struct Header {
    uint32_t question;
    // `range` is the index of the requested byte range that this reply carries. The special value
    // kRangesPerRequestMax means that the range is outside the sender's registered memory.
    uint32_t range;
  };
  Fabric& fabric;
  Header header;
  static void sent(void* request, int8_t, void* of) {
    const std::unique_ptr<Answer> answer(static_cast<Answer*>(of));
    --answer->fabric.pending_replies_;
    if (request != nullptr) answer->fabric.library_.free_request(request);
  }
};

// Serves a peer's emulated read request. Only ranges inside registered memory are sent.
int8_t Fabric::answer(void* of, const void* header, size_t header_bytes, void* data, size_t bytes,
                      const MessageOrigin* origin) {
  auto& fabric = *static_cast<Fabric*>(of);
  uint32_t question = 0;
  if ((origin->mask & (kHasReplyEndpoint | kDataPending)) != kHasReplyEndpoint ||
      header_bytes != sizeof question || fabric.pending_replies_ > kPendingRepliesMax) {
    return kUcxDone;
  }
  std::memcpy(&question, header, sizeof question);
  std::array<Range, kRangesPerRequestMax> ranges;
  const size_t count = std::min(bytes / sizeof(Range), ranges.size());
  std::memcpy(ranges.data(), data, count * sizeof(Range));
  for (size_t i = 0; i < count; ++i) {
    const auto [source, length] = ranges[i];
    const bool lent = fabric.is_registered(ranges[i]);
    const auto number = static_cast<uint32_t>(lent ? i : kRangesPerRequestMax);
    auto answer = std::make_unique<Answer>(fabric, Answer::Header{question, number});
    const RequestOptions options{kCallbackField | kUserDataField | kFlagsField,
                                 kEager,
                                 nullptr,
                                 Answer::sent,
                                 0,
                                 answer.get()};
    ++fabric.pending_replies_;
    void* const request = fabric.library_.send(
        origin->endpoint, kReadReplyId, &answer->header, sizeof answer->header,
        lent ? reinterpret_cast<const void*>(source) : nullptr, lent ? length : 0, &options);
    Answer* const left = answer.release();  // Answer::sent() frees the object.
    if (!is_under_way(request)) Answer::sent(nullptr, kUcxDone, left);
  }
  return kUcxDone;
}

int8_t Fabric::take_answer(void* of, const void* header, size_t header_bytes, void* data,
                           size_t bytes, const MessageOrigin* origin) {
  auto& connection = *static_cast<UcxConnection*>(of);
  connection.owed -= std::min<size_t>(connection.owed, 1);
  connection.moved = monotonic_now();
  Answer::Header about{};
  if (header_bytes == sizeof about) std::memcpy(&about, header, sizeof about);
  // Ignore this reply if no read is waiting for it any more.
  if (about.question != connection.question || connection.asked.empty()) return kUcxDone;
  const bool whole = (origin->mask & kDataPending) == 0;
  if (whole && about.range < connection.asked.size() &&
      connection.asked[about.range].bytes == bytes) {
    std::memcpy(connection.asked[about.range].target, data, bytes);
    // Mark this range as received, so that a duplicate reply fails the length check above.
    connection.asked[about.range].bytes = UINT64_MAX;
    --connection.awaited;
  } else {
    connection.lost = true;
  }
  return kUcxDone;
}

}  // namespace kvstore
