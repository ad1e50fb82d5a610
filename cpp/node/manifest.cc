#include "node/manifest.h"

#include <fcntl.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <unistd.h>

#include <atomic>

#include "values/crc32c.h"
#include "values/system.h"

namespace kvstore {
namespace {

constexpr uint64_t kManifestMagic = 0x316C'6F6F'7076'6B00;
constexpr uint32_t kManifestFormat = 1;

// Every version of the manifest format must begin with `magic`, `format` and `claimed`.
struct ManifestStart {
  uint64_t magic = kManifestMagic;
  uint32_t format = kManifestFormat;
  uint32_t claimed = 0;
  uint64_t bytes = 0;  // Counts the bytes that follow this struct.
  uint64_t checksum = 0;
};

struct flock byte_lock(short type, uint64_t number) {
  struct flock lock{};
  lock.l_type = type;
  lock.l_whence = SEEK_SET;
  lock.l_start = static_cast<off_t>(number);
  lock.l_len = 1;
  return lock;
}

}  // namespace

ManifestWriter::ManifestWriter(const ManifestHead& head)
    : file_(memfd_create("kvstore-manifest", MFD_CLOEXEC | MFD_ALLOW_SEALING)),
      error_(file_ ? 0 : errno) {
  append_value(&buffer_, head);
}

void ManifestWriter::flush() {
  checksum_ = crc32c(checksum_, buffer_.data(), buffer_.size());
  for (std::string_view left = buffer_; !left.empty() && error_ == 0;) {
    const ssize_t written = pwrite(file_.fd(), left.data(), left.size(),
                                   static_cast<off_t>(sizeof(ManifestStart) + bytes_));
    if (written < 0 && errno != EINTR) error_ = errno;
    left.remove_prefix(static_cast<size_t>(std::max<ssize_t>(0, written)));
    bytes_ += static_cast<uint64_t>(std::max<ssize_t>(0, written));
  }
  buffer_.clear();
}

Descriptor ManifestWriter::finish(std::string* error) {
  flush();
  const ManifestStart start{.bytes = bytes_, .checksum = checksum_};
  if (error_ == 0 && (pwrite(file_.fd(), &start, sizeof start, 0) < 0 ||
                      fcntl(file_.fd(), F_ADD_SEALS, F_SEAL_SHRINK | F_SEAL_GROW) != 0))
    error_ = errno;
  if (error_ == 0) return std::move(file_);
  *error = "cannot write the pool's manifest: " + errno_text(error_);
  return {};
}

std::unique_ptr<Manifest> Manifest::claim(const Descriptor& file, std::string* why) {
  *why = "its manifest is damaged";
  struct stat found{};
  if (fstat(file.fd(), &found) != 0) return nullptr;
  const auto bytes = static_cast<uint64_t>(found.st_size);
  if (bytes < sizeof(ManifestStart)) return nullptr;
  void* const mapped = mmap(nullptr, bytes, PROT_READ | PROT_WRITE, MAP_SHARED, file.fd(), 0);
  if (mapped == MAP_FAILED) {
    *why = "its manifest cannot be mapped: " + errno_text(errno);
    return nullptr;
  }
  std::unique_ptr<Manifest> manifest(new Manifest(static_cast<char*>(mapped), bytes));
  auto& start = *static_cast<ManifestStart*>(mapped);
  const char* const body = manifest->mapped_ + sizeof start;
  if (start.magic != kManifestMagic) return nullptr;
  if (std::atomic_ref(start.claimed).exchange(1) != 0) {
    *why = "another process has had it since";
  } else if (start.format != kManifestFormat) {
    *why = "its format is " + std::to_string(start.format) + ", not " +
           std::to_string(kManifestFormat);
  } else if (start.bytes == bytes - sizeof start && start.bytes >= sizeof(ManifestHead) &&
             start.checksum == crc32c(0, body, start.bytes)) {
    memcpy(&manifest->head_, body, sizeof(ManifestHead));
    return manifest;
  }
  return nullptr;
}

Manifest::~Manifest() { munmap(mapped_, bytes_); }

Manifest::Cursor Manifest::records() const {
  return Cursor(
      std::string_view(mapped_, bytes_).substr(sizeof(ManifestStart) + sizeof(ManifestHead)));
}

uint64_t inode_of(int fd) {
  struct stat found{};
  return fstat(fd, &found) == 0 ? found.st_ino : 0;
}

Descriptor open_with_lock(int data_fd, uint64_t lock) {
  const std::string path = "/proc/self/fd/" + std::to_string(data_fd);
  Descriptor file(::open(path.c_str(), O_RDWR | O_CLOEXEC));
  struct flock wanted = byte_lock(F_RDLCK, lock);
  return file && fcntl(file.fd(), F_OFD_SETLK, &wanted) == 0 ? std::move(file) : Descriptor();
}

bool is_locked(int data_fd, uint64_t lock) {
  struct flock asked = byte_lock(F_WRLCK, lock);
  return fcntl(data_fd, F_OFD_GETLK, &asked) != 0 || asked.l_type != F_UNLCK;
}

}  // namespace kvstore
