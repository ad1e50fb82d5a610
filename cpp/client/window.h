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
  void lose_gpus() { no_gpus_ = "a NIC could not reach it"; }
  std::string gpus() const;  // in words, behind the lanes
  std::unique_ptr<Fabric::Region> lend(std::span<uint8_t> memory, std::string* error) {
    return fabric_->lend(memory, error);
  }

  // Registered memory that one call borrows from the fabric.
  class StagingBuffer {
   public:
    StagingBuffer(Window& window, uint64_t bytes)
        : fabric_(*window.fabric_), held_(fabric_.take_passage(bytes, &error_)) {}
    ~StagingBuffer() {
      if (held_ != nullptr) fabric_.give_passage(held_);
    }
    StagingBuffer(const StagingBuffer&) = delete;
    StagingBuffer& operator=(const StagingBuffer&) = delete;
    explicit operator bool() const { return held_ != nullptr; }
    uint8_t* memory() const { return held_->memory.get(); }
    const std::string& key() const { return held_->key; }

   private:
    Fabric& fabric_;
    std::string error_;
    Fabric::Passage* const held_;
  };

 private:
  Window() = default;
  std::shared_ptr<Fabric> fabric_;
  wire::Reached node_;
  std::string lanes_;
  std::atomic<const char*> no_gpus_{""};  // why; empty: nobody asked; null: it does
};

}  // namespace kvstore
