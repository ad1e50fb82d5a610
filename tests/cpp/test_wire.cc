// Tests that every message survives encoding and decoding, and that malformed bytes are rejected.
#include <doctest/doctest.h>

#include <random>
#include <set>
#include <string>
#include <tuple>
#include <vector>

#include "values/crc32c.h"
#include "values/sha256.h"
#include "wire/ucx_library.h"
#include "wire/wire_cluster.h"
#include "wire/wire_paths.h"
#include "wire/wire_shared_reads.h"

namespace kvstore::wire {
namespace {

using Bytes = std::vector<uint8_t>;

using Messages =
    std::tuple<Hello, Challenge, Proof, Welcome, Refusal, Match, Matched, Exists, Held, Reserve,
               ReserveMore, Granted, Write, Written, Commit, PutDone, Lookup, Redeem, Leased, Get,
               Read, Blocks, Release, Released, MakeView, ViewMade, Ticket, TicketIs, Verify,
               Verified, Complain, Apply, Applied, Clear, Cleared, List, Listed, Usage, UsageIs,
               Audit, AuditIs, Settle, Settled, Locate, Located, Nodes, NodesAre, Join, Joined,
               Report, Reported, Pull, Pulled, Drain, Draining, Replicate, Replicating, Call,
               Called, Ping, Sever, Severed, Put, Leave, Left, Reach, Reached, Fetch, Fetched,
               Sessions, SessionsAre, Explain, Explained, AskHitStats, HitStatsReply, Record,
               Recorded, Watch, Watched, Defer, Deferred, Chain, Chained, MatchGroups,
               GroupsMatched, ClientCounters, CountersAdded, Probe, Probed, Share, Shared>;
static_assert(std::tuple_size_v<Messages> == kTypesEnd - 1);

template <class Use>
void for_each_message(Use&& use) {
  std::apply([&](auto... messages) { (use(messages), ...); }, Messages{});
}

// Filler visits a message's fields() like the encoder does, and sets them to random valid values.
class Filler {
 public:
  explicit Filler(uint64_t seed) : random_(seed) {}
  template <class T>
    requires std::is_integral_v<T>
  Filler& operator()(T& value) {
    value = static_cast<T>(std::is_same_v<T, bool> ? random_() % 2 : random_());
    return *this;
  }
  template <class T>
    requires std::is_enum_v<T>
  Filler& operator()(T& value, std::underlying_type_t<T> end) {
    value = static_cast<T>(random_() % end);
    return *this;
  }
  template <size_t N>
  Filler& operator()(std::array<uint8_t, N>& bytes) {
    for (uint8_t& byte : bytes) byte = static_cast<uint8_t>(random_());
    return *this;
  }
  Filler& operator()(BlockKey& key) { return (*this)(key.bytes); }
  Filler& operator()(Id& id) { return (*this)(id.high)(id.low); }
  Filler& operator()(Extent& extent) { return (*this)(extent.offset)(extent.bytes); }
  Filler& operator()(Status& status) { return (*this)(status, static_cast<uint8_t>(kStatusCount)); }
  Filler& operator()(std::string& text, uint32_t = 0) {
    text.resize(random_() % 20);
    for (char& letter : text) letter = static_cast<char>(random_());
    return *this;
  }
  template <class T>
    requires requires(T& message, Filler& filler) { message.fields(filler); }
  Filler& operator()(T& message) {
    message.fields(*this);
    return *this;
  }
  template <class Items, class... Max>
  Filler& list(Items& items, uint32_t, size_t = 0, Max... item_max) {
    items.resize(random_() % 4);
    for (auto& item : items) (*this)(item, item_max...);
    return *this;
  }
  Filler& operator()(Checksums& numbers, uint32_t most) { return list(numbers, most); }
  Filler& list(auto& keys) { return list(keys, 0U); }

 private:
  std::mt19937_64 random_;
};

uint16_t version_of(uint64_t seed) { return static_cast<uint16_t>(1 + seed % kVersionMax); }

template <class Message>
Bytes filled(uint64_t seed, uint16_t version) {
  Message message;
  Filler filler(seed);
  message.fields(filler);
  if constexpr (requires { message.fields2(filler); }) message.fields2(filler);
  if constexpr (requires { message.fields3(filler); }) message.fields3(filler);
  if constexpr (requires { message.fields4(filler); }) message.fields4(filler);
  if constexpr (requires { message.fields5(filler); }) message.fields5(filler);
  if constexpr (requires { message.fields6(filler); }) message.fields6(filler);
  return encode(message, version);
}

template <class Message>
Bytes filled(uint64_t seed) {
  return filled<Message>(seed, version_of(seed));
}

}  // namespace

TEST_CASE("every message comes back as it went") {
  for_each_message([](auto example) {
    using Message = decltype(example);
    CAPTURE(static_cast<int>(Message::kType));
    for (uint64_t seed = 0; seed < 50; ++seed) {
      const Bytes bytes = filled<Message>(seed);
      const auto decoded = decode<Message>(bytes, version_of(seed));
      REQUIRE(decoded.has_value());
      CHECK(encode(*decoded, version_of(seed)) == bytes);
    }
  });
}

TEST_CASE("only wire 4 carries the wait of an Apply") {
  const Apply sent{.operation = 2, .keys = {}, .wait_ns = 7};
  CHECK(decode<Apply>(encode(sent, 4), 4).value().wait_ns == 7);
  CHECK(decode<Apply>(encode(sent, 3), 3).value().wait_ns == 0);
  CHECK_FALSE(decode<Apply>(encode(sent, 3), 4).has_value());
}

TEST_CASE("only wire 4 carries the keys of a pool's pieces") {
  Reached sent;
  sent.piece_bytes = 7;
  sent.pieces = {{{"a", ""}}, {}};
  const Reached came = decode<Reached>(encode(sent, 4), 4).value();
  CHECK(came.piece_bytes == 7);
  REQUIRE(came.pieces.size() == 2);
  CHECK(came.pieces[0].keys == sent.pieces[0].keys);
  CHECK(decode<Reached>(encode(sent, 3), 3).value().pieces.empty());
}

// The checksums come from release 0.5.0. New messages and fields need a new wire version.
TEST_CASE("wires 1 to 5 are frozen") {
  std::array<uint32_t, 5> sums{};
  for_each_message([&](auto example) {
    using Message = decltype(example);
    const auto type = static_cast<uint16_t>(Message::kType);
    for (uint64_t seed = 0; seed < 100; ++seed) {
      const auto version = static_cast<uint16_t>(seed < 60 ? 1 + seed % 3 : 1 + seed / 20);
      if (version < first_version(Message::kType)) continue;
      const Bytes bytes = filled<Message>(seed, version);
      uint32_t& sum = sums[version - 1];
      sum = crc32c(crc32c(sum, &type, sizeof type), bytes.data(), bytes.size());
    }
  });
  CHECK(sums[0] == 3164021456U);
  CHECK(sums[1] == 402397814U);
  CHECK(sums[2] == 2802671857U);
  CHECK(sums[3] == 2363253952U);
  CHECK(sums[4] == 2133033863U);
}

TEST_CASE("a message cut short or with something behind it is none") {
  for_each_message([](auto example) {
    using Message = decltype(example);
    CAPTURE(static_cast<int>(Message::kType));
    for (uint64_t seed = 0; seed < 5; ++seed) {
      Bytes bytes = filled<Message>(seed);
      for (size_t length = 0; length < bytes.size(); ++length) {
        CHECK_FALSE(decode<Message>(std::span(bytes).first(length), version_of(seed)).has_value());
      }
      bytes.push_back(0);
      CHECK_FALSE(decode<Message>(bytes, version_of(seed)).has_value());
    }
  });
}

TEST_CASE("mutated and random bytes are a message or are not, and nothing else happens") {
  std::mt19937_64 random(7);
  int valid = 0;
  int invalid = 0;
  for_each_message([&](auto example) {
    using Message = decltype(example);
    for (uint64_t seed = 0; seed < 400; ++seed) {
      Bytes bytes = seed % 4 == 0 ? Bytes(random() % 200) : filled<Message>(seed);
      if (seed % 4 == 0) {
        for (uint8_t& byte : bytes) byte = static_cast<uint8_t>(random());
      }
      for (uint64_t change = random() % 4; change > 0 && !bytes.empty(); --change) {
        const uint8_t extremes[] = {0, 1, 0x7F, 0x80, 0xFF};
        bytes[random() % bytes.size()] = extremes[random() % 5];
      }
      const auto decoded = decode<Message>(bytes, version_of(seed));
      ++(decoded ? valid : invalid);
      // Every message must have exactly one encoding.
      if (decoded) CHECK(encode(*decoded, version_of(seed)) == bytes);
    }
  });
  CHECK(valid > 1000);
  CHECK(invalid > 1000);
}

TEST_CASE("a count that the bytes cannot fill allocates nothing") {
  Writer writer;
  writer.number(uint32_t{60'000});  // The message announces 60,000 keys, but has none.
  CHECK_FALSE(decode<Exists>(writer.take(), 1).has_value());
  Writer texts;
  texts.number(uint32_t{0});            // `keys` is empty.
  texts.number(uint32_t{0});            // `skip` is 0.
  texts.number(uint32_t{0});            // `lengths` is empty.
  texts.number(uint32_t{0xFFFF'FFFF});  // `texts` claims an impossible count.
  CHECK_FALSE(decode<Reserve>(texts.take(), 1).has_value());
}

TEST_CASE("batches and texts have bounds") {
  Exists most;
  most.keys.resize(kBatchBlocksMax);
  CHECK(decode<Exists>(encode(most), 1).has_value());
  most.keys.resize(kBatchBlocksMax + 1);
  CHECK_FALSE(decode<Exists>(encode(most), 1).has_value());
  Refusal refusal;
  refusal.message.assign(kTextBytesMax, 'x');
  CHECK(decode<Refusal>(encode(refusal), 1).has_value());
  refusal.message += 'x';
  CHECK_FALSE(decode<Refusal>(encode(refusal), 1).has_value());
}

// Growing the buffer is expensive, because it copies everything written so far.
TEST_CASE("a message of many names grows its buffer only a few times") {
  Reserve put;
  std::set<size_t> capacities;
  for (int names = 0; names < 500; ++names) {
    put.texts.emplace_back(20, 'n');
    capacities.insert(encode(put).capacity());
  }
  CHECK(capacities.size() < 16);
}

TEST_CASE("frame headers come back, and others are refused") {
  FrameHeader header;
  header.type = Type::kGet;
  header.body_bytes = 1234;
  header.payload_bytes = uint64_t{5} << 32;
  header.request = 77;
  header.trace[3] = 9;
  std::array<uint8_t, kHeaderBytes> bytes{};
  encode(header, bytes);
  const auto decoded = decode_header(bytes, kBodyBytesMax);
  REQUIRE(decoded.has_value());
  CHECK(decoded->type == Type::kGet);
  CHECK(decoded->body_bytes == 1234);
  CHECK(decoded->payload_bytes == uint64_t{5} << 32);
  CHECK(decoded->request == 77);
  CHECK(decoded->trace == header.trace);
  CHECK_FALSE(decode_header(bytes, 1233).has_value());
  // These bytes are in the magic, flags and reserved fields.
  for (const size_t at : {0, 3, 6, 7, 12}) {
    auto wrong = bytes;
    wrong[at] ^= 1;
    CHECK_FALSE(decode_header(wrong, kBodyBytesMax).has_value());
  }
  for (const uint16_t type : {uint16_t{0}, kTypesEnd, uint16_t{0xFFFF}}) {
    auto wrong = bytes;
    wrong[4] = static_cast<uint8_t>(type);
    wrong[5] = static_cast<uint8_t>(type >> 8);
    CHECK_FALSE(decode_header(wrong, kBodyBytesMax).has_value());
  }
  auto wrong = bytes;
  wrong[22] = 0xFF;  // The header now announces an absurdly large payload.
  CHECK_FALSE(decode_header(wrong, kBodyBytesMax).has_value());
}

TEST_CASE("a proof holds for one token, role, hello and challenge") {
  Hello hello;
  hello.record = "a namespace";
  hello.nonce[0] = 1;
  Challenge challenge;
  challenge.nonce[0] = 2;
  const Digest node = prove("token", true, hello, challenge);
  const Digest client = prove("token", false, hello, challenge);
  CHECK_FALSE(equal(node, client));  // Neither side's proof can be replayed as the other's.
  CHECK(equal(node, prove("token", true, hello, challenge)));
  CHECK_FALSE(equal(node, prove("other", true, hello, challenge)));
  challenge.proof = node;  // The proof field itself is excluded from the HMAC.
  CHECK(equal(node, prove("token", true, hello, challenge)));
  Hello changed = hello;
  changed.record = "another";
  CHECK_FALSE(equal(client, prove("token", false, changed, challenge)));
  Challenge replayed = challenge;
  replayed.nonce[31] = 1;
  CHECK_FALSE(equal(client, prove("token", false, hello, replayed)));
}

TEST_CASE("a lane for a GPU's memory is no card that reads the host's") {
  const std::string tcp = "#  lane[0]:  3:tcp/eth0.0 md[0] -> md[0]/tcp/sysdev[255] am am_bw#0\n";
  const std::string gpu = "#  lane[1]:  6:cuda_ipc/cuda.0 md[1] -> md[1]/cuda/sysdev[1] rma_bw#0\n";
  const std::string card =
      "#  lane[2]:  1:rc_mlx5/mlx5_0:1.0 md[2] -> md[2]/ib/sysdev[2] rma_bw#1\n";
  bool reading = true;
  CHECK(lanes_in(tcp + gpu, &reading) == "tcp/eth0.0 (reads emulated by messages)");
  CHECK_FALSE(reading);
  CHECK(lanes_in(tcp + gpu + card, &reading) == "rc_mlx5/mlx5_0:1.0");
  CHECK(reading);
}

TEST_CASE("a UCX switch is on in each of UCX's spellings") {
  CHECK(is_on_or_unset(""));
  for (const std::string value : {"y", "Y", "yes", "YES", "on", "1"})
    CHECK(is_on_or_unset("UCX_PROTO_ENABLE=" + value));
  for (const std::string value : {"n", "no", "off", "0"})
    CHECK_FALSE(is_on_or_unset("UCX_PROTO_ENABLE=" + value));
}

TEST_CASE("hmac_sha256 gives published answers") {
  const auto hex = [](const Sha256Digest& digest) {
    std::string text;
    for (const uint8_t byte : digest) {
      text += "0123456789abcdef"[byte >> 4];
      text += "0123456789abcdef"[byte & 15];
    }
    return text;
  };
  // The vectors are test cases 1, 2 and 6 of RFC 4231.
  CHECK(hex(hmac_sha256(std::string(20, '\x0b'), "Hi There")) ==
        "b0344c61d8db38535ca8afceaf0bf12b881dc200c9833da726e9376c2e32cff7");
  CHECK(hex(hmac_sha256("Jefe", "what do ya want for nothing?")) ==
        "5bdcc146bf60754e6a042426089575c75a003f089d2739839dec58b964ec3843");
  CHECK(hex(hmac_sha256(std::string(131, '\xaa'),
                        "Test Using Larger Than Block-Size Key - Hash Key First")) ==
        "60e431591ee0b67f0d8a26aacbf5b77f8e0bc6213728c5140546040f0ee37f54");
}

}  // namespace kvstore::wire
