// This codec serialises wire messages (wire.h). A message lists its fields once, in fields(), for
// both encoding and decoding. Decoding is safe on untrusted input: allocations are bounded by the
// input's size, and malformed bytes yield nullopt.
#pragma once

#include <algorithm>
#include <array>
#include <bit>
#include <cstdint>
#include <cstring>
#include <optional>
#include <span>
#include <string>
#include <type_traits>
#include <utility>
#include <vector>

#include "values/status.h"
#include "values/types.h"

namespace kvstore::wire {

inline constexpr uint32_t kTextBytesMax = 64 << 10;

static_assert(std::endian::native == std::endian::little, "numbers are sent in host byte order");

class Writer {
 public:
  template <class T>
  void number(T value) {
    raw(&value, sizeof value);
  }
  void raw(const void* bytes, size_t count) {
    if (out_.size() - used_ < count) out_.resize(std::max(used_ + count + kSlack, 2 * out_.size()));
    if (count > 0) memcpy(&out_[used_], bytes, count);
    used_ += count;
  }
  std::vector<uint8_t> take() {
    out_.resize(std::exchange(used_, 0));
    return std::move(out_);
  }

 private:
  // The buffer grows by this many extra bytes, so that appending a few small fields does not
  // reallocate it again.
  static constexpr size_t kSlack = 64;
  std::vector<uint8_t> out_;
  size_t used_ = 0;
};

class Reader {
 public:
  explicit Reader(std::span<const uint8_t> bytes) : bytes_(bytes) {}
  template <class T>
  T number() {
    T value = 0;
    raw(&value, sizeof value);
    return value;
  }
  void raw(void* out, size_t count) {
    if (!ok_ || count > bytes_.size()) {
      ok_ = false;
      return;
    }
    if (count > 0) memcpy(out, bytes_.data(), count);
    bytes_ = bytes_.subspan(count);
  }
  void fail() { ok_ = false; }
  bool ok() const { return ok_; }
  bool finished() const { return ok_ && bytes_.empty(); }
  size_t left() const { return bytes_.size(); }

 private:
  std::span<const uint8_t> bytes_;
  bool ok_ = true;
};

// A Coder visits a message's fields. Coder<Writer> encodes them, and Coder<Reader> decodes them.
template <class Side>
class Coder {
 public:
  static constexpr bool kReads = std::is_same_v<Side, Reader>;
  explicit Coder(Side& side) : side_(side) {}

  template <class T>
    requires std::is_integral_v<T>
  Coder& operator()(T& value) {
    if constexpr (std::is_same_v<T, bool>) {
      uint8_t byte = value ? 1 : 0;
      (*this)(byte);
      if constexpr (kReads) {
        if (byte > 1) side_.fail();
        value = byte == 1;
      }
    } else if constexpr (kReads) {
      value = side_.template number<T>();
    } else {
      side_.number(value);
    }
    return *this;
  }
  // Encodes or decodes an enum. A decoded value must be less than `end`.
  template <class T>
    requires std::is_enum_v<T>
  Coder& operator()(T& value, std::underlying_type_t<T> end) {
    auto number = static_cast<std::underlying_type_t<T>>(value);
    (*this)(number);
    if constexpr (kReads) {
      if (number >= end) side_.fail();
      value = number < end ? static_cast<T>(number) : T{};
    }
    return *this;
  }
  template <size_t N>
  Coder& operator()(std::array<uint8_t, N>& bytes) {
    return raw(bytes.data(), N);
  }
  Coder& operator()(BlockKey& key) { return (*this)(key.bytes); }
  Coder& operator()(Id& id) { return (*this)(id.high)(id.low); }
  Coder& operator()(Extent& extent) { return (*this)(extent.offset)(extent.bytes); }
  Coder& operator()(Status& status) { return (*this)(status, static_cast<uint8_t>(kStatusCount)); }
  Coder& operator()(std::string& text, uint32_t bytes_max = kTextBytesMax) {
    if (count(text, 1, bytes_max)) raw(text.data(), text.size());
    return *this;
  }
  template <class T>
    requires requires(T& message, Coder& coder) { message.fields(coder); }
  Coder& operator()(T& message) {
    message.fields(*this);
    return *this;
  }
  // Encodes or decodes a list. `item_bytes` is the minimum encoded size of an element, so the
  // decoder can reject an impossible count before allocating memory.
  //
  // If the elements are themselves strings or lists, `item_max` limits their length.
  template <class Items, class... Max>
  Coder& list(Items& items, uint32_t items_max,
              size_t item_bytes = sizeof(typename Items::value_type), Max... item_max) {
    if (!count(items, item_bytes, items_max)) return *this;
    for (auto& item : items) {
      (*this)(item, item_max...);
      if constexpr (kReads) {
        if (!side_.ok()) break;
      }
    }
    return *this;
  }
  // A long prompt can have a million checksums, so they are copied in bulk.
  Coder& operator()(Checksums& numbers, uint32_t most) {
    if (count(numbers, sizeof(uint32_t), most))
      raw(numbers.data(), numbers.size() * sizeof(uint32_t));
    return *this;
  }
  // Keys are copied in bulk, because key lists dominate the most frequent messages.
  template <class Keys>
    requires std::is_same_v<typename Keys::value_type, BlockKey>
  Coder& list(Keys& keys) {
    if (count(keys, kKeyBytes, kBatchBlocksMax)) raw(keys.data(), keys.size() * kKeyBytes);
    return *this;
  }

 private:
  template <class Items>
  bool count(Items& items, size_t item_bytes, uint32_t items_max) {
    auto number = static_cast<uint32_t>(items.size());
    (*this)(number);
    if constexpr (kReads) {
      if (!side_.ok() || number > items_max || number > side_.left() / item_bytes) {
        side_.fail();
        return false;
      }
      items.resize(number);
    }
    return true;
  }
  Coder& raw(void* bytes, size_t count) {
    side_.raw(bytes, count);
    return *this;
  }
  Side& side_;
};

// code_wireN() encodes or decodes the fields that wire version N appends to a message, if any.
template <class Message, class Side>
void code_wire2(Message& message, Coder<Side>& coder) {
  if constexpr (requires { message.fields2(coder); }) message.fields2(coder);
}

template <class Message, class Side>
void code_wire3(Message& message, Coder<Side>& coder) {
  if constexpr (requires { message.fields3(coder); }) message.fields3(coder);
}

template <class Message, class Side>
void code_wire4(Message& message, Coder<Side>& coder) {
  if constexpr (requires { message.fields4(coder); }) message.fields4(coder);
}

template <class Message, class Side>
void code_wire5(Message& message, Coder<Side>& coder) {
  if constexpr (requires { message.fields5(coder); }) message.fields5(coder);
}

template <class Message, class Side>
void code_wire6(Message& message, Coder<Side>& coder) {
  if constexpr (requires { message.fields6(coder); }) message.fields6(coder);
}

template <class Message>
std::vector<uint8_t> encode(const Message& message, uint16_t version = 1) {
  Writer writer;
  Coder<Writer> coder(writer);
  // The cast is safe, because encoding does not modify the message.
  auto& fields = const_cast<Message&>(message);
  fields.fields(coder);
  if (version >= 2) code_wire2(fields, coder);
  if (version >= 3) code_wire3(fields, coder);
  if (version >= 4) code_wire4(fields, coder);
  if (version >= 5) code_wire5(fields, coder);
  if (version >= 6) code_wire6(fields, coder);
  return writer.take();
}

// encode_wireN() encodes only the fields that wire version N appends to a message.
template <class Message>
std::vector<uint8_t> encode_wire2(const Message& message) {
  Writer writer;
  Coder<Writer> coder(writer);
  code_wire2(const_cast<Message&>(message), coder);
  return writer.take();
}

template <class Message>
std::vector<uint8_t> encode_wire3(const Message& message) {
  Writer writer;
  Coder<Writer> coder(writer);
  code_wire3(const_cast<Message&>(message), coder);
  return writer.take();
}

template <class Message>
std::vector<uint8_t> encode_wire4(const Message& message) {
  Writer writer;
  Coder<Writer> coder(writer);
  code_wire4(const_cast<Message&>(message), coder);
  return writer.take();
}

template <class Message>
std::vector<uint8_t> encode_wire5(const Message& message) {
  Writer writer;
  Coder<Writer> coder(writer);
  code_wire5(const_cast<Message&>(message), coder);
  return writer.take();
}

template <class Message>
std::vector<uint8_t> encode_wire6(const Message& message) {
  Writer writer;
  Coder<Writer> coder(writer);
  code_wire6(const_cast<Message&>(message), coder);
  return writer.take();
}

// Decodes one message. Returns nullopt if the input is invalid, truncated or has trailing bytes.
template <class Message>
std::optional<Message> decode(std::span<const uint8_t> bytes, uint16_t version) {
  Message message;
  Reader reader(bytes);
  Coder<Reader> coder(reader);
  message.fields(coder);
  if (version >= 2) code_wire2(message, coder);
  if (version >= 3) code_wire3(message, coder);
  if (version >= 4) code_wire4(message, coder);
  if (version >= 5) code_wire5(message, coder);
  if (version >= 6) code_wire6(message, coder);
  if (!reader.finished()) return std::nullopt;
  return message;
}

}  // namespace kvstore::wire
