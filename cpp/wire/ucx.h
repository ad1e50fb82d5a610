// A Fabric reads other processes' memory over UCX: by RDMA if there is a suitable NIC, and by
// shared memory or TCP otherwise.
//
// UCX is optional and is loaded at run time. It is called only from ucx.cc (contexts and memory)
// and ucx_reads.cc (connections and reads).
//
// Each NIC has its own Fabric, because a UCX connection that spans several NICs cannot recover when
// one of them fails.
//
// We create two UCX workers per RDMA NIC. Peers read our memory through one, and we read theirs
// through the other.
//
// Over TCP, each connection has its own UCX worker, because destroying the worker is the only way
// to close its sockets.
//
// Data is always pulled by the receiver, never pushed by the sender. A slow sender therefore cannot
// overwrite a buffer after the receiver has timed out.
//
// The Fabric class is thread-safe. It owns its UCX connections, its memory registrations and a
// polling thread. That thread answers requests from peers that cannot read our memory directly.
#pragma once

#include <atomic>
#include <chrono>
#include <cstdint>
#include <deque>
#include <map>
#include <memory>
#include <mutex>
#include <set>
#include <span>
#include <string>
#include <thread>
#include <utility>
#include <vector>

#include "wire/sockets.h"

namespace kvstore {

struct UcxLibrary;
struct MessageOrigin;

// An RDMA bounce buffer normally holds 8 MiB. Larger transfers pass through it in pieces.
inline constexpr uint64_t kStagingBufferBytes = uint64_t{8} << 20;

class Fabric;
using Fabrics = std::vector<std::shared_ptr<Fabric>>;

class Fabric : public std::enable_shared_from_this<Fabric> {
 public:
  // Tells kvstore the path of a UCX library that came with a Python package. UcxLibrary::open()
  // chooses between that library and the system's. Call this before the first open().
  static void look_at(const std::string& path);
  // Returns the Fabric (our UCX context) for `nic`, which the whole process shares. If `nic` is
  // empty, UCX selects the devices. On failure, returns null and sets `*error`.
  static std::shared_ptr<Fabric> open(std::string* error, const std::string& nic = "");
  // Returns one fabric per NIC, or a single default fabric if no NIC is found. A NIC that fails to
  // open is skipped with a warning. If none opens, the result is empty and `*error` is set.
  static Fabrics open_all(std::string* error);
  ~Fabric();
  Fabric(const Fabric&) = delete;
  Fabric& operator=(const Fabric&) = delete;

  const std::string& nic() const { return nic_; }          // Returns a name such as "mlx5_0:1".
  const std::string& address() const { return address_; }  // Peers connect to this UCX address.
  const std::string& version() const { return version_; }  // Returns the UCX library's version.

  // A Region is registered memory, which peers may read until the Region is destroyed.
  class Region {
   public:
    ~Region();
    Region(const Region&) = delete;
    Region& operator=(const Region&) = delete;
    // Returns the packed remote key (rkey) that a peer needs to read the region.
    const std::string& key() const { return key_; }

   private:
    friend class Fabric;
    Region(std::shared_ptr<Fabric> fabric, std::span<uint8_t> memory, void* handle)
        : fabric_(std::move(fabric)), memory_(memory), handle_(handle) {}
    const std::shared_ptr<Fabric> fabric_;
    const std::span<uint8_t> memory_;
    void* const handle_;
    std::string key_;
  };
  std::unique_ptr<Region> lend(std::span<uint8_t> memory, std::string* error);
  // This flag is true once the node's whole memory pool is registered with this NIC. RDMA reads can
  // then use the pool without registering any more memory.
  std::atomic<bool> has_pool{false};
  // For clients older than 0.4, a node must register its whole memory pool with UCX in one call.
  // That call can hold mutex_ for minutes, and this flag is true meanwhile. read() waits on the
  // flag instead of the mutex, so that it can time out.
  std::atomic<bool> is_held_up{false};

  // A StagingBuffer is an RDMA bounce buffer. It lives as long as the Fabric, because registering
  // memory is slow and a peer may still be reading it after a timeout.
  struct StagingBuffer {
    std::unique_ptr<uint8_t[]> allocation;
    std::span<uint8_t> memory;  // The memory is page-aligned, so it can be pinned for a GPU.
    void* handle = nullptr;
    std::string key;
    // If the buffer has been page-locked for GPU copies, this handle keeps it locked.
    std::shared_ptr<void> pin;
  };
  // Returns a buffer of at least `bytes`. On failure, returns null and sets `*error`.
  StagingBuffer* take_staging(uint64_t bytes, std::string* error);
  void give_staging(StagingBuffer* staging);

  // Returns the UCX transports used to reach `address`, such as "rc_mlx5/mlx5_0:1", or "" if it is
  // unreachable. Sets `*emulated` if they do not support one-sided reads.
  std::string lanes(const std::string& address, bool* emulated);
  // Returns why GPUDirect RDMA must not be used, or null if it is safe.
  const char* gpudirect_refusal() const;

  struct Copy {
    uint8_t* target;
    uint64_t source;  // The source is an address in the peer's memory.
    uint64_t bytes;
    const std::string* key;  // `key` is the peer's RDMA rkey. It must cover all the bytes to read.
  };
  // Reads memory from the peer at `address`, and returns kDone if every copy completed.
  //
  // At the deadline, unfinished RDMA reads get a little extra time (timing.network.rdma_finish),
  // because cancelling them would mean closing the connection.
  Io read(const std::string& address, std::span<const Copy> copies, const Deadline& wait);

 private:
  struct Range {
    uint64_t source;
    uint64_t bytes;
  };
  // A UcxConnection connects to one peer. An RDMA connection is slow to set up, so concurrent reads
  // share it. A TCP connection serves one read at a time.
  struct UcxConnection {
    const UcxLibrary& library;
    const std::string address;
    // `worker` is the UCX worker that drives this connection, or null after close(). It may be
    // shared with other connections.
    void* worker = nullptr;
    void* endpoint = nullptr;  // The endpoint is null once it has been closed.
    std::string lanes;
    bool reads = false;  // `reads` is true if we can read the peer's memory directly, as with RDMA.
    bool lost = false;
    bool used = false;
    size_t users = 0;
    size_t posted = 0;  // `posted` is the number of UCX requests in flight.
    // Without RDMA, we request byte ranges and the peer sends one reply per range. `awaited` is the
    // number of replies that the current read is waiting for.
    size_t awaited = 0;
    // `owed` is the number of replies that are still due from the peer. It includes replies to
    // reads that have timed out or been cancelled.
    size_t owed = 0;
    Nanos moved = 0;  // `moved` is the time of the connection's last activity.
    // `question` is the sequence number of our latest read request. Replies with any other number
    // are dropped.
    uint32_t question = 0;
    std::vector<Range> ranges;
    std::vector<Copy> asked;
    // UCX must unpack a peer's RDMA rkey before using it. `keys` caches the unpacked rkeys.
    std::map<std::string, void*> keys;
  };
  struct Reading {  // This struct counts the RDMA requests that one read() call has in flight.
    UcxConnection& connection;
    size_t posted = 0;
  };
  struct Answer;
  // Without RDMA, a reader sends a request and the peer replies with the data. kReadRequestId and
  // kReadReplyId are the UCX message ids of the request and the reply.
  static constexpr unsigned kReadRequestId = 1, kReadReplyId = 2;
  // A thread holds mutex_ while it polls UCX. It stops after 64 polls, to let other threads run.
  static constexpr int kPollsMax = 64;
  static constexpr std::chrono::microseconds kPollInterval{20};

  Fabric(const UcxLibrary& library, std::string nic);
  bool start(std::string* error);
  // Opens the UCX context on the given devices, or on all devices if `devices` is empty.
  bool open_context(const std::string& devices, std::string* error);
  std::string resources() const;  // Returns UCX's printed description of the context.
  bool leave_out_srd(std::string* error);
  bool list_nics(std::vector<std::string>* nics, std::string* error);
  using Handler = int8_t(void* of, const void* header, size_t header_bytes, void* data,
                         size_t bytes, const MessageOrigin* origin);
  // Creates a UCX worker. If `handle` is set, UCX calls it for each incoming message of type `id`.
  bool open_worker(void** worker, unsigned id, Handler* handle, void* of, std::string* error) const;
  bool worked(int8_t status, const char* what, std::string* error) const;
  // Registers memory with UCX and packs its remote key. REQUIRES: mutex_ is held.
  bool map(std::span<uint8_t> memory, void** handle, std::string* key, std::string* error);
  void progress();
  Io read_once(const std::string& address, std::span<const Copy> copies, const Deadline& wait,
               bool* used_before);
  Io read_one_sided(std::unique_lock<std::mutex>& lock, UcxConnection& connection,
                    std::span<const Copy> copies, const Deadline& wait);
  Io read_by_messages(std::unique_lock<std::mutex>& lock, UcxConnection& connection,
                      std::span<const Copy> copies, const Deadline& wait);
  Io pause(std::unique_lock<std::mutex>& lock, bool idle, const Deadline& wait);
  std::unique_lock<std::mutex> lock_mutex();
  // The functions below require that mutex_ is held.
  std::shared_ptr<UcxConnection> take_connection(const std::string& address);
  std::shared_ptr<UcxConnection> open_connection(const std::string& address);
  bool open_endpoint(UcxConnection& connection);
  void release_connection(std::shared_ptr<UcxConnection> connection);
  // Closes connections that are broken or no longer needed. Returns false if a connection is still
  // waiting for replies to an abandoned read.
  bool drain();
  bool should_keep_idle(UcxConnection& connection);
  void force_close(UcxConnection& connection);
  void close(UcxConnection& connection);
  bool is_registered(Range range) const;
  std::vector<Copy> split_at_regions(std::span<const Copy> copies) const;
  void* key_of(UcxConnection& connection, const std::string& packed);
  // post() starts RDMA reads, whereas ask() requests the data with a message. Both work through
  // `copies` in order, and return how many they could start.
  size_t post(Reading& reading, std::span<const Copy> copies);
  size_t ask(UcxConnection& connection, std::span<const Copy> copies);
  // UCX calls posted_done() when a request completes. The last argument is the request's
  // UcxConnection.
  static void posted_done(void* request, int8_t status, void* of);
  // UCX calls read_done() when an RDMA read completes. The last argument points to the `Reading`
  // struct that counts the caller's unfinished reads.
  static void read_done(void* request, int8_t status, void* of);
  static Handler answer, take_answer;

  const UcxLibrary& library_;
  const pid_t owner_;
  const std::string nic_;
  std::pair<unsigned, unsigned> release_;
  std::string address_;
  std::string version_;
  bool knows_gpus_ = false;
  bool has_srd_ = false;
  void* context_ = nullptr;
  void* server_ = nullptr;  // Peers read our memory through this worker.
  void* reader_ = nullptr;  // All our RDMA reads use this UCX worker. Without RDMA, it is null.
  int wake_ = -1;           // This descriptor becomes readable when server_ has work.
  std::atomic<int> mutex_waiters_{
      0};             // `mutex_waiters_` is the number of threads that are waiting for mutex_.
  std::mutex mutex_;  // Every call into UCX must hold this mutex.
  bool stopping_ = false;
  // Peers may read these registered regions, stored as (address, bytes).
  std::multiset<std::pair<uint64_t, uint64_t>> registered_regions_;
  size_t pending_replies_ =
      0;  // `pending_replies_` counts the replies that we are still sending to peers.
  // `connections_` lists the connections that a new read may use, with the most recently used last.
  // An RDMA connection stays listed while in use, because reads can share it.
  std::deque<std::shared_ptr<UcxConnection>> connections_;
  std::vector<std::unique_ptr<StagingBuffer>> staging_buffers_;
  std::vector<StagingBuffer*> idle_;
  // Each non-RDMA connection has its own UCX worker. `num_workers_` counts those workers.
  size_t num_workers_ = 0;
  std::thread thread_;
};

}  // namespace kvstore
