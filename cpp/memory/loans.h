// The Loans class acts as a read-write lock on user buffers. While a get is writing to a buffer, no
// other put or get may use that buffer.
//
// Threads: the class is thread-safe.
// Ownership: a Loan object keeps a reference to the caller's vector of buffers, so the vector must
// outlive the object.
#pragma once

#include <cstdint>
#include <mutex>
#include <vector>

#include "memory/block_memory.h"

namespace kvstore {

class Loans {
 public:
  class Loan {
   public:
    Loan(Loans& loans, const std::vector<BlockMemory>& memory, bool writable);
    ~Loan();
    Loan(const Loan&) = delete;
    Loan& operator=(const Loan&) = delete;
    // Returns true if the buffers were locked successfully. Several puts may share a buffer, but a
    // get needs exclusive access.
    bool granted() const { return granted_; }

   private:
    Loans& loans_;
    const std::vector<BlockMemory>& memory_;
    const bool writable_;
    uintptr_t low_ = UINTPTR_MAX;
    uintptr_t high_ = 0;
    bool granted_ = false;
  };

 private:
  std::mutex mutex_;
  std::vector<const Loan*> granted_;  // mutex_ guards this list.
};

}  // namespace kvstore
