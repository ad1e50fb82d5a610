// The file of one disk of the SSD tier, allocated whole in the folder given for it.
//
// Its header has the disk's id, the size of its regions, and the number of the journal's last change
// that made something go: an older journal would bring it back.
// Threads: everything is constant after open() and reinitialize(), but what write_number() writes.
// Owns: the descriptor, and by it the lock that keeps a second owner out. A forked child has neither.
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
    std::string why;         // a person can act on it
    bool of_device = false;  // else the folder is somebody else's
    bool is_dead = false;    // The device has failed, and is not only full or missing.
  };
  static std::unique_ptr<DiskFile> open(const std::string& folder, uint64_t bytes,
                                        Failure* failure);
  ~DiskFile();
  DiskFile(const DiskFile&) = delete;
  DiskFile& operator=(const DiskFile&) = delete;

  // Version 0.1 made one set of several files: they share an id and the journal of file 0, and take
  // the regions in turn. Now each file is a set of its own.
  struct Found {
    Id id;
    uint32_t file = 0;
    uint32_t num_files = 1;
    uint64_t region_bytes = 0;
    uint64_t num_regions = 0;
    uint64_t number = 0;
  };
  const Found& found() const { return found_; }  // the header at the start
  const Id& id() const { return id_; }
  bool direct() const { return direct_; }  // past the page cache
  uint64_t region_bytes() const { return region_bytes_; }
  uint32_t num_regions() const { return num_regions_; }
  int descriptor() const { return descriptor_; }
  uint64_t offset_of(uint32_t region) const;
  static uint64_t spare_page();  // to try the disk by
  void unlock() const;
  // These return 0, or an errno.
  int reinitialize();  // a new id, which no journal has
  int void_header();   // The file gets another identity on the disk, and keeps its own here.
  int write_number(uint64_t number);  // It only grows. The header then has today's sizes too.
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
  std::mutex number_mutex_;  // guards the next one, once it is open
  uint64_t number_ = 0;
  uint64_t region_bytes_ = 0;
  uint32_t num_regions_ = 0;
  bool direct_ = true;
};

}  // namespace kvstore
