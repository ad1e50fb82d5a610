// A forked child must destroy nothing of its parent's. A destructor could hang there, because the
// child lacks the object's threads and may have inherited locked mutexes. So every object that owns
// threads, or that Python can keep after its store has closed, is created with this deleter.
#pragma once

#include <unistd.h>

#include <memory>
#include <utility>

namespace kvstore {

// ForkAware deletes an object only in the process that created the deleter.
struct ForkAware {
  pid_t owner = getpid();
  template <class T>
  void operator()(T* object) const {
    if (getpid() == owner) delete object;
  }
};

template <class T, class... Arguments>
std::shared_ptr<T> make_fork_aware(Arguments&&... arguments) {
  return {new T(std::forward<Arguments>(arguments)...), ForkAware{}};
}

}  // namespace kvstore
