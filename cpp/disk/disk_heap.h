// Frees the records of a region so that the process shrinks. Threads: any.
#pragma once

#include <cstddef>
#include <type_traits>

namespace kvstore {

// Gives the whole pages within these bytes back to the system. They read as zeros afterwards.
void return_pages(void* memory, size_t bytes);

// malloc keeps what is freed for the thread that took it. The threads of a start take no more, so
// without this the heap doubled while their regions were replaced.
template <class List>
void free_with_pages(List* list) {
  static_assert(std::is_trivially_destructible_v<typename List::value_type>);
  return_pages(list->data(), list->size() * sizeof(typename List::value_type));
  List().swap(*list);
}

}  // namespace kvstore
