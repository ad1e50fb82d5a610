// DiskFile is the preallocated file that holds the blocks of one disk of the SSD tier.
//
// A separate journal lists the blocks in this file. Loading an outdated journal would bring deleted
// blocks back. To detect that, the file's header records which journal transaction last deleted a
// block.
//
// Threads: after open() and reinitialize(), only the file header changes, and a mutex guards it.
// Ownership: the object owns the file descriptor, and the lock that keeps other kvstore instances
// from using the file. A forked child inherits neither.
#pragma once

#include <cstdint>
#include <memory>
#include <mutex>
#include <string>

#include "values/types.h"

namespace kvstore {

inline constexpr uint64_t kRegionBytesMax = uint64_t{64} << 20;
inline constexpr uint64_t kRegionBytesMin = uint64_t{1} << 20;
inline constexpr uint64_t kDiskBytesMin = 16 * kRegionBytesMin;

class DiskFile {
 public:
  struct Failure {
    std::string why;  // This error message is written for the operator.
    // `of_device` is true for a disk or file system error. It is false for a configuration error,
    // such as a folder that another kvstore instance is using.
    bool of_device = false;
    bool is_dead = false;  // `is_dead` is true if the disk is broken, rather than full or missing.
  };
  static std::unique_ptr<DiskFile> open(const std::string& folder, uint64_t bytes,
                                        Failure* failure);
  ~DiskFile();
  DiskFile(const DiskFile&) = delete;
  DiskFile& operator=(const DiskFile&) = delete;

  // This struct holds the file header that was read at startup.
  struct Found {
    Id id;
    // The next two fields exist because kvstore 0.1 spread one SSD tier over several files.
    uint32_t file = 0;
    uint32_t num_files = 1;
    uint64_t region_bytes = 0;
    uint64_t num_regions = 0;
    uint64_t number = 0;
  };
  const Found& found() const { return found_; }
  const Id& id() const { return id_; }
  bool direct() const { return direct_; }  // Returns whether I/O uses O_DIRECT.
  uint64_t region_bytes() const { return region_bytes_; }
  uint32_t num_regions() const { return num_regions_; }
  int descriptor() const { return descriptor_; }
  uint64_t offset_of(uint32_t region) const;
  // Returns the offset of an unused page, which health probes write to.
  static uint64_t spare_page();
  void unlock() const;
  // The next four methods return 0 on success, or an errno value.
  //
  // Gives the file a new random id, which invalidates all existing journals for this file.
  int reinitialize();
  // Makes the next startup discard all blocks in this file, by overwriting the id in its header.
  int void_header();
  // Records in the file header that the journal has reached transaction `number`. After a restart,
  // a journal that ends before that transaction is rejected as outdated.
  int record_transaction(uint64_t number);
  int sync() const;

 private:
  DiskFile() = default;
  bool open_locked(const std::string& folder, Failure* failure);
  bool allocate(uint64_t bytes, Failure* failure);
  bool read_header();
  int write_header(const Id& id, uint64_t number);

  std::string path_;
  int descriptor_ = -1;
  Found found_;
  Id id_;
  std::mutex number_mutex_;  // The mutex guards number_ once open() has returned.
  uint64_t number_ = 0;
  uint64_t region_bytes_ = 0;
  uint32_t num_regions_ = 0;
  bool direct_ = true;
};

}  // namespace kvstore
