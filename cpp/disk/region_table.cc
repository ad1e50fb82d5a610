#include "disk/region_table.h"

#include <algorithm>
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

std::string RegionTable::encode_uses(const StampClock& clock) const {
  std::string bytes;
  append(&bytes, kTableFormat);
  append(&bytes, life);
  for (const auto& [position, offset, record] : lines) {
    const bool dated = clock.wall != 0 && record.used != 0;
    if (!dated && record.replicas == 1 && !record.kept) continue;
    append(&bytes, position);
    append(&bytes, dated ? (record.used >> kDepthBits) - clock.batch + clock.wall : uint64_t{0});
    append(&bytes, static_cast<uint16_t>(record.used));
    append(&bytes, record.replicas);
    append(&bytes, static_cast<uint8_t>(record.kept));
  }
  return bytes;
}

// Both tables are in the order of their positions.
void RegionTable::decode_uses(const std::string& bytes, const StampClock& clock) {
  TableReader reader(bytes);
  uint32_t format = 0, position = 0;
  uint64_t of_life = 0, wall = 0;
  uint16_t depth = 0;
  uint8_t replicas = 0, kept = 0;
  if (!reader.read(&format) || format != kTableFormat || !reader.read(&of_life) || of_life != life)
    return;
  while (reader.read(&position) && reader.read(&wall) && reader.read(&depth) &&
         reader.read(&replicas) && reader.read(&kept)) {
    const auto line = std::ranges::lower_bound(lines, position, {}, &Line::position);
    if (line == lines.end() || line->position != position) continue;
    const uint64_t age = std::min(clock.wall - std::min(clock.wall, wall), clock.batch / 2);
    if (wall != 0 && clock.wall != 0) line->record.used = (clock.batch - age) << kDepthBits | depth;
    line->record.replicas = std::max<uint8_t>(1, replicas);
    line->record.kept = kept != 0;
  }
}

}  // namespace kvstore
