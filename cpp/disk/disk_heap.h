// The functions in this file free the in-memory metadata of SSD blocks, and return that memory to
// the OS.
// Threads: any thread may call them.
#pragma once

#include <cstddef>
#include <type_traits>

namespace kvstore {

// Returns all whole pages in this range to the OS. Those pages read as zeros afterwards.
void return_pages(void* memory, size_t bytes);

// Frees a vector or string, and returns its pages to the OS. A plain free() would leave the memory
// in the malloc arena of a startup thread, where nothing reuses it.
template <class List>
void free_with_pages(List* list) {
  static_assert(std::is_trivially_destructible_v<typename List::value_type>);
  return_pages(list->data(), list->size() * sizeof(typename List::value_type));
  List().swap(*list);
}

}  // namespace kvstore
