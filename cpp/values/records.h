// The functions in this file serialize plain values into a byte string and read them back. The SSD
// journal and the warm restart manifest use this format.
#pragma once

#include <cstdint>
#include <cstring>
#include <string>
#include <string_view>
#include <type_traits>

namespace kvstore {

template <class Value>
void append_value(std::string* bytes, const Value& value) {
  static_assert(std::is_trivially_copyable_v<Value>);
  bytes->append(reinterpret_cast<const char*>(&value), sizeof value);
}

// Appends a vector or string as a 32-bit element count, followed by the elements.
template <class List>
void append_list(std::string* bytes, const List& list) {
  append_value(bytes, static_cast<uint32_t>(list.size()));
  bytes->append(reinterpret_cast<const char*>(list.data()), list.size() * sizeof list[0]);
}

class RecordReader {
 public:
  explicit RecordReader(std::string_view bytes) : left_(bytes) {}
  template <class Value>
  bool read(Value* value) {
    if (left_.size() < sizeof *value) return false;
    memcpy(value, left_.data(), sizeof *value);
    left_.remove_prefix(sizeof *value);
    return true;
  }
  template <class List>
  bool read_list(List* list) {
    uint32_t count = 0;
    if (!read(&count) || left_.size() / sizeof(*list)[0] < count) return false;
    list->resize(count);
    const size_t bytes = count * sizeof(*list)[0];
    if (bytes > 0) memcpy(&(*list)[0], left_.data(), bytes);
    left_.remove_prefix(bytes);
    return true;
  }
  bool done() const { return left_.empty(); }

 private:
  std::string_view left_;
};

}  // namespace kvstore
