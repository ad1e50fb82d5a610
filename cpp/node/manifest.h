// Before a warm restart, the node describes its DRAM pool in a file called the manifest. The next
// process reads that file to take over the pool (docs/restarts.md).
// Threads: each object is used by one thread at a time.
#pragma once

#include "memory/pool.h"
#include "values/records.h"
#include "wire/sockets.h"
#include "wire/wire_tenants.h"

namespace kvstore {

// A manifest consists of this header, `num_namespaces` ManifestNamespace records, `num_holds`
// ManifestHold records, the blocks (oldest first), a ManifestBlocksEnd, and ManifestSoftPin records.
// Before version 0.6, a manifest ended with its blocks.
struct ManifestHead {
  uint64_t data_inode = 0;
  uint64_t dram_bytes = 0;  // Holds the configured pool size, before any rounding.
  uint64_t pool_id = 0;
  uint64_t next_batch = 0;
  Nanos written = 0, expires = 0;
  uint32_t in_cluster = 0, populated_frames = 0, num_namespaces = 0, num_holds = 0;
};

struct ManifestNamespace {
  std::string digest;
  uint32_t version = 0;
  wire::Label label;
  bool fields(auto& c) {
    return c.list(digest) && c(version) && c.list(label.tenant) && c.list(label.model);
  }
};

// After a warm restart, old clients may still be using a slot. This record lists the file locks
// that those clients hold. The slot must not be reused until all the locks are released.
struct ManifestHold {
  Pool::Place place;
  std::vector<uint64_t> locks;
  bool fields(auto& c) {
    return c(place.size_class) && c(place.length) && c.list(place.extents) && c.list(locks);
  }
};

struct ManifestBlock {
  Pool::Place place;
  BlockKey key;
  uint32_t name_space = 0;  // `name_space` is an index into the manifest's list of namespaces.
  uint64_t part_bytes = 0;
  Stamp stamp = 0;
  uint8_t replicas = 1, flags = 0;
  static constexpr uint8_t kKept = 1, kHotCopy = 2, kReused = 4;
  Checksums parts;
  std::string text;
  bool fields(auto& c) {
    return c(place.size_class) && c(place.length) && c.list(place.extents) && c(key) &&
           c(name_space) && c(part_bytes) && c(stamp) && c(replicas) && c(flags) && c.list(parts) &&
           c.list(text);
  }
};

// This record begins like a block with an impossible number of extents. Every version's reader stops
// at such a block, and has then consumed exactly this record.
struct ManifestBlocksEnd {
  Pool::Place place;
  uint32_t num_extents = UINT32_MAX;
  bool fields(auto& c) { return c(place.size_class) && c(place.length) && c(num_extents); }
};

struct ManifestSoftPin {
  uint64_t offset = 0;  // The block's first extent begins at this offset in the pool.
  Nanos deadline = 0;
  bool fields(auto& c) { return c(offset) && c(deadline); }
};

class ManifestWriter {
 public:
  explicit ManifestWriter(const ManifestHead& head);
  void add(auto& record) {
    record.fields(*this);
    if (buffer_.size() >= kFlushBytes) flush();
  }
  // Returns the finished file. On failure, returns an empty descriptor and sets `*error`.
  Descriptor finish(std::string* error);

  bool operator()(const auto& value) { return append_value(&buffer_, value), true; }
  bool list(const auto& items) { return append_list(&buffer_, items), true; }

 private:
  static constexpr size_t kFlushBytes = 1 << 20;
  void flush();
  Descriptor file_;
  std::string buffer_;
  uint64_t bytes_ = 0;
  uint32_t checksum_ = 0;
  int error_ = 0;
};

class Manifest {
 public:
  // Opens and validates a manifest, or returns null and sets `*why`. A manifest can be claimed only
  // once, because the claiming process goes on to modify the pool.
  static std::unique_ptr<Manifest> claim(const Descriptor& file, std::string* why);
  ~Manifest();
  Manifest(const Manifest&) = delete;
  Manifest& operator=(const Manifest&) = delete;
  const ManifestHead& head() const { return head_; }

  // A Cursor reads the records after the header. A copy of it continues from the same position.
  class Cursor {
   public:
    explicit Cursor(std::string_view bytes) : reader_(bytes) {}
    bool next(auto* record) { return record->fields(*this); }
    bool operator()(auto& value) { return reader_.read(&value); }
    bool list(auto& items) { return reader_.read_list(&items); }

   private:
    RecordReader reader_;
  };
  Cursor records() const;

 private:
  Manifest(char* mapped, uint64_t bytes) : mapped_(mapped), bytes_(bytes) {}
  char* const mapped_;
  const uint64_t bytes_;
  ManifestHead head_;
};

uint64_t inode_of(int fd);
// Reopens the pool's file for one client, and locks the byte at offset `lock`. Returns an empty
// descriptor on failure.
Descriptor open_with_lock(int data_fd, uint64_t lock);
// Each client holds a file lock for as long as it has the pool open or mapped. This function
// returns whether one such lock is still held.
bool is_locked(int data_fd, uint64_t lock);

}  // namespace kvstore
