// The files of the SSD tier: one a device, as large as it will ever be, in the folder given for it.
//
// Each begins with a header: what it belongs to, and how it is cut. The first one's has the number
// of the last change of the journal that made something go: an older journal would bring it back.
// Threads: everything is constant after open(), but what write_number() writes.
// Owns: the descriptors, and by them the locks that keep a second owner out.
#pragma once

#include <cstdint>
#include <memory>
#include <mutex>
#include <string>
#include <vector>

#include "values/types.h"

namespace kvstore {

inline constexpr uint64_t kRegionBytesMax = uint64_t{64} << 20;
inline constexpr uint64_t kRegionBytesMin = uint64_t{1} << 20;
inline constexpr uint64_t kDiskBytesMin = 16 * kRegionBytesMin;  // of one file

class DiskFiles {
 public:
  // `bytes` each. Null with a reason a person can act on. What does not fit together, or was cut in
  // another way, begins anew.
  static std::unique_ptr<DiskFiles> open(const std::vector<std::string>& folders, uint64_t bytes,
                                         std::string* error);
  ~DiskFiles();
  DiskFiles(const DiskFiles&) = delete;
  DiskFiles& operator=(const DiskFiles&) = delete;

  const Id& id() const { return id_; }         // of this set of files, since they began
  uint64_t number() const { return number_; }  // as it was found
  bool direct() const { return direct_; }      // past the page cache
  uint64_t region_bytes() const { return region_bytes_; }
  uint32_t num_regions() const { return num_regions_; }  // in all files
  struct Place {
    int file;
    uint64_t offset;
  };
  Place region(uint32_t number) const;
  std::vector<Place> spare_pages() const;  // one a file, to try the disks by
  void unlock();
  // It only grows. 0, or an errno.
  int write_number(uint64_t number);

 private:
  struct File {
    int descriptor = -1;
    std::string path;
  };
  DiskFiles() = default;
  bool open_file(const std::string& folder, uint64_t bytes, std::string* error);
  bool read_headers(std::string* error);
  int write_header(size_t file, uint64_t number);

  std::vector<File> files_;
  Id id_;
  std::mutex number_mutex_;  // guards the next one, once it is open
  uint64_t number_ = 0;
  uint64_t region_bytes_ = 0;
  uint32_t num_regions_ = 0;
  bool direct_ = true;
};

}  // namespace kvstore
