#include "disk/disk_file.h"

#include <fcntl.h>
#include <pthread.h>
#include <sys/file.h>
#include <sys/stat.h>
#include <sys/statvfs.h>
#include <unistd.h>

#include <algorithm>
#include <bit>
#include <cerrno>
#include <cstring>
#include <set>
#include <thread>

#include "disk/disk_queue.h"
#include "values/crc32c.h"
#include "values/system.h"

namespace kvstore {
namespace {

constexpr char kMagic[16] = "kvstore blocks";
constexpr uint32_t kFormat = 1;
constexpr Nanos kLockTimeout = 2'000 * kMillisecond;
// Block data starts 1 MiB into the file, which leaves room for the header to grow.
constexpr uint64_t kFirstRegion = uint64_t{1} << 20;
// The data file is divided into equal regions. Aim for this many, within the limits on a region's
// size.
constexpr uint64_t kRegionsWanted = 64;

struct Header {
  char magic[16];
  uint32_t format;
  uint32_t checksum;  // The CRC32C covers the whole header, with this field set to zero.
  Id id;
  // kvstore 0.1 spread one SSD tier over `num_files` files. `file` is this file's index among them.
  uint32_t file;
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

// Returns whether the file belongs to another program. A kvstore file starts with the magic string,
// or with zeros if its header was never written.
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

// A forked child inherits its parent's file locks, and could hold them after the parent dies. To
// prevent that, the child closes the SSD tier's data files.
std::mutex locked_mutex;
// Returns the descriptors of all data files that this process has locked. The set is never
// destroyed, so it stays usable during exit.
// REQUIRES: locked_mutex is held.
std::set<int>& locked_files() {
  static auto* const files = new std::set<int>();
  return *files;
}

void close_files_in_child() {
  for (const int descriptor : locked_files()) close(descriptor);
  locked_files().clear();
  locked_mutex.unlock();
}

int open_for_this_process(const std::string& path, int flags) {
  static const int registered = pthread_atfork([] { locked_mutex.lock(); },
                                               [] { locked_mutex.unlock(); }, close_files_in_child);
  static_cast<void>(registered);
  const int descriptor =
      ::open(path.c_str(), flags | O_RDWR | O_CREAT | O_CLOEXEC | O_NOFOLLOW, 0600);
  if (descriptor < 0) return descriptor;
  const std::lock_guard lock(locked_mutex);
  locked_files().insert(descriptor);
  return descriptor;
}

bool failed(DiskFile::Failure* failure, std::string why) {
  *failure = {std::move(why)};
  return false;
}

bool device_failed(DiskFile::Failure* failure, const std::string& what, int error) {
  constexpr int kDead[] = {EIO, EROFS, ENXIO, ENODEV, EUCLEAN, ESHUTDOWN};
  *failure = {what + ": " + errno_text(error), true, std::ranges::count(kDead, error) > 0};
  return false;
}

}  // namespace

std::unique_ptr<DiskFile> DiskFile::open(const std::string& folder, uint64_t bytes,
                                         Failure* failure) {
  if (bytes < kDiskBytesMin) {
    *failure = {"the SSD capacity is less than the minimum of " + mib(kDiskBytesMin)};
    return nullptr;
  }
  std::unique_ptr<DiskFile> file(new DiskFile());
  file->region_bytes_ = region_bytes_of(bytes);
  file->num_regions_ = static_cast<uint32_t>(
      std::min<uint64_t>((bytes - kFirstRegion) / file->region_bytes_, 1U << 30));
  if (!file->open_locked(folder, failure) || !file->allocate(bytes, failure)) return nullptr;
  if (file->read_header()) return file;
  int error = file->reinitialize();
  if (error == EINVAL && file->direct_) {
    // Some file systems accept O_DIRECT in open(), and reject it only at the first I/O.
    file->direct_ = false;
    fcntl(file->descriptor_, F_SETFL, fcntl(file->descriptor_, F_GETFL) & ~O_DIRECT);
    if (file->read_header()) return file;
    error = file->reinitialize();
  }
  if (error != 0) {
    device_failed(failure, file->path_ + ": cannot be written", error);
    return nullptr;
  }
  file->found_ = {file->id_, 0, 1, file->region_bytes_, file->num_regions_, 0};
  return file;
}

DiskFile::~DiskFile() {
  if (descriptor_ < 0) return;
  {
    const std::lock_guard lock(locked_mutex);
    // In a forked child, the fork handler has already closed the descriptor.
    if (locked_files().erase(descriptor_) == 0) return;
  }
  unlock();
  close(descriptor_);
}

void DiskFile::unlock() const { flock(descriptor_, LOCK_UN); }

bool DiskFile::open_locked(const std::string& folder, Failure* failure) {
  if (mkdir(folder.c_str(), 0700) != 0 && errno != EEXIST)
    return device_failed(failure, folder + ": cannot be made", errno);
  path_ = folder + "/blocks";
  descriptor_ = open_for_this_process(path_, O_DIRECT);
  if (descriptor_ < 0 && errno == EINVAL) {  // The file system does not support O_DIRECT.
    direct_ = false;
    descriptor_ = open_for_this_process(path_, 0);
  }
  if (descriptor_ < 0) return device_failed(failure, path_ + ": cannot be opened", errno);
  // A process that was just killed keeps its file lock until its pending I/O finishes, so retry for
  // a while.
  const Nanos until = monotonic_now() + kLockTimeout;
  while (flock(descriptor_, LOCK_EX | LOCK_NB) != 0) {
    if (errno != EWOULDBLOCK && errno != EINTR)
      return device_failed(failure, path_ + ": its file system cannot lock it", errno);
    if (monotonic_now() >= until) {
      return failed(failure,
                    path_ + " is in use by another store; stop it, or name another folder");
    }
    std::this_thread::sleep_for(std::chrono::milliseconds(10));
  }
  return true;
}

bool DiskFile::allocate(uint64_t bytes, Failure* failure) {
  struct stat found{};
  if (fstat(descriptor_, &found) != 0)
    return device_failed(failure, path_ + ": cannot be read", errno);
  const auto size = static_cast<off_t>(bytes);
  if (found.st_size != size && is_foreign(descriptor_))
    return failed(failure, path_ + " is not a store's file; move it away, or name another folder");
  if (found.st_size > size && ftruncate(descriptor_, size) != 0)
    return device_failed(failure, path_ + ": cannot be truncated", errno);
  // Free space is checked before fallocate(), which on some file systems fills the whole disk
  // before it fails. The check is skipped if the file system reports no size.
  struct statvfs disk{};
  const uint64_t had = static_cast<uint64_t>(found.st_blocks) * 512;
  const bool fits = fstatvfs(descriptor_, &disk) != 0 || disk.f_blocks == 0 ||
                    disk.f_bavail * disk.f_frsize + had >= bytes;
  int error = ENOSPC;
  if (fits) error = fallocate(descriptor_, 0, 0, size) == 0 ? 0 : errno;
  // A file system without fallocate() gets a sparse file instead.
  if (error == EOPNOTSUPP) error = ftruncate(descriptor_, size) == 0 ? 0 : errno;
  if (error == 0) return true;
  const bool full = error == ENOSPC || error == EDQUOT || error == EFBIG;
  device_failed(failure, path_ + (full ? ": no room for " : ": cannot get ") + mib(bytes), error);
  if (full) failure->why += "; give a smaller capacity, or another disk";
  if (ftruncate(descriptor_, found.st_size) != 0)
    failure->why += "; the partly allocated space could not be freed";
  return false;
}

bool DiskFile::read_header() {
  const DiskMemory memory(kDiskAlign);
  if (pread(descriptor_, memory.bytes().data(), kDiskAlign, 0) != kDiskAlign) return false;
  Header header;
  memcpy(&header, memory.bytes().data(), sizeof header);
  if (memcmp(header.magic, kMagic, sizeof kMagic) != 0 || header.format != kFormat ||
      header.checksum != checksum_of(header) || header.file >= header.num_files)
    return false;
  found_ = {header.id,           header.file,        header.num_files,
            header.region_bytes, header.num_regions, header.number};
  id_ = header.file == 0 ? header.id : random_id();
  number_ = header.number;
  return true;
}

int DiskFile::write_header(const Id& id, uint64_t number) {
  Header header{};
  memcpy(header.magic, kMagic, sizeof kMagic);
  header.format = kFormat;
  header.id = id;
  header.num_files = 1;
  header.region_bytes = region_bytes_;
  header.num_regions = num_regions_;
  header.number = number;
  header.checksum = checksum_of(header);
  const DiskMemory memory(kDiskAlign);
  memset(memory.bytes().data(), 0, kDiskAlign);
  memcpy(memory.bytes().data(), &header, sizeof header);
  const ssize_t written = pwrite(descriptor_, memory.bytes().data(), kDiskAlign, 0);
  if (written != kDiskAlign) return written < 0 ? errno : EIO;
  return sync();
}

int DiskFile::sync() const { return fdatasync(descriptor_) == 0 ? 0 : errno; }

int DiskFile::reinitialize() {
  id_ = random_id();
  return write_header(id_, number_);
}

int DiskFile::void_header() {
  const std::lock_guard lock(number_mutex_);
  return write_header(random_id(), number_);
}

int DiskFile::record_transaction(uint64_t number) {
  const std::lock_guard lock(number_mutex_);
  if (number <= number_) return 0;
  const int error = write_header(id_, number);
  if (error == 0) number_ = number;
  return error;
}

uint64_t DiskFile::offset_of(uint32_t region) const {
  return kFirstRegion + region * region_bytes_;
}

uint64_t DiskFile::spare_page() { return kDiskAlign; }

}  // namespace kvstore
