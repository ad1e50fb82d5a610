// Provides temporary folders for an SSD tier, and disks with fault injection.
#pragma once

#include <doctest/doctest.h>

#include <atomic>
#include <cerrno>
#include <filesystem>
#include <functional>
#include <memory>
#include <mutex>
#include <random>
#include <string>
#include <utility>
#include <vector>

#include "disk/disks.h"

namespace kvstore {

struct DiskFolder {
  DiskFolder()
      : path(std::filesystem::temp_directory_path() /
             ("kvstore-disk-" + std::to_string(std::random_device()()))) {}
  ~DiskFolder() { std::filesystem::remove_all(path); }
  DiskFolder(const DiskFolder&) = delete;
  DiskFolder& operator=(const DiskFolder&) = delete;
  const std::filesystem::path path;
};

inline std::unique_ptr<Disks> open_disks(const DiskFolder& folder, uint64_t bytes,
                                         bool io_uring = false,
                                         std::unique_ptr<DiskQueue> queue = nullptr,
                                         bool journal = false) {
  std::string error;
  auto disks =
      Disks::open({{folder.path.string()}, bytes, io_uring, journal}, &error, std::move(queue));
  REQUIRE_MESSAGE(disks != nullptr, error);
  return disks;
}

// A test sets these flags to make a disk fail or hang.
struct DiskFaults {
  std::atomic<bool> writes_fail{false};
  std::atomic<bool> reads_fail{false};
  std::atomic<bool> hangs{false};  // While this is set, requests queue up in `waiting`.
  // `on_request` sees each request first, with `mutex` held. Set it before the disk opens.
  std::function<void(const DiskRequest&)> on_request;
  std::mutex mutex;
  std::vector<DiskRequest> waiting;  // `mutex` guards this queue.
};

class FaultyQueue final : public DiskQueue {
 public:
  explicit FaultyQueue(std::shared_ptr<DiskFaults> faults)
      : faults_(std::move(faults)), real_(open_thread_queue()) {}
  const char* name() const override { return "faulty"; }
  void start(std::vector<DiskRequest> requests) override {
    std::vector<DiskRequest> passed;
    for (DiskRequest& request : requests) {
      if (faults_->on_request) {
        const std::lock_guard lock(faults_->mutex);
        faults_->on_request(request);
      }
      if (faults_->hangs) {
        const std::lock_guard lock(faults_->mutex);
        faults_->waiting.push_back(std::move(request));
      } else if (request.write ? faults_->writes_fail : faults_->reads_fail) {
        std::thread([done = std::move(request.done)] { done(EIO); }).detach();
      } else {
        passed.push_back(std::move(request));
      }
    }
    real_->start(std::move(passed));
  }
  void go_on() {
    faults_->hangs = false;
    const std::lock_guard lock(faults_->mutex);
    real_->start(std::exchange(faults_->waiting, {}));
  }

 private:
  const std::shared_ptr<DiskFaults> faults_;
  const std::unique_ptr<DiskQueue> real_;
};

}  // namespace kvstore
