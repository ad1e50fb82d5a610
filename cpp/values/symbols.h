// This file finds functions in libraries that are loaded at run time, such as CUDA or UCX.
#pragma once

#include <dlfcn.h>

namespace kvstore {

// Returns whether the library has the function.
template <class Function>
bool find_symbol(void* library, const char* name, Function** function) {
  *function = reinterpret_cast<Function*>(dlsym(library, name));
  return *function != nullptr;
}

}  // namespace kvstore
