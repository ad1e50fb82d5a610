#include "wire/ucx.h"

#include <poll.h>
#include <unistd.h>

#include <algorithm>
#include <fstream>
#include <iterator>
#include <utility>

#include "values/notices.h"
#include "wire/ucx_library.h"

namespace kvstore {

namespace {

constexpr unsigned kMajor = 1, kMinor = 10;  // We request version 1.10 of the UCX API.
constexpr std::pair kRdmaRelease(1U, 16U);
constexpr int kPauseMs = 50;
// The largest OS page size that we expect is 64 KiB, on aarch64.
constexpr uint64_t kPageBytesMax = 65536;

// This struct holds the process-wide UCX state. If loading UCX or opening a NIC fails, the next
// call tries again.
struct Opened {
  std::atomic_flag has_warned;  // The warning about multiple UCX copies is logged only once.
  std::mutex mutex;
  // The mutex guards the fields below.
  std::string beside;  // `beside` is the path of a UCX library that came with a Python package.
  std::unique_ptr<const UcxLibrary> library;
  std::map<std::string, std::weak_ptr<Fabric>> fabrics;  // The key is the NIC's name.
};

Opened& process_state() {
  // The state is never destroyed, because other threads may use it during exit.
  static Opened& one = *new Opened();
  return one;
}

// Loads UCX if necessary, and returns whether it is available. REQUIRES: process.mutex is held.
bool ensure_library_loaded(Opened& process, std::string* error) {
  if (process.library == nullptr) process.library = UcxLibrary::open(process.beside, error);
  return process.library != nullptr;
}

void warn_of_ucx_copies() {
  const std::vector<std::string> copies = loaded_ucx_copies();
  if (copies.size() < 2 || process_state().has_warned.test_and_set()) return;
  add_notice("warning", "this process has loaded several copies of UCX, and " + copies.front() +
                            " is no longer notified of unmapped memory; load only " +
                            copies.back() + ", before kvstore connects");
}

// An RDMA NIC is recognised by the port suffix in its name, as in "mlx5_0:1".
bool is_rdma(const std::string& nic) { return nic.find(':') != std::string::npos; }

// Returns the network interface under a Soft-RoCE NIC, or "" for any other NIC.
std::string soft_roce_netdev(const std::string& nic) {
  std::string netdev;
  std::ifstream("/sys/class/infiniband/" + nic.substr(0, nic.find(':')) + "/parent") >> netdev;
  return netdev;
}

}  // namespace

// ---- the fabric --------------------------------------------------------------------------------

void Fabric::look_at(const std::string& path) {
  Opened& process = process_state();
  const std::lock_guard lock(process.mutex);
  process.beside = path;
}

std::shared_ptr<Fabric> Fabric::open(std::string* error, const std::string& nic) {
  Opened& process = process_state();
  const std::lock_guard lock(process.mutex);
  std::shared_ptr<Fabric> fabric = process.fabrics[nic].lock();
  if (fabric != nullptr && fabric->owner_ == getpid()) return fabric;
  if (!ensure_library_loaded(process, error)) return nullptr;
  fabric.reset(new Fabric(*process.library, nic));
  if (!fabric->start(error)) return nullptr;
  process.fabrics[nic] = fabric;
  return fabric;
}

Fabrics Fabric::open_all(std::string* error) {
  Opened& process = process_state();
  std::vector<std::string> nics;
  {
    const std::lock_guard lock(process.mutex);
    if (!ensure_library_loaded(process, error) ||
        !Fabric(*process.library, "").list_nics(&nics, error))
      return {};
  }
  if (nics.empty()) nics.emplace_back();
  Fabrics fabrics;
  std::vector<std::string> refusals;
  for (const std::string& nic : nics) {
    if (auto fabric = open(error, nic)) {
      fabrics.push_back(std::move(fabric));
    } else {
      refusals.push_back("the NIC " + nic + " is left out: " + *error);
    }
  }
  if (fabrics.empty()) return {};
  for (std::string& refusal : refusals) add_notice("warning", std::move(refusal));
  error->clear();
  return fabrics;
}

// Lists the NICs to open with UCX, which are normally the active RDMA NICs.
bool Fabric::list_nics(std::vector<std::string>* nics, std::string* error) {
  if (!open_context("", error)) return false;
  const std::string printed = resources();
  *nics = devices_in(printed, true);
  // Refuse RDMA on old UCX versions: 1.13 aborts the process if an endpoint is closed while it is
  // connecting.
  if (!nics->empty() && release_ < kRdmaRelease) {
    *error = "UCX " + version_ +
             " can end this process when an RDMA link fails, so it is refused for " +
             nics->front() + "; install UCX 1.16 or later (conda-forge has it), or set UCX_TLS=tcp";
    return false;
  }
  // If there is no RDMA NIC and UCX_NET_DEVICES names several TCP devices, use those devices.
  if (nics->empty() && ucx_settings("_NET_DEVICES").find(',') != std::string::npos)
    *nics = devices_in(printed, false);
  return true;
}

Fabric::Fabric(const UcxLibrary& library, std::string nic)
    : library_(library), owner_(getpid()), nic_(std::move(nic)) {
  auto& [major, minor] = release_;
  unsigned patch = 0;
  library_.version(&major, &minor, &patch);
  version_ = std::to_string(major) + "." + std::to_string(minor) + "." + std::to_string(patch);
}

bool Fabric::worked(int8_t status, const char* what, std::string* error) const {
  if (status == kUcxDone) return true;
  *error = std::string("UCX cannot ") + what + ": " + library_.status_text(status);
  return false;
}

bool Fabric::open_context(const std::string& devices, std::string* error) {
  constexpr uint64_t kFeatures = 1, kReads = 2, kWakeup = 16, kMessages = 64;
  void* config = nullptr;
  if (!worked(library_.read_config(nullptr, nullptr, &config), "read its settings", error))
    return false;
  const std::unique_ptr<void, void (*)(void*)> owned(config, library_.free_config);
  const auto set = [&](const char* name, const std::string& value, const char* what) {
    return worked(library_.modify_config(config, name, value.c_str()), what, error);
  };
  // On Soft-RoCE, UCX aborts the process if it sends an RDMA datagram while the link is down. To
  // avoid datagrams, make UCX send its control messages over TCP.
  const std::string netdev = soft_roce_netdev(nic_);
  if (!netdev.empty() && !set("TLS", "\\rc_verbs,tcp:aux", "disable datagram transports"))
    return false;
  if (!devices.empty() &&
      !set("NET_DEVICES", netdev.empty() ? devices : devices + "," + netdev, "choose a NIC"))
    return false;
  // Make UCX's TCP connect non-blocking. A blocking connect could hold our mutex for minutes if
  // packets are lost.
  const std::string kinds = ucx_settings("_TLS");
  const bool has_tcp =
      !is_rdma(nic_) && (kinds.empty() || kinds.find("=tcp") != std::string::npos ||
                         kinds.find(",tcp") != std::string::npos);
  const char* const no_block = release_ >= kRdmaRelease ? "TCP_CONN_NB" : "CONN_NB";
  if ((has_tcp || !netdev.empty()) && !set(no_block, "y", "connect without blocking")) return false;
  // Disable UCX's RoCE reachability check, because UCX 1.22 wrongly reports all NICs but the first
  // as unreachable. kvstore probes each network path itself.
  const bool checks_routes = release_ >= std::pair(1U, 19U) && is_rdma(nic_);
  if (checks_routes && ucx_settings("_REACHABILITY_MODE").empty() &&
      !set("IB_ROCE_REACHABILITY_MODE", "all", "try all routes"))
    return false;
  // By default, each UCX receive queue holds 4,096 buffers of 8 KiB. RDMA reads do not use those
  // queues, so shorten them to save memory.
  if (is_rdma(nic_) && ucx_settings("_RX_QUEUE_LEN").empty() &&
      !set("IB_RX_QUEUE_LEN", "512", "shorten its queues"))
    return false;
  const ContextOptions options{kFeatures, kReads | kWakeup | kMessages};
  return worked(library_.open_context(kMajor, kMinor, &options, config, &context_), "start", error);
}

std::string Fabric::resources() const {
  return printed_by([&](FILE* to) { library_.print_context(context_, to); });
}

// Reopens UCX without AWS EFA devices, unless UCX_TLS names their transport (`srd`). EFA is unsafe
// because a read may still write to its buffer after it has failed.
bool Fabric::leave_out_srd(std::string* error) {
  const std::string printed = resources();
  has_srd_ = printed.find(" srd/") != std::string::npos;
  if (!has_srd_ || is_srd_asked_for()) return true;
  std::string others;
  for (const bool rdma : {true, false}) {
    for (const std::string& device : devices_in(printed, rdma))
      others += (others.empty() ? "" : ",") + device;
  }
  if (others.empty()) {
    *error = "UCX has no device but EFA, which is used only if UCX_TLS names srd";
    return false;
  }
  has_srd_ = false;
  library_.close_context(std::exchange(context_, nullptr));
  return open_context(others, error);
}

// Returns why GPUDirect RDMA is unsafe in this process, or null if it is safe. The checks are
// strict because GPUDirect bypasses our checksums.
const char* Fabric::gpudirect_refusal() const {
  if (has_srd_) return "a read over EFA's srd may arrive after it has failed";
  if (loaded_ucx_copies().size() > 1) return "the process has loaded several copies of UCX";
  return knows_gpus_ ? nullptr : "UCX is older than 1.16 or lacks CUDA support";
}

bool Fabric::start(std::string* error) {
  void* address = nullptr;
  size_t bytes = 0;
  if (!open_context(nic_, error) || !leave_out_srd(error) ||
      !open_worker(&server_, kReadRequestId, answer, this, error) ||
      (is_rdma(nic_) && !open_worker(&reader_, 0, nullptr, nullptr, error)) ||
      !worked(library_.worker_descriptor(server_, &wake_), "wake a thread", error) ||
      !worked(library_.worker_address(server_, &address, &bytes), "get its worker address",
              error)) {
    return false;
  }
  address_.assign(static_cast<const char*>(address), bytes);
  constexpr uint64_t kMemoryKinds = 4, kCuda = 2;
  ContextReport report{kMemoryKinds, 0, 0, 0, {}};
  // GPUDirect requires UCX_PROTO_ENABLE. Without it, UCX completes small reads with a CPU copy,
  // which cannot write to GPU memory.
  const bool chooses_well =
      release_ >= kRdmaRelease && is_on_or_unset(ucx_settings("_PROTO_ENABLE"));
  knows_gpus_ = chooses_well && library_.ask_context(context_, &report) == kUcxDone &&
                (report.memory_kinds & kCuda) != 0;
  library_.free_address(server_, address);
  thread_ = std::thread([this] { progress(); });
  return true;
}

bool Fabric::open_worker(void** worker, unsigned id, Handler* handle, void* of,
                         std::string* error) const {
  constexpr uint64_t kThreadMode = 1;
  constexpr int kOneAtATime = 1;
  const WorkerOptions options{kThreadMode, kOneAtATime};
  constexpr uint64_t kAll = 15;
  constexpr uint32_t kWholeMessages = 1;
  const HandlerOptions handler{kAll, id, kWholeMessages, handle, of};
  if (!worked(library_.open_worker(context_, &options, worker), "open a worker", error))
    return false;
  if (handle == nullptr ||
      worked(library_.handle(*worker, &handler), "set a message handler", error))
    return true;
  library_.close_worker(std::exchange(*worker, nullptr));
  return false;
}

Fabric::~Fabric() {
  {
    const std::lock_guard lock(mutex_);
    stopping_ = true;
    if (server_ != nullptr) library_.signal(server_);
  }
  if (thread_.joinable()) thread_.join();
  while (!drain()) std::this_thread::sleep_for(kPollInterval);
  for (const auto& connection : connections_) close(*connection);
  if (reader_ != nullptr) library_.close_worker(reader_);
  if (server_ != nullptr) library_.close_worker(server_);
  for (const auto& staging : staging_buffers_) library_.unmap_memory(context_, staging->handle);
  if (context_ != nullptr) library_.close_context(context_);
}

// Runs the progress thread, which serves peers' reads. It also polls our outgoing connections,
// because UCX detects dead peers only while it is polled.
void Fabric::progress() {
  std::unique_lock lock(mutex_);
  while (!stopping_) {
    int steps = 0;
    while (steps < kPollsMax && library_.progress(server_) > 0) ++steps;
    for (int step = 0; reader_ != nullptr && step < kPollsMax; ++step) {
      if (library_.progress(reader_) == 0) break;
    }
    const bool drained = drain();
    const bool quiet = steps == 0 && library_.arm(server_) == kUcxDone;
    lock.unlock();  // Other threads may call UCX while this one waits.
    pollfd ready{wake_, POLLIN, 0};
    if (quiet) poll(&ready, 1, drained ? kPauseMs : 1);
    while (mutex_waiters_.load() > 0) std::this_thread::sleep_for(kPollInterval);
    lock.lock();
  }
}

// Locks mutex_, and asks the UCX progress thread to yield it. std::mutex is not fair, so the
// progress thread could otherwise keep relocking it and starve other threads.
std::unique_lock<std::mutex> Fabric::lock_mutex() {
  mutex_waiters_.fetch_add(1);
  std::unique_lock lock(mutex_);
  mutex_waiters_.fetch_sub(1);
  return lock;
}

// ---- registered memory --------------------------------------------------------------------------

bool Fabric::map(std::span<uint8_t> memory, void** handle, std::string* key, std::string* error) {
  constexpr uint64_t kAddress = 1, kLength = 2, kAccess = 8;
  constexpr unsigned kLocalRead = 1, kLocalWrite = 2, kRemoteRead = 256;
  warn_of_ucx_copies();
  const MemoryOptions options{kAddress | kLength | kAccess, memory.data(), memory.size(), 0,
                              kLocalRead | kLocalWrite | kRemoteRead};
  if (!worked(library_.map_memory(context_, &options, handle), "register memory", error))
    return false;
  void* packed = nullptr;
  size_t bytes = 0;
  if (!worked(library_.pack_key(context_, *handle, &packed, &bytes), "pack a remote key", error)) {
    library_.unmap_memory(context_, *handle);
    return false;
  }
  key->assign(static_cast<const char*>(packed), bytes);
  library_.free_packed_key(packed);
  registered_regions_.emplace(reinterpret_cast<uintptr_t>(memory.data()), memory.size());
  return true;
}

std::unique_ptr<Fabric::Region> Fabric::lend(std::span<uint8_t> memory, std::string* error) {
  const auto lock = lock_mutex();
  void* handle = nullptr;
  std::string key;
  if (!map(memory, &handle, &key, error)) return nullptr;
  std::unique_ptr<Region> region(new Region(shared_from_this(), memory, handle));
  region->key_ = std::move(key);
  return region;
}

Fabric::StagingBuffer* Fabric::take_staging(uint64_t bytes, std::string* error) {
  const auto lock = lock_mutex();
  const auto fits =
      std::ranges::find_if(idle_, [&](StagingBuffer* one) { return one->memory.size() >= bytes; });
  if (fits != idle_.end()) {
    StagingBuffer* const staging = *fits;
    idle_.erase(fits);
    return staging;
  }
  auto staging = std::make_unique<StagingBuffer>();
  const uint64_t size = (std::max(bytes, kStagingBufferBytes) + kPageBytesMax - 1) & -kPageBytesMax;
  staging->allocation = std::make_unique_for_overwrite<uint8_t[]>(size + kPageBytesMax);
  uint8_t* const start = staging->allocation.get();
  staging->memory = {start + -reinterpret_cast<uintptr_t>(start) % kPageBytesMax, size};
  if (!map(staging->memory, &staging->handle, &staging->key, error)) return nullptr;
  return staging_buffers_.emplace_back(std::move(staging)).get();
}

void Fabric::give_staging(StagingBuffer* staging) {
  const auto lock = lock_mutex();
  idle_.push_back(staging);
}

// Returns whether `range` lies entirely inside one registered memory region. Regions may overlap,
// so several of them must be checked.
bool Fabric::is_registered(Range range) const {
  const auto after = registered_regions_.upper_bound({range.source, UINT64_MAX});
  return std::any_of(std::make_reverse_iterator(after), registered_regions_.rend(),
                     [&](const auto& region) {
                       const auto [begin, bytes] = region;
                       return range.bytes <= bytes && range.source - begin <= bytes - range.bytes;
                     });
}

// Splits RDMA reads so that each destination buffer lies within one registered memory region. If a
// buffer spanned two regions, UCX would have to register it again.
std::vector<Fabric::Copy> Fabric::split_at_regions(std::span<const Copy> copies) const {
  std::vector<Copy> parts;
  parts.reserve(copies.size());
  for (Copy rest : copies) {
    while (rest.bytes > 0) {
      const auto begin = reinterpret_cast<uintptr_t>(rest.target);
      const auto next = registered_regions_.upper_bound({begin, UINT64_MAX});
      const uint64_t bytes = next == registered_regions_.end()
                                 ? rest.bytes
                                 : std::min<uint64_t>(rest.bytes, next->first - begin);
      parts.push_back({rest.target, rest.source, bytes, rest.key});
      rest = {rest.target + bytes, rest.source + bytes, rest.bytes - bytes, rest.key};
    }
  }
  return parts;
}

Fabric::Region::~Region() {
  const auto lock = fabric_->lock_mutex();
  fabric_->registered_regions_.erase(fabric_->registered_regions_.find(
      {reinterpret_cast<uintptr_t>(memory_.data()), memory_.size()}));
  fabric_->library_.unmap_memory(fabric_->context_, handle_);
}

}  // namespace kvstore
