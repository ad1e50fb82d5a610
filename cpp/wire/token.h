// Token holds a cluster's secret, which may be rotated while connections are being authenticated.
// The class is thread-safe, and all copies of a Token share one value.
#pragma once

#include <atomic>
#include <cstdint>
#include <memory>
#include <mutex>
#include <optional>
#include <string>
#include <utility>

namespace kvstore {

class Token {
 public:
  struct Secrets {
    std::string current;  // `current` is the cluster's secret, or empty if none is configured.
    // During a token rotation, the server accepts this second secret as well as the current one.
    std::optional<std::string> also;
  };

  Token() = default;
  explicit Token(std::string secret) { set({std::move(secret), std::nullopt}); }

  Secrets get() const {
    const std::lock_guard lock(shared_->mutex);
    return shared_->secrets;
  }
  void set(Secrets secrets) {
    const std::lock_guard lock(shared_->mutex);
    shared_->secrets = std::move(secrets);
    shared_->changes.fetch_add(1);
  }
  uint64_t changes() const { return shared_->changes.load(); }

 private:
  struct Shared {
    std::mutex mutex;
    Secrets secrets;  // Guarded by mutex.
    std::atomic<uint64_t> changes{0};
  };
  std::shared_ptr<Shared> shared_ = std::make_shared<Shared>();
};

}  // namespace kvstore
