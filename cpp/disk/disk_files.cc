#include "disk/disk_files.h"

#include <fcntl.h>
#include <sys/file.h>
#include <sys/stat.h>
#include <sys/statvfs.h>
#include <unistd.h>

#include <algorithm>
#include <bit>
#include <cerrno>
#include <cstring>
#include <thread>

#include "disk/disk_queue.h"
#include "values/crc32c.h"
#include "values/system.h"

namespace kvstore {
namespace {

constexpr char kMagic[16] = "kvstore blocks";
constexpr uint32_t kFormat = 1;
constexpr Nanos kLockPatience = 2'000 * kMillisecond;
constexpr uint64_t kFirstRegion = uint64_t{1} << 20;  // the header has room to grow
constexpr uint64_t kRegionsWanted = 64;               // in a small file; larger ones have more

struct Header {
  char magic[16];
  uint32_t format;
  uint32_t checksum;  // of all of it, this being zero
  Id id;
  uint32_t file;  // of so many
  uint32_t num_files;
  uint64_t region_bytes;
  uint64_t num_regions;
  uint64_t number;
};

uint32_t checksum_of(Header header) {
  header.checksum = 0;
  return crc32c(0, &header, sizeof header);
}

std::string mib(uint64_t bytes) { return std::to_string(bytes >> 20) + " MiB"; }

// It begins neither as ours do, nor with the zeros of one whose header was never written.
bool is_foreign(int descriptor) {
  const DiskMemory memory(kDiskAlign);
  const std::span<uint8_t> page = memory.bytes();
  std::ranges::fill(page, uint8_t{0});
  return pread(descriptor, page.data(), kDiskAlign, 0) > 0 &&
         memcmp(page.data(), kMagic, sizeof kMagic) != 0 && std::ranges::max(page) != 0;
}

uint64_t region_bytes_of(uint64_t file_bytes) {
  return std::clamp(std::bit_floor(file_bytes / kRegionsWanted), kRegionBytesMin, kRegionBytesMax);
}

}  // namespace

std::unique_ptr<DiskFiles> DiskFiles::open(const std::vector<std::string>& folders, uint64_t bytes,
                                           std::string* error) {
  if (bytes < kDiskBytesMin) {
    *error = "an SSD tier of less than " + mib(kDiskBytesMin);
    return nullptr;
  }
  std::unique_ptr<DiskFiles> files(new DiskFiles());
  files->region_bytes_ = region_bytes_of(bytes);
  const uint64_t in_one = (bytes - kFirstRegion) / files->region_bytes_;
  files->num_regions_ =
      static_cast<uint32_t>(std::min<uint64_t>(in_one * folders.size(), 1U << 30));
  for (const std::string& folder : folders) {
    if (!files->open_file(folder, bytes, error)) return nullptr;
  }
  error->clear();
  if (files->read_headers(error)) return files;
  if (!error->empty()) return nullptr;
  files->id_ = random_id();
  files->number_ = 0;
  for (size_t file = 0; file < files->files_.size(); ++file) {
    const int failed = files->write_header(file, 0);
    if (failed == 0) continue;
    *error = files->files_[file].path + ": cannot be written: " + errno_text(failed);
    return nullptr;
  }
  return files;
}

DiskFiles::~DiskFiles() {
  unlock();
  for (const File& file : files_) close(file.descriptor);
}

// Not by closing alone: a forked child has the descriptor, and with it the lock.
void DiskFiles::unlock() {
  for (const File& file : files_) flock(file.descriptor, LOCK_UN);
}

bool DiskFiles::open_file(const std::string& folder, uint64_t bytes, std::string* error) {
  if (mkdir(folder.c_str(), 0700) != 0 && errno != EEXIST) {
    *error = folder + ": cannot be made: " + errno_text(errno);
    return false;
  }
  File& file = files_.emplace_back();
  file.path = folder + "/blocks";
  constexpr int kFlags = O_RDWR | O_CREAT | O_CLOEXEC | O_NOFOLLOW;
  file.descriptor = ::open(file.path.c_str(), kFlags | O_DIRECT, 0600);
  if (file.descriptor < 0 && errno == EINVAL) {  // a file system without it
    direct_ = false;
    file.descriptor = ::open(file.path.c_str(), kFlags, 0600);
  }
  if (file.descriptor < 0) {
    *error = file.path + ": cannot be opened: " + errno_text(errno);
    return false;
  }
  // The kernel may still be closing what a killed owner had in flight.
  const Nanos until = monotonic_now() + kLockPatience;
  while (flock(file.descriptor, LOCK_EX | LOCK_NB) != 0) {
    std::this_thread::sleep_for(std::chrono::milliseconds(10));
    if (monotonic_now() < until) continue;
    *error = file.path + " is in use by another store; stop it, or name another folder";
    return false;
  }
  struct stat found {};
  if (fstat(file.descriptor, &found) == 0 && static_cast<uint64_t>(found.st_size) != bytes &&
      is_foreign(file.descriptor)) {
    *error = file.path + " is not a store's file; move it away, or name another folder";
    return false;
  }
  if (static_cast<uint64_t>(found.st_size) > bytes &&
      ftruncate(file.descriptor, static_cast<off_t>(bytes)) != 0) {
    *error = file.path + ": cannot be made shorter: " + errno_text(errno);
    return false;
  }
  // Asked first: some file systems give all they have before they find that it does not suffice.
  struct statvfs disk {};
  const uint64_t had = static_cast<uint64_t>(found.st_blocks) * 512;
  const bool fits =
      fstatvfs(file.descriptor, &disk) != 0 || disk.f_bavail * disk.f_frsize + had >= bytes;
  const int failed = fits ? posix_fallocate(file.descriptor, 0, static_cast<off_t>(bytes)) : ENOSPC;
  if (failed == 0) return true;
  *error = file.path + ": no room for " + mib(bytes) + ": " + errno_text(failed) +
           "; give a smaller capacity, or another disk";
  if (ftruncate(file.descriptor, found.st_size) != 0) *error += "; the file keeps what it got";
  return false;
}

// False: at least one does not belong to the others, or is cut otherwise; with an `error`, they
// are not to begin anew.
bool DiskFiles::read_headers(std::string* error) {
  const DiskMemory memory(kDiskAlign);
  std::string moved;
  for (size_t file = 0; file < files_.size(); ++file) {
    Header header;
    if (pread(files_[file].descriptor, memory.bytes().data(), kDiskAlign, 0) != kDiskAlign)
      return false;
    memcpy(&header, memory.bytes().data(), sizeof header);
    const bool ours = memcmp(header.magic, kMagic, sizeof kMagic) == 0 &&
                      header.format == kFormat && header.checksum == checksum_of(header) &&
                      header.num_files == files_.size() && header.region_bytes == region_bytes_ &&
                      header.num_regions == num_regions_;
    if (!ours || (file > 0 && header.id != id_)) return false;
    id_ = header.id;
    if (file == 0) number_ = header.number;
    if (header.file != file && moved.empty())
      moved = files_[file].path + " was of folder number " + std::to_string(header.file + 1) +
              "; name the folders in the order they had, or empty them";
  }
  *error = moved;
  return moved.empty();
}

int DiskFiles::write_header(size_t file, uint64_t number) {
  Header header{};
  memcpy(header.magic, kMagic, sizeof kMagic);
  header.format = kFormat;
  header.id = id_;
  header.file = static_cast<uint32_t>(file);
  header.num_files = static_cast<uint32_t>(files_.size());
  header.region_bytes = region_bytes_;
  header.num_regions = num_regions_;
  header.number = number;
  header.checksum = checksum_of(header);
  const DiskMemory memory(kDiskAlign);
  memset(memory.bytes().data(), 0, kDiskAlign);
  memcpy(memory.bytes().data(), &header, sizeof header);
  const int descriptor = files_[file].descriptor;
  const ssize_t written = pwrite(descriptor, memory.bytes().data(), kDiskAlign, 0);
  if (written != kDiskAlign) return written < 0 ? errno : EIO;
  return fdatasync(descriptor) == 0 ? 0 : errno;
}

std::vector<DiskFiles::Place> DiskFiles::spare_pages() const {
  std::vector<Place> pages;
  pages.reserve(files_.size());
  for (const File& file : files_) pages.push_back({file.descriptor, kDiskAlign});
  return pages;
}

int DiskFiles::write_number(uint64_t number) {
  const std::lock_guard lock(number_mutex_);
  if (number <= number_) return 0;
  const int error = write_header(0, number);
  if (error == 0) number_ = number;
  return error;
}

DiskFiles::Place DiskFiles::region(uint32_t number) const {
  const auto in_turn = static_cast<uint32_t>(files_.size());
  return {files_[number % in_turn].descriptor, kFirstRegion + number / in_turn * region_bytes_};
}

}  // namespace kvstore
