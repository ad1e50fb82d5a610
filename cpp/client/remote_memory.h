// A node's memory as this process reads it over UCX: a rail for each NIC here (network_paths.h), which is
// paired with one of the node's.
//
// A rail carries reads only after a probe has connected it, so no call waits for a connection.
// While the node registers its pool, the probes wait for its keys.
// Threads: any. Each probe has one of its own.
// Owns: its probes, which end with it.
#pragma once

#include <atomic>
#include <condition_variable>
#include <cstdint>
#include <memory>
#include <optional>
#include <span>
#include <string>
#include <thread>

#include "client/link.h"
#include "client/network_paths.h"
#include "wire/ucx.h"
#include "wire/wire_messages.h"

namespace kvstore {

class RemoteMemory {
 public:
  struct Options {
    std::string node;
    Fabrics fabrics;  // as Fabric::open_all gives them
    Home home;
    Nanos timeout = 0;  // of the calls; a probe waits at least as long
    // It is for a node's copies: they go into its pool, and a source without a NIC is refused.
    bool only_nics = false;
  };
  // Asks the node how it is reached. Null, with why.
  static std::shared_ptr<RemoteMemory> open(Link& node, Options options, Deadline wait, Io* failed,
                                            std::string* error);
  ~RemoteMemory();

  // ---- which rails work
  // Begins the probes that are due. With `node` they also have it read back, as it does in a put.
  // REQUIRES without `node`: the link that opened this lives, and is idle. It may ask there for keys.
  void probe(const std::optional<Link::Wanted>& node);
  // Waits until a rail is up, or none can be. A node that registers its pool gets as long again for
  // that, and if it needs longer, TCP serves meanwhile: the result is kDone.
  Io wait_for_path(Deadline wait, std::string* error);
  NetworkPaths& paths() { return paths_; }
  bool works() const { return !paths_.for_slices(Flow::kIn).empty(); }
  bool awaits_keys() const { return !has_keys_.load(); }
  std::string lanes() const;
  std::vector<wire::Ping> take_updates();  // for the node's metrics

  // ---- moving bytes
  // Bounds one try, and leaves time for another rail and for TCP.
  static Deadline one_try(Deadline call);
  struct Piece {
    uint8_t* target;
    Extent source;  // in the node's segment
  };
  // After anything but kDone nothing more is read. REQUIRES: the rail has been up.
  Io read(size_t path, std::span<const Piece> pieces, const Deadline& wait);
  void address(size_t path, wire::Fetch* message) const;  // The node is to read over this rail.
  Fabric& fabric(size_t path) const { return *options_.fabrics[path]; }

  // Whether NICs move a GPU's memory without the host's (GPUDirect). The user has to ask for it,
  // and the first transfer that fails ends it.
  bool reaches_gpus() const { return no_gpus_.load() == nullptr; }
  void lose_gpus(const char* why = "a NIC could not reach it") { no_gpus_ = why; }
  std::string gpus() const;              // in words, behind the lanes
  std::string why_no_gpudirect() const;  // in brackets; empty if nobody asked for it

 private:
  struct Pair {
    std::atomic<size_t> theirs{0};  // the node's NIC
    // Guarded by mutex_.
    std::thread probe;
    bool probing = false;
    size_t probes = 0;  // that have ended
    std::string lanes;
    std::string error;  // of the last probe
    uint64_t reported_sent = 0, reported_received = 0;
  };
  RemoteMemory(Options options, Link& link, wire::Reach reach, wire::Reached node);
  void take_keys(wire::Reached* reached);
  Io ask_for_keys(Link& node);
  Io wait_for_keys(const Link::Wanted& node);
  void connect(size_t path, size_t probes, const std::optional<Link::Wanted>& node);
  Io try_pair(size_t path, const std::optional<Link::Wanted>& node, std::string* lanes,
              std::string* error);
  Io let_node_read_back(size_t path, const Link::Wanted& node, const Deadline& wait);
  size_t first_choice(size_t path) const;

  const Options options_;
  Link* const link_;  // the one that opened this
  const wire::Reach reach_;
  const std::vector<wire::Nic> nics_;  // the node's: at least one, which has no name if UCX chooses
  const uint64_t blocks_;              // where its pool begins
  const bool reads_back_;              // The node knows the probe for that.
  const size_t turn_ = random_id().low >> 1;
  NetworkPaths paths_;
  std::vector<Pair> pairs_;
  std::mutex asking_;  // One probe asks for the keys, and the others wait for it.
  std::atomic<bool> has_keys_{false};
  // These two are constant once has_keys_ is set.
  uint64_t piece_bytes_ = 0;
  std::vector<wire::PieceKeys> pieces_;  // by the node's NIC
  std::atomic<bool> ending_{false};
  std::atomic<const char*> no_gpus_{""};  // why; empty: nobody asked; null: it does
  mutable std::mutex mutex_;
  std::condition_variable probed_;
};

}  // namespace kvstore
