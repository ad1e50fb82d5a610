// Loans tracks the caller's memory that running calls are using, so that no call writes memory that
// another call is reading or writing.
//
// Threads: the class is thread-safe.
// Ownership: a Loan refers to the caller's list of blocks, which must outlive it.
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
    // Returns false if the memory overlaps that of another running call, and either call writes to
    // it.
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
