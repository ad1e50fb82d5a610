// A Fabric reads other processes' memory over UCX: by RDMA if there is a suitable NIC, and by
// shared memory or TCP otherwise. UCX is loaded at run time, so the rest of kvstore works without
// it. Only ucx.cc (contexts and memory) and ucx_reads.cc (connections and reads) call it.
//
// Each NIC has its own Fabric, because a UCX connection that spans several NICs cannot recover when
// one of them fails.
//
// An RDMA NIC has two UCX workers: one for incoming reads, and one for outgoing reads.
//
// Over TCP, each connection has its own UCX worker, because destroying the worker is the only way
// to close its sockets.
//
// Data is always pulled by the receiver, never pushed by the sender. A slow sender therefore cannot
// overwrite a buffer after the receiver has timed out.
//
// A Fabric is thread-safe. It owns its connections, its memory registrations and a progress thread,
// which also serves peers' reads on transports that lack one-sided reads.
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

// Transfers through a staging buffer move this many bytes at a time.
inline constexpr uint64_t kStagingBufferBytes = uint64_t{8} << 20;

class Fabric;
using Fabrics = std::vector<std::shared_ptr<Fabric>>;

class Fabric : public std::enable_shared_from_this<Fabric> {
 public:
  // Sets the file path of a UCX library that may be loaded instead of the system's (see
  // UcxLibrary::open). Call this before the first open().
  static void look_at(const std::string& path);
  // Returns the process-wide fabric for `nic`. If `nic` is empty, UCX selects the devices. On
  // failure, returns null and sets `*error`.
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
  // This flag is true once the node's whole memory pool is registered with this NIC. Until then,
  // each RDMA read would have to register its own buffer.
  std::atomic<bool> has_pool{false};
  // This flag is true while memory is being registered for RDMA, which can hold the mutex for
  // minutes. Readers wait on the flag instead of blocking on the mutex, so that they can still time
  // out.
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
    const std::string* key;  // The remote key must cover the whole source range.
  };
  // Reads from the peer at `address`, and returns kDone if every copy completed. Cancelling an RDMA
  // read closes the connection, so reads in flight may run briefly past the deadline
  // (timing.network.rdma_finish).
  Io read(const std::string& address, std::span<const Copy> copies, const Deadline& wait);

 private:
  struct Range {
    uint64_t source;
    uint64_t bytes;
  };
  // This struct is a connection to one peer. Concurrent reads share an RDMA connection, because it
  // is slow to set up. Without RDMA, each concurrent read uses a separate connection.
  struct UcxConnection {
    const UcxLibrary& library;
    const std::string address;
    // `worker` is the UCX worker that drives this connection, or null after close(). It may be
    // shared with other connections.
    void* worker = nullptr;
    void* endpoint = nullptr;  // The endpoint is null once it has been closed.
    std::string lanes;
    bool reads = false;  // If true, the connection supports one-sided reads.
    bool lost = false;
    bool used = false;
    size_t users = 0;
    size_t posted = 0;   // This is the number of UCX requests in flight.
    size_t awaited = 0;  // The current read still needs this many replies.
    // This is the number of replies that the peer has yet to send, including replies to abandoned
    // reads.
    size_t owed = 0;
    Nanos moved = 0;  // This is the time of the connection's last activity.
    // This is the sequence number of the latest read request. Replies with any other number are
    // dropped.
    uint32_t question = 0;
    std::vector<Range> ranges;
    std::vector<Copy> asked;
    std::map<std::string, void*> keys;  // This cache maps packed remote keys to unpacked ones.
  };
  struct Reading {  // This struct counts the RDMA requests that one read() call has in flight.
    UcxConnection& connection;
    size_t posted = 0;
  };
  struct Answer;
  // Emulated reads use these active-message ids for their requests and replies.
  static constexpr unsigned kQuestion = 1, kAnswer = 2;
  // A UCX worker is polled at most this many times in a row, because polling holds the mutex.
  static constexpr int kStepsMax = 64;
  static constexpr std::chrono::microseconds kLookAtReads{20};

  Fabric(const UcxLibrary& library, std::string nic);
  bool start(std::string* error);
  // Opens the UCX context on the given devices, or on all devices if `devices` is empty.
  bool open_context(const std::string& devices, std::string* error);
  std::string resources() const;  // Returns UCX's printed description of the context.
  bool leave_out_srd(std::string* error);
  bool list_nics(std::vector<std::string>* nics, std::string* error);
  using Handler = int8_t(void* of, const void* header, size_t header_bytes, void* data,
                         size_t bytes, const MessageOrigin* origin);
  // Creates a UCX worker. The optional `handle` callback receives the active messages of type `id`.
  bool open_worker(void** worker, unsigned id, Handler* handle, void* of, std::string* error) const;
  bool worked(int8_t status, const char* what, std::string* error) const;
  // Registers memory with UCX and packs its remote key. REQUIRES: mutex_ is held.
  bool map(std::span<uint8_t> memory, void** handle, std::string* key, std::string* error);
  void progress();
  Io read_once(const std::string& address, std::span<const Copy> copies, const Deadline& wait,
               bool* used_before);
  Io read_by_lane(std::unique_lock<std::mutex>& lock, UcxConnection& connection,
                  std::span<const Copy> copies, const Deadline& wait);
  Io read_by_messages(std::unique_lock<std::mutex>& lock, UcxConnection& connection,
                      std::span<const Copy> copies, const Deadline& wait);
  Io pause(std::unique_lock<std::mutex>& lock, bool idle, const Deadline& wait);
  std::unique_lock<std::mutex> turn();
  // The functions below require that mutex_ is held.
  std::shared_ptr<UcxConnection> take_connection(const std::string& address);
  std::shared_ptr<UcxConnection> open_connection(const std::string& address);
  bool open_endpoint(UcxConnection& connection);
  void give_connection(std::shared_ptr<UcxConnection> connection);
  // Closes expired connections. Returns false if replies to abandoned reads are still outstanding.
  bool drain();
  bool outlives_idling(UcxConnection& connection);
  void cut(UcxConnection& connection);
  void close(UcxConnection& connection);
  bool is_lent(Range range) const;
  std::vector<Copy> within_regions(std::span<const Copy> copies) const;
  void* key_of(UcxConnection& connection, const std::string& packed);
  // post() and ask() start as many of `copies` as they can, in order, and return how many they
  // started.
  size_t post(Reading& reading, std::span<const Copy> copies);
  size_t ask(UcxConnection& connection, std::span<const Copy> copies);
  // UCX calls posted_done() when a request completes. The last argument is the request's
  // UcxConnection.
  static void posted_done(void* request, int8_t status, void* of);
  // UCX calls read_done() when a one-sided read completes. The last argument is the caller's
  // `Reading` struct.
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
  void* reader_ = nullptr;  // This worker reads from all peers. It is null unless the NIC has RDMA.
  int wake_ = -1;           // This descriptor becomes readable when server_ has work.
  std::atomic<int> wanted_{0};  // This many threads are waiting for mutex_.
  std::mutex mutex_;            // Every call into UCX must hold this mutex.
  bool stopping_ = false;
  // Peers may read these registered regions, stored as (address, bytes).
  std::multiset<std::pair<uint64_t, uint64_t>> lent_;
  size_t answering_ = 0;  // This is the number of replies that are still being sent to peers.
  // Idle and shared connections are kept here, with the most recently used one last.
  std::deque<std::shared_ptr<UcxConnection>> connections_;
  std::vector<std::unique_ptr<StagingBuffer>> staging_buffers_;
  std::vector<StagingBuffer*> idle_;
  size_t num_workers_ = 0;  // This many connections have a private worker.
  std::thread thread_;
};

}  // namespace kvstore
