#include "wire/ucx_library.h"

#include <dlfcn.h>
#include <link.h>
#include <unistd.h>

#include <algorithm>
#include <array>
#include <cctype>
#include <cstdlib>
#include <iterator>
#include <set>
#include <sstream>
#include <string_view>

#include "values/symbols.h"

namespace kvstore {
namespace {

bool find_all(void* from, UcxLibrary* ucx) {
  return find_symbol(from, "ucp_get_version", &ucx->version) &&
         find_symbol(from, "ucs_status_string", &ucx->status_text) &&
         find_symbol(from, "ucp_config_read", &ucx->read_config) &&
         find_symbol(from, "ucp_config_modify", &ucx->modify_config) &&
         find_symbol(from, "ucp_config_release", &ucx->free_config) &&
         find_symbol(from, "ucp_init_version", &ucx->open_context) &&
         find_symbol(from, "ucp_cleanup", &ucx->close_context) &&
         find_symbol(from, "ucp_context_query", &ucx->ask_context) &&
         find_symbol(from, "ucp_context_print_info", &ucx->print_context) &&
         find_symbol(from, "ucp_worker_create", &ucx->open_worker) &&
         find_symbol(from, "ucp_worker_destroy", &ucx->close_worker) &&
         find_symbol(from, "ucp_worker_get_address", &ucx->worker_address) &&
         find_symbol(from, "ucp_worker_release_address", &ucx->free_address) &&
         find_symbol(from, "ucp_worker_get_efd", &ucx->worker_descriptor) &&
         find_symbol(from, "ucp_worker_arm", &ucx->arm) &&
         find_symbol(from, "ucp_worker_signal", &ucx->signal) &&
         find_symbol(from, "ucp_worker_progress", &ucx->progress) &&
         find_symbol(from, "ucp_ep_create", &ucx->open_endpoint) &&
         find_symbol(from, "ucp_ep_close_nbx", &ucx->close_endpoint) &&
         find_symbol(from, "ucp_ep_print_info", &ucx->print_endpoint) &&
         find_symbol(from, "ucp_mem_map", &ucx->map_memory) &&
         find_symbol(from, "ucp_mem_unmap", &ucx->unmap_memory) &&
         find_symbol(from, "ucp_rkey_pack", &ucx->pack_key) &&
         find_symbol(from, "ucp_rkey_buffer_release", &ucx->free_packed_key) &&
         find_symbol(from, "ucp_ep_rkey_unpack", &ucx->unpack_key) &&
         find_symbol(from, "ucp_rkey_destroy", &ucx->free_key) &&
         find_symbol(from, "ucp_get_nbx", &ucx->read) &&
         find_symbol(from, "ucp_worker_set_am_recv_handler", &ucx->handle) &&
         find_symbol(from, "ucp_am_send_nbx", &ucx->send) &&
         find_symbol(from, "ucp_request_check_status", &ucx->request_status) &&
         find_symbol(from, "ucp_request_free", &ucx->free_request);
}

std::string_view library_name(std::string_view path) { return path.substr(path.rfind('/') + 1); }

bool is_renamed_ucx(std::string_view path) { return library_name(path).starts_with("libucp-"); }

}  // namespace

std::vector<std::string> loaded_ucx_copies() {
  std::vector<std::string> paths;
  const auto note = [](dl_phdr_info* library, size_t, void* found) {
    const std::string_view path = library->dlpi_name;
    if (library_name(path).starts_with("libucp.so") || is_renamed_ucx(path))
      static_cast<std::vector<std::string>*>(found)->emplace_back(path);
    return 0;
  };
  dl_iterate_phdr(note, &paths);
  return paths;
}

std::unique_ptr<const UcxLibrary> UcxLibrary::open(const std::string& beside, std::string* error) {
  const std::vector<std::string> loaded = loaded_ucx_copies();
  const std::string shared = !loaded.empty() ? loaded.back() : is_renamed_ucx(beside) ? beside : "";
  void* library = dlopen(shared.empty() ? "libucp.so.0" : shared.c_str(), RTLD_NOW | RTLD_LOCAL);
  if (library == nullptr && !shared.empty()) {
    // NOLINTNEXTLINE(concurrency-mt-unsafe): glibc keeps the text for each thread
    *error = "the UCX at " + shared + " cannot be loaded: " + dlerror();
    return nullptr;
  }
  if (library == nullptr && !beside.empty())
    library = dlopen(beside.c_str(), RTLD_NOW | RTLD_LOCAL);
  if (library == nullptr) {
    *error =
        "UCX is not installed on this machine (libucp.so.0): install 1.16 or later from your "
        "system or "
        "conda-forge, or, without RDMA, pip install libucx-cu12";
    return nullptr;
  }
  auto found = std::make_unique<UcxLibrary>();
  if (find_all(library, found.get())) return found;
  *error = "this UCX is too old: it lacks functions of version 1.10";
  return nullptr;
}

std::string printed_by(const std::function<void(FILE*)>& print) {
  char* text = nullptr;
  size_t bytes = 0;
  FILE* const memory = open_memstream(&text, &bytes);
  if (memory == nullptr) throw std::bad_alloc();
  print(memory);
  fclose(memory);
  const std::unique_ptr<char, void (*)(void*)> owned(text, free);
  return {text, bytes};
}

std::vector<std::string> devices_in(const std::string& printed, bool rdma) {
  std::vector<std::string> devices;
  std::istringstream lines(printed);
  for (std::string line; std::getline(lines, line);) {
    const std::string last = line.substr(line.rfind(' ') + 1);
    const std::string device = last.substr(last.find('/') + 1);
    const bool wanted = rdma ? last.starts_with("rc_") || last.starts_with("dc_") ||
                                   (last.starts_with("srd/") && is_srd_asked_for())
                             : last.starts_with("tcp/");
    if (wanted && std::ranges::count(devices, device) == 0) devices.push_back(device);
  }
  // Sort the NICs, because peers pair their NICs by index and UCX 1.13 lists them in arbitrary
  // order.
  std::ranges::sort(devices);
  return devices;
}

bool is_srd_asked_for() {
  // NOLINTNEXTLINE(concurrency-mt-unsafe): nobody changes the environment meanwhile
  const char* const transports = getenv("UCX_TLS");
  return transports != nullptr && transports[0] != '^' &&
         std::string_view(transports).find("srd") != std::string_view::npos;
}

std::string lanes_in(const std::string& printed, bool* reading) {
  // Skip UCX's GPU-only transports, because blocks are stored in host memory.
  constexpr std::array kGpuLanes{"cuda_", "gdr_copy", "rocm_", "ze_"};
  std::string readers, all;
  for (size_t at = printed.find("lane["); at != std::string::npos; at = printed.find("lane[", at)) {
    const size_t end = std::min(printed.find('\n', at), printed.size());
    const std::string line = printed.substr(at, end - at);
    at = end;
    const size_t name = line.find(':', line.find(':') + 1) + 1;
    const std::string lane = line.substr(name, line.find(' ', name) - name);
    if (std::ranges::any_of(kGpuLanes, [&](const char* gpu) { return lane.starts_with(gpu); }))
      continue;
    if (line.find(" rma") != std::string::npos) readers += (readers.empty() ? "" : ", ") + lane;
    all += (all.empty() ? "" : ", ") + lane;
  }
  *reading = !readers.empty();
  return *reading ? readers : all + " (reads emulated by messages)";
}

std::string ucx_settings(const std::string& ending) {
  std::string settings;
  for (char** variable = environ; *variable != nullptr; ++variable) {
    const std::string_view text(*variable);
    const std::string_view name = text.substr(0, text.find('='));
    if (name.starts_with("UCX_") && !name.starts_with("UCX_LOG_") && name.ends_with(ending))
      settings += (settings.empty() ? "" : " ") + std::string(text);
  }
  return settings;
}

bool is_on_or_unset(const std::string& setting) {
  std::string value = setting.substr(setting.rfind('=') + 1);
  for (char& letter : value)
    letter = static_cast<char>(std::tolower(static_cast<unsigned char>(letter)));
  return setting.empty() || value == "y" || value == "yes" || value == "on" || value == "1";
}

bool same_ucx_settings(const std::string& one, const std::string& other) {
  const auto words_of = [](const std::string& text) {
    std::istringstream words(text);
    return std::set<std::string>(std::istream_iterator<std::string>(words), {});
  };
  return words_of(one) == words_of(other);
}

}  // namespace kvstore
