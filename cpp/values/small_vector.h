// SmallVector stores up to N trivially copyable elements inline. This avoids per-block allocations,
// which took a sixth of the time for 4 KiB blocks. Moving a SmallVector invalidates pointers to its
// elements.
#pragma once

#include <algorithm>
#include <array>
#include <cstddef>
#include <initializer_list>
#include <iterator>
#include <memory>
#include <span>
#include <type_traits>
#include <utility>

namespace kvstore {

template <class T, size_t N>
class SmallVector {
  static_assert(std::is_trivially_copyable_v<T>);

 public:
  using value_type = T;

  SmallVector() = default;
  SmallVector(std::initializer_list<T> items) { assign(items.begin(), items.end()); }
  explicit SmallVector(std::span<const T> items) { assign(items.begin(), items.end()); }
  SmallVector(const SmallVector& other) { assign(other.begin(), other.end()); }
  SmallVector(SmallVector&& other) noexcept { *this = std::move(other); }
  SmallVector& operator=(const SmallVector& other) {
    if (this != &other) assign(other.begin(), other.end());
    return *this;
  }
  SmallVector& operator=(SmallVector&& other) noexcept {
    inline_items_ = other.inline_items_;
    heap_ = std::move(other.heap_);
    size_ = std::exchange(other.size_, 0);
    capacity_ = std::exchange(other.capacity_, N);
    return *this;
  }

  T* data() { return heap_ ? heap_.get() : inline_items_.data(); }
  const T* data() const { return heap_ ? heap_.get() : inline_items_.data(); }
  size_t size() const { return size_; }
  bool empty() const { return size_ == 0; }
  T* begin() { return data(); }
  T* end() { return data() + size_; }
  const T* begin() const { return data(); }
  const T* end() const { return data() + size_; }
  T& operator[](size_t index) { return data()[index]; }
  const T& operator[](size_t index) const { return data()[index]; }
  const T& front() const { return *data(); }
  T& back() { return data()[size_ - 1]; }
  const T& back() const { return data()[size_ - 1]; }
  bool operator==(const SmallVector& other) const { return std::ranges::equal(*this, other); }

  void reserve(size_t capacity) {
    if (capacity <= capacity_) return;
    auto larger = std::make_unique_for_overwrite<T[]>(capacity);
    std::copy_n(data(), size_, larger.get());
    heap_ = std::move(larger);
    capacity_ = capacity;
  }
  void resize(size_t size) {
    reserve(size);
    if (size > size_) std::fill_n(end(), size - size_, T{});
    size_ = size;
  }
  void push_back(T item) {
    if (size_ == capacity_) reserve(2 * capacity_);
    data()[size_++] = item;
  }
  // REQUIRES: the range is not part of this vector.
  template <std::forward_iterator Iterator>
  void assign(Iterator first, Iterator last) {
    const auto size = static_cast<size_t>(std::distance(first, last));
    size_ = 0;
    reserve(size);
    std::copy(first, last, data());
    size_ = size;
  }

 private:
  std::array<T, N> inline_items_{};
  std::unique_ptr<T[]> heap_;  // The pointer is null while the items are stored inline.
  size_t size_ = 0;
  size_t capacity_ = N;
};

// A node's block table has 64 shards, called stripes. StripeItems is a short list of the changes in
// one stripe.
template <class T>
using StripeItems = SmallVector<T, 8>;

}  // namespace kvstore
