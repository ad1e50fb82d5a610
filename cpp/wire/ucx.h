// Memory of other processes and machines, read over UCX: by RDMA where there is a NIC for it, by
// shared memory or TCP elsewhere. The library is opened at run time: without it everything else
// works. Only ucx.cc (contexts and memory) and ucx_reads.cc (connections and reads) call it.
//
// Each NIC has a fabric of its own, because UCX fails a whole connection with one of its lanes, and
//   then chooses the dead NIC again.
// An RDMA NIC has two workers: one that others read by, and one that reads all peers. Elsewhere each
//   connection has its own, since UCX closes a TCP connection's sockets only with its worker.
// Who receives bytes reads them; nobody writes into another's memory. So nothing comes late: once
//   read() has returned, nobody touches its targets.
// Threads: any. A fabric has one of its own, which also helps others to read where a way has no
//   reads of its own.
// Owns: its connections, and what it has registered.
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

// Blocks on their way pass through so much at once.
inline constexpr uint64_t kStagingBufferBytes = uint64_t{8} << 20;

class Fabric;
using Fabrics = std::vector<std::shared_ptr<Fabric>>;

class Fabric : public std::enable_shared_from_this<Fabric> {
 public:
  // Names a library beside the system's (see UcxLibrary::open). Before the first open().
  static void look_at(const std::string& path);
  // This process's for one NIC, or without `nic` the one in which UCX chooses. Null, with why.
  static std::shared_ptr<Fabric> open(std::string* error, const std::string& nic = "");
  // One for each NIC, or the one in which UCX chooses if there is no NIC. A NIC that cannot be
  // opened is left out with a warning. Empty, with why.
  static Fabrics open_all(std::string* error);
  ~Fabric();
  Fabric(const Fabric&) = delete;
  Fabric& operator=(const Fabric&) = delete;

  const std::string& nic() const { return nic_; }          // "mlx5_0:1"
  const std::string& address() const { return address_; }  // by which others reach it
  const std::string& version() const { return version_; }  // of the library

  // Memory that others may read while this lives.
  class Region {
   public:
    ~Region();
    Region(const Region&) = delete;
    Region& operator=(const Region&) = delete;
    const std::string& key() const { return key_; }  // what a reader needs, beside addresses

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
  // A node has lent all of its pool here. Until then, a read into the pool would register its target.
  std::atomic<bool> has_pool{false};
  // A lend() is under way that may take minutes. New reads then wait only until their deadline.
  std::atomic<bool> is_held_up{false};

  // Registered memory for blocks on their way. It lives as long as the fabric: registering takes
  // time, and a peer that was asked to read it may come late.
  struct StagingBuffer {
    std::unique_ptr<uint8_t[]> allocation;
    std::span<uint8_t> memory;  // Its pages are its own, so that it can be pinned for a GPU.
    void* handle = nullptr;
    std::string key;
    std::shared_ptr<void> pin;  // Whoever has taken the passage may set it.
  };
  StagingBuffer* take_staging(uint64_t bytes, std::string* error);  // null, with why
  void give_staging(StagingBuffer* staging);

  // The ways that reads of the fabric at this address take, "rc_mlx5/mlx5_0:1"; with "(reads
  // emulated by messages)" where the other side must help. Empty: there is none.
  std::string lanes(const std::string& address, bool* emulated);
  // Returns why the NIC must not read and write a GPU's memory, or null if it may.
  const char* gpudirect_refusal() const;

  struct Copy {
    uint8_t* target;
    uint64_t source;  // its address there
    uint64_t bytes;
    const std::string* key;  // of the one region there that has all of them
  };
  // All of them, or not kDone. Reads that a NIC has begun get timing.network.rdma_finish beyond the
  // deadline, since only the end of their connection can stop them.
  Io read(const std::string& address, std::span<const Copy> copies, const Deadline& wait);

 private:
  struct Range {
    uint64_t source;
    uint64_t bytes;
  };
  // A connection to another fabric. One over a NIC takes long to make, so all reads share it.
  // Without a NIC each read under way has its own.
  struct UcxConnection {
    const UcxLibrary& library;
    const std::string address;
    void* worker = nullptr;    // its own, or the fabric's reader; null once the line is closed
    void* endpoint = nullptr;  // It is null once the line is cut.
    std::string lanes;
    bool reads = false;  // a lane does by itself
    bool lost = false;
    bool used = false;
    size_t users = 0;
    size_t posted = 0;      // requests that the library has not ended
    size_t awaited = 0;     // answers
    size_t owed = 0;        // the same, with those that nobody waits for any more
    Nanos moved = 0;        // when something came last, or it became idle
    uint32_t question = 0;  // the last one
    std::vector<Range> ranges;
    std::vector<Copy> asked;
    std::map<std::string, void*> keys;  // as the endpoint wants them
  };
  struct Reading {  // one call's share of a line's requests
    UcxConnection& connection;
    size_t posted = 0;
  };
  struct Answer;
  static constexpr unsigned kQuestion = 1, kAnswer = 2;  // messages
  static constexpr int kStepsMax = 64;  // of the library, while nobody else may call it
  static constexpr std::chrono::microseconds kLookAtReads{20};

  Fabric(const UcxLibrary& library, std::string nic);
  bool start(std::string* error);
  bool open_context(const std::string& devices, std::string* error);  // Empty allows all devices.
  std::string resources() const;  // It returns what UCX prints of the context.
  bool leave_out_srd(std::string* error);
  bool list_nics(std::vector<std::string>* nics, std::string* error);
  using Handler = int8_t(void* of, const void* header, size_t header_bytes, void* data,
                         size_t bytes, const MessageOrigin* origin);
  // Its messages of this id go to `handle`, if there is one.
  bool open_worker(void** worker, unsigned id, Handler* handle, void* of, std::string* error) const;
  bool worked(int8_t status, const char* what, std::string* error) const;
  // REQUIRES: mutex_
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
  // REQUIRES (all): mutex_
  std::shared_ptr<UcxConnection> take_line(const std::string& address);  // null: there is none
  std::shared_ptr<UcxConnection> open_line(const std::string& address);
  bool open_endpoint(UcxConnection& connection);
  void give_line(std::shared_ptr<UcxConnection> connection);
  bool drain();  // false: there is more to come
  bool outlives_idling(UcxConnection& connection);
  void cut(UcxConnection& connection);
  void close(UcxConnection& connection);
  bool is_lent(Range range) const;
  std::vector<Copy> within_regions(std::span<const Copy> copies) const;
  void* key_of(UcxConnection& connection, const std::string& packed);
  // Begin to read the first of them; how many.
  size_t post(Reading& reading, std::span<const Copy> copies);
  size_t ask(UcxConnection& connection, std::span<const Copy> copies);
  static void posted_done(void* request, int8_t status, void* of);  // of a line
  static void read_done(void* request, int8_t status, void* of);    // of a reading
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
  void* server_ = nullptr;      // a worker, by which others read here
  void* reader_ = nullptr;      // the worker that reads all peers of an RDMA NIC; else null
  int wake_ = -1;               // the server's descriptor
  std::atomic<int> wanted_{0};  // who waits for the mutex
  std::mutex mutex_;            // around every call of the library
  bool stopping_ = false;
  std::multiset<std::pair<uint64_t, uint64_t>> lent_;  // what others may read: begin, bytes
  size_t answering_ = 0;                               // answers that have not left
  std::deque<std::shared_ptr<UcxConnection>>
      connections_;  // idle or shared, the last used at the end
  std::vector<std::unique_ptr<StagingBuffer>> passages_;
  std::vector<StagingBuffer*> idle_;
  size_t num_workers_ = 0;  // that lines have of their own
  std::thread thread_;
};

}  // namespace kvstore
