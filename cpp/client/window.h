// A node's memory as a client reads it over UCX, and the client's own memory that the node reads:
// registering what each caller has would cost more than a copy, and checksums want a pass anyway.
//
// Threads: any.
#pragma once

#include <atomic>
#include <cstdint>
#include <memory>
#include <span>
#include <string>

#include "values/types.h"
#include "wire/ucx.h"
#include "wire/wire_messages.h"

namespace kvstore {

class Window {
 public:
  static wire::Reach greeting(const Fabric& fabric);
  // What `node` has answered to it. Null, with why: among others if a first read does not come
  // through, since UCX may choose a way that leads nowhere.
  static std::shared_ptr<Window> open(std::shared_ptr<Fabric> fabric, wire::Reached node,
                                      const Patience& patience, Io* failed, std::string* error);

  // Bytes of the node's segment. After anything but kDone nothing more is read.
  struct Piece {
    uint8_t* target;
    Extent source;
  };
  Io read(std::span<const Piece> pieces, const Patience& patience);

  const std::string& lanes() const { return lanes_; }

  // Whether cards move a GPU's memory without the host's (GPUDirect). The user has to ask for it,
  // and the first transfer that fails ends it.
  bool reaches_gpus() const { return no_gpus_.load() == nullptr; }
  void lose_gpus(const char* why = "a NIC could not reach it") { no_gpus_ = why; }
  std::string gpus() const;              // in words, behind the lanes
  std::string why_no_gpudirect() const;  // in brackets; empty if nobody asked for it
  Fabric& fabric() const { return *fabric_; }

 private:
  Window() = default;
  std::shared_ptr<Fabric> fabric_;
  wire::Reached node_;
  std::string lanes_;
  std::atomic<const char*> no_gpus_{""};  // why; empty: nobody asked; null: it does
};

}  // namespace kvstore
