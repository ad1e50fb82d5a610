// Reads another process's memory with raw UCX calls, as the baseline for the `ucx` workload.
//
//   ucx serve BYTES                    prints its address, remote key and buffer address
//   ucx read ADDRESS KEY BEGIN BYTES   takes lines of BLOCK_BYTES, BATCH and BATCH block numbers,
//                                      and prints the seconds that each batch took
//
// The timed section includes a CRC32C, as in the store. The contents are verified afterwards.

#include <poll.h>
#include <ucp/api/ucp.h>

#include <chrono>
#include <cstdio>
#include <cstdlib>
#include <cstring>
#include <iostream>
#include <string>
#include <string_view>
#include <vector>

#include "values/crc32c.h"

namespace {

void check(ucs_status_t status, const char* what) {
  if (status == UCS_OK) return;
  std::fprintf(stderr, "%s: %s\n", what, ucs_status_string(status));
  std::exit(1);
}

uint64_t word(uint64_t place) { return (place + 1) * 0x9E3779B97F4A7C15; }

std::string hex(const void* bytes, size_t count) {
  std::string text(2 * count, '0');
  for (size_t i = 0; i < count; ++i)
    std::snprintf(&text[2 * i], 3, "%02x", static_cast<const uint8_t*>(bytes)[i]);
  return text;
}

std::string bytes_of(std::string_view hex) {
  std::string bytes;
  for (size_t i = 0; i < hex.size(); i += 2)
    bytes += static_cast<char>(std::stoi(std::string(hex.substr(i, 2)), nullptr, 16));
  return bytes;
}

struct Side {
  ucp_context_h context;
  ucp_worker_h worker;
  std::vector<uint64_t> memory;
  ucp_mem_h handle;

  explicit Side(size_t bytes) : memory(bytes / 8) {
    ucp_config_t* settings;
    check(ucp_config_read(nullptr, nullptr, &settings), "settings");
    ucp_params_t features{};
    features.field_mask = UCP_PARAM_FIELD_FEATURES;
    features.features = UCP_FEATURE_RMA;
    check(ucp_init(&features, settings, &context), "init");
    ucp_config_release(settings);
    ucp_worker_params_t alone{};
    check(ucp_worker_create(context, &alone, &worker), "worker");
    ucp_mem_map_params_t lent{};
    lent.field_mask = UCP_MEM_MAP_PARAM_FIELD_ADDRESS | UCP_MEM_MAP_PARAM_FIELD_LENGTH;
    lent.address = memory.data();
    lent.length = bytes;
    check(ucp_mem_map(context, &lent, &handle), "memory");
  }
};

int serve(size_t bytes) {
  Side side(bytes);
  for (size_t i = 0; i < side.memory.size(); ++i) side.memory[i] = word(i);
  ucp_address_t* address;
  void* key;
  size_t address_bytes, key_bytes;
  check(ucp_worker_get_address(side.worker, &address, &address_bytes), "address");
  check(ucp_rkey_pack(side.context, side.handle, &key, &key_bytes), "key");
  std::cout << hex(address, address_bytes) << ' ' << hex(key, key_bytes) << ' '
            << reinterpret_cast<uintptr_t>(side.memory.data()) << std::endl;
  // The server runs until stdin closes.
  for (pollfd input{0, POLLIN, 0}; poll(&input, 1, 0) == 0;) {
    for (int i = 0; i < 1000; ++i) ucp_worker_progress(side.worker);
  }
  return 0;
}

int read(const std::string& address, const std::string& packed, uint64_t begin, size_t bytes) {
  Side side(bytes);
  ucp_ep_params_t there{};
  there.field_mask = UCP_EP_PARAM_FIELD_REMOTE_ADDRESS;
  there.address = reinterpret_cast<const ucp_address_t*>(address.data());
  ucp_ep_h endpoint;
  ucp_rkey_h key;
  check(ucp_ep_create(side.worker, &there, &endpoint), "endpoint");
  check(ucp_ep_rkey_unpack(endpoint, packed.data(), &key), "key");
  std::cout << "ready" << std::endl;
  auto* const target = reinterpret_cast<uint8_t*>(side.memory.data());
  uint32_t sum = 0;
  for (size_t block_bytes, batch; std::cin >> block_bytes >> batch;) {
    std::vector<size_t> blocks(batch);
    for (size_t& block : blocks) std::cin >> block;
    std::memset(target, 0, batch * block_bytes);
    const auto began = std::chrono::steady_clock::now();
    std::vector<void*> requests;
    const ucp_request_param_t plain{};
    for (size_t i = 0; i < batch; ++i)
      requests.push_back(ucp_get_nbx(endpoint, target + i * block_bytes, block_bytes,
                                     begin + blocks[i] * block_bytes, key, &plain));
    for (size_t i = 0; i < batch; ++i) {
      if (UCS_PTR_IS_ERR(requests[i])) check(UCS_PTR_STATUS(requests[i]), "read");
      if (requests[i] != nullptr) {
        ucs_status_t status;
        while ((status = ucp_request_check_status(requests[i])) == UCS_INPROGRESS)
          ucp_worker_progress(side.worker);
        check(status, "read");
        ucp_request_free(requests[i]);
      }
      sum ^= kvstore::crc32c(0, target + i * block_bytes, block_bytes);
    }
    const std::chrono::duration<double> took = std::chrono::steady_clock::now() - began;
    for (size_t i = 0; i < batch * block_bytes / 8; ++i) {
      const size_t in_block = block_bytes / 8;
      if (side.memory[i] != word(blocks[i / in_block] * in_block + i % in_block)) {
        std::cerr << "wrong bytes\n";
        return 1;
      }
    }
    std::cout << took.count() << std::endl;
  }
  return sum == 1 ? 2 : 0;  // Using the checksum keeps the compiler from optimising it away.
}

}  // namespace

int main(int count, char** words) {
  const std::string_view what = count > 1 ? words[1] : "";
  if (what == "serve" && count == 3) return serve(std::stoull(words[2]));
  if (what == "read" && count == 6)
    return read(bytes_of(words[2]), bytes_of(words[3]), std::stoull(words[4]),
                std::stoull(words[5]));
  std::cerr << "see the beginning of ucx.cc\n";
  return 2;
}
