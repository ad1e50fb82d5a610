// The functions in this file free the block records of a disk region and return their memory to the
// OS.
// Threads: any thread may call them.
#pragma once

#include <cstddef>
#include <type_traits>

namespace kvstore {

// Returns all whole pages in this range to the OS. Those pages read as zeros afterwards.
void return_pages(void* memory, size_t bytes);

// Frees a vector or string, and returns its pages to the OS. malloc keeps freed memory in the arena
// of the allocating thread, and the threads that restore records at startup never allocate again.
// With a plain free, the heap doubled as the restored regions were replaced.
template <class List>
void free_with_pages(List* list) {
  static_assert(std::is_trivially_destructible_v<typename List::value_type>);
  return_pages(list->data(), list->size() * sizeof(typename List::value_type));
  List().swap(*list);
}

}  // namespace kvstore
