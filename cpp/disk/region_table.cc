#include "disk/region_table.h"

#include <algorithm>
#include <cstring>
#include <map>

#include "values/crc32c.h"
#include "values/records.h"

namespace kvstore {
namespace {

constexpr uint32_t kTableFormat = 1;

// A line has a namespace version and a list of 32-bit words. In a plain line, the words are the
// checksums of the block's parts. In an extended line, the version is kExtendedLine and the words are a
// LineExtension, followed by a RegionTable::Fragment if the block is split. No namespace has that version, so releases before 0.6 delete such a line as if its block
// had been cleared. A line that they merely ignored could bring back what is removed under them.
constexpr uint32_t kExtendedLine = 0;
struct LineExtension {
  uint32_t version = 0;
  ChecksumSummary checksums;
};

bool is_plain_line(const RegionTable::Line& line) {
  return !line.is_fragment() && line.record.length <= line.record.part_bytes;
}

void append_words(std::string* bytes, const auto&... values) {
  constexpr size_t kWordBytes = 4;
  append_value(bytes, static_cast<uint32_t>((sizeof values + ...) / kWordBytes));
  (append_value(bytes, values), ...);
}

void append_line_words(std::string* bytes, const RegionTable::Line& line) {
  if (is_plain_line(line)) return append_words(bytes, line.record.checksums.whole);
  const LineExtension extension{line.record.version, line.record.checksums};
  if (line.is_fragment()) return append_words(bytes, extension, line.fragment);
  append_words(bytes, extension);
}

bool read_line_words(std::span<const uint32_t> words, RegionTable::Line* line) {
  BlockRecord& record = line->record;
  if (record.version != kExtendedLine) {
    record.checksums = summarize(words, record.part_bytes, record.length);
    return true;
  }
  RecordReader reader({reinterpret_cast<const char*>(words.data()), words.size_bytes()});
  LineExtension extension;
  if (!reader.read(&extension)) return false;
  record.version = extension.version;
  record.checksums = extension.checksums;
  return reader.done() || (reader.read(&line->fragment) && reader.done());
}

}  // namespace

std::string RegionTable::encode() const {
  std::map<const std::string*, uint32_t> numbers;
  std::string names;
  std::string blocks;
  for (const Line& line : lines) {
    const BlockRecord& record = line.record;
    const auto [space, is_new] =
        numbers.emplace(record.space, static_cast<uint32_t>(numbers.size()));
    if (is_new) append_list(&names, *record.space);
    append_value(&blocks, line.position);
    append_value(&blocks, line.offset);
    append_value(&blocks, record.key);
    append_value(&blocks, space->second);
    append_value(&blocks, is_plain_line(line) ? record.version : kExtendedLine);
    append_value(&blocks, record.length);
    append_value(&blocks, record.part_bytes);
    append_line_words(&blocks, line);
    append_list(&blocks, record.text);
  }
  std::string bytes;
  append_value(&bytes, kTableFormat);
  append_value(&bytes, generation);
  append_value(&bytes, static_cast<uint32_t>(numbers.size()));
  append_value(&bytes, static_cast<uint32_t>(lines.size()));
  bytes += names + blocks;
  append_value(&bytes, crc32c(0, bytes.data(), bytes.size()));
  return bytes;
}

bool RegionTable::decode(std::string_view bytes) {
  uint32_t checksum = 0;
  if (bytes.size() < sizeof checksum) return false;
  const size_t length = bytes.size() - sizeof checksum;
  memcpy(&checksum, bytes.data() + length, sizeof checksum);
  if (crc32c(0, bytes.data(), length) != checksum) return false;
  RecordReader reader(bytes.substr(0, length));
  uint32_t format = 0;
  uint32_t num_spaces = 0;
  uint32_t num_lines = 0;
  if (!reader.read(&format) || format != kTableFormat || !reader.read(&generation) ||
      !reader.read(&num_spaces) || !reader.read(&num_lines))
    return false;
  for (uint32_t i = 0; i < num_spaces; ++i) {
    if (!reader.read_list(&spaces.emplace_back())) return false;
  }
  lines.reserve(std::min<size_t>(num_lines, length / kKeyBytes));
  std::vector<uint32_t> words;
  for (uint32_t i = 0; i < num_lines; ++i) {
    Line& line = lines.emplace_back();
    BlockRecord& record = line.record;
    uint32_t space = 0;
    if (!reader.read(&line.position) || !reader.read(&line.offset) || !reader.read(&record.key) ||
        !reader.read(&space) || space >= num_spaces || !reader.read(&record.version) ||
        !reader.read(&record.length) || !reader.read(&record.part_bytes) ||
        !reader.read_list(&words) || !read_line_words(words, &line) ||
        !reader.read_list(&record.text))
      return false;
    record.space = &spaces[space];
  }
  return reader.done();
}

std::string RegionTable::encode_metadata(const StampClock& clock) const {
  std::string bytes;
  append_value(&bytes, kTableFormat);
  append_value(&bytes, generation);
  for (const auto& [position, offset, record, fragment] : lines) {
    const bool dated = clock.wall != 0 && record.used != 0;
    if (!dated && record.replicas == 1 && !record.kept) continue;
    append_value(&bytes, position);
    append_value(&bytes,
                 dated ? (record.used >> kDepthBits) - clock.batch + clock.wall : uint64_t{0});
    append_value(&bytes, static_cast<uint16_t>(record.used));
    append_value(&bytes, record.replicas);
    append_value(&bytes, static_cast<uint8_t>(record.kept));
  }
  return bytes;
}

// REQUIRES: `lines` is sorted by position, because entries are matched by binary search.
void RegionTable::decode_metadata(std::string_view bytes, const StampClock& clock) {
  RecordReader reader(bytes);
  uint32_t format = 0, position = 0;
  uint64_t of_generation = 0, wall = 0;
  uint16_t depth = 0;
  uint8_t replicas = 0, kept = 0;
  if (!reader.read(&format) || format != kTableFormat || !reader.read(&of_generation) ||
      of_generation != generation)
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
