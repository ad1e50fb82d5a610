#include "disk/region_table.h"

#include <cstring>
#include <map>

#include "values/crc32c.h"

namespace kvstore {
namespace {

constexpr uint32_t kTableFormat = 1;

template <class Value>
void append(std::string* bytes, const Value& value) {
  static_assert(std::is_trivially_copyable_v<Value>);
  bytes->append(reinterpret_cast<const char*>(&value), sizeof value);
}

void append_text(std::string* bytes, const std::string& text) {
  append(bytes, static_cast<uint32_t>(text.size()));
  bytes->append(text);
}

class TableReader {
 public:
  explicit TableReader(std::string_view bytes) : left_(bytes) {}
  template <class Value>
  bool read(Value* value) {
    if (left_.size() < sizeof *value) return false;
    memcpy(value, left_.data(), sizeof *value);
    left_.remove_prefix(sizeof *value);
    return true;
  }
  bool read_text(std::string* text) {
    uint32_t length = 0;
    if (!read(&length) || left_.size() < length) return false;
    text->assign(left_.substr(0, length));
    left_.remove_prefix(length);
    return true;
  }
  bool read_parts(std::vector<uint32_t>* parts) {
    uint32_t count = 0;
    if (!read(&count) || left_.size() / sizeof(uint32_t) < count) return false;
    parts->resize(count);
    memcpy(parts->data(), left_.data(), count * sizeof(uint32_t));
    left_.remove_prefix(count * sizeof(uint32_t));
    return true;
  }
  bool done() const { return left_.empty(); }

 private:
  std::string_view left_;
};

}  // namespace

std::string RegionTable::encode() const {
  std::map<const std::string*, uint32_t> numbers;
  std::string names;
  std::string blocks;
  for (const Line& line : lines) {
    const BlockRecord& record = line.record;
    const auto [space, is_new] =
        numbers.emplace(record.space, static_cast<uint32_t>(numbers.size()));
    if (is_new) append_text(&names, *record.space);
    append(&blocks, line.position);
    append(&blocks, line.offset);
    append(&blocks, record.key);
    append(&blocks, space->second);
    append(&blocks, record.version);
    append(&blocks, record.length);
    append(&blocks, record.part_bytes);
    append(&blocks, static_cast<uint32_t>(record.parts.size()));
    for (const uint32_t part : record.parts) append(&blocks, part);
    append_text(&blocks, record.text);
  }
  std::string bytes;
  append(&bytes, kTableFormat);
  append(&bytes, life);
  append(&bytes, static_cast<uint32_t>(numbers.size()));
  append(&bytes, static_cast<uint32_t>(lines.size()));
  bytes += names + blocks;
  append(&bytes, crc32c(0, bytes.data(), bytes.size()));
  return bytes;
}

bool RegionTable::decode(const std::string& bytes) {
  uint32_t checksum = 0;
  if (bytes.size() < sizeof checksum) return false;
  const size_t length = bytes.size() - sizeof checksum;
  memcpy(&checksum, bytes.data() + length, sizeof checksum);
  if (crc32c(0, bytes.data(), length) != checksum) return false;
  TableReader reader(std::string_view(bytes).substr(0, length));
  uint32_t format = 0;
  uint32_t num_spaces = 0;
  uint32_t num_lines = 0;
  if (!reader.read(&format) || format != kTableFormat || !reader.read(&life) ||
      !reader.read(&num_spaces) || !reader.read(&num_lines))
    return false;
  for (uint32_t i = 0; i < num_spaces; ++i) {
    if (!reader.read_text(&spaces.emplace_back())) return false;
  }
  for (uint32_t i = 0; i < num_lines; ++i) {
    Line& line = lines.emplace_back();
    BlockRecord& record = line.record;
    uint32_t space = 0;
    if (!reader.read(&line.position) || !reader.read(&line.offset) || !reader.read(&record.key) ||
        !reader.read(&space) || space >= num_spaces || !reader.read(&record.version) ||
        !reader.read(&record.length) || !reader.read(&record.part_bytes) ||
        !reader.read_parts(&record.parts) || !reader.read_text(&record.text))
      return false;
    record.space = &spaces[space];
  }
  return reader.done();
}

}  // namespace kvstore
