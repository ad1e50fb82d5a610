// Provides virtual time, and fibers that replace the threads of simulated processes. Only one fiber
// runs at a time, until it waits, so a seed always produces the same history.
#pragma once

#include <sanitizer/asan_interface.h>
#include <ucontext.h>

#include <functional>
#include <map>
#include <memory>
#include <random>

#include "values/types.h"

namespace kvstore::sim {

inline constexpr Nanos kSecond = 1'000 * kMillisecond;

struct Process {
  size_t host = 0;
  bool alive = true;
  Nanos frozen_until = 0;
};

class Scheduler {
 public:
  struct Fiber {
    const Process* process = nullptr;
    std::function<void()> body;
    std::unique_ptr<char[]> stack;
    ucontext_t own{}, caller{};
    const void* caller_stack = nullptr;  // AddressSanitizer needs the bounds of the caller's stack.
    size_t caller_stack_bytes = 0;
    uint64_t turn = 0;  // `turn` numbers the fiber's waits, so that stale wake-ups are ignored.
    bool cancelled = false, done = false;
  };
  using FiberPtr = std::shared_ptr<Fiber>;
  // A Signal lists the waiting fibers, each with the number of its current wait.
  using Signal = std::map<uint64_t, std::pair<FiberPtr, uint64_t>>;

  explicit Scheduler(uint64_t seed) : random_(seed), state_{1'000 * kSecond, mix(seed)} {
    simulated = &state_;
  }
  ~Scheduler() { simulated = nullptr; }
  Scheduler(const Scheduler&) = delete;
  Scheduler& operator=(const Scheduler&) = delete;

  Nanos now() const { return state_.now; }
  uint64_t draw(uint64_t end) { return random_() % end; }
  Nanos draw_time(Nanos least, Nanos most) {
    return least + static_cast<Nanos>(draw(static_cast<uint64_t>(most - least) + 1));
  }
  bool chance(unsigned percent) { return draw(100) < percent; }

  void at(Nanos when, std::function<void()> event) {
    events_.emplace(std::max(when, now()), std::move(event));
  }
  void run(Nanos time) {
    const Nanos end = now() + time;
    while (!events_.empty() && events_.begin()->first <= end) {
      const auto event = events_.extract(events_.begin());
      state_.now = event.key();
      event.mapped()();
    }
    state_.now = end;
  }
  void drop_events() { events_.clear(); }

  // REQUIRES: the fiber is cancelled before its process is deleted.
  FiberPtr spawn(const Process& process, std::function<void()> body) {
    auto fiber = std::make_shared<Fiber>(&process, std::move(body));
    wake(fiber, 0, now());
    return fiber;
  }
  // Unwinds the fiber's stack immediately. REQUIRES: the fiber is not the running one.
  void cancel(const FiberPtr& fiber) {
    fiber->cancelled = true;
    if (fiber->stack != nullptr) resume(fiber);
    fiber->done = true;
    fiber->body = nullptr;
  }

  // ---- Calls that must run on a fiber
  void sleep(Nanos time) { wait(nullptr, now() + time); }
  void wait(Signal* signal, Nanos until) {
    Fiber& self = *running_;
    const uint64_t place = ++num_waits_;
    if (signal != nullptr) (*signal)[place] = {running_, self.turn};
    if (until != kNever) wake(running_, self.turn, until);
    leave(self);
    if (signal != nullptr) signal->erase(place);
    if (self.cancelled) throw Cancelled();
  }
  void raise(Signal& signal) {
    for (const auto& [place, waiter] : std::exchange(signal, {}))
      wake(waiter.first, waiter.second, now());
  }

 private:
  struct Cancelled {};
  static constexpr size_t kStackBytes = 512 << 10;

  void wake(const FiberPtr& fiber, uint64_t turn, Nanos when) {
    at(when, [this, fiber, turn] {
      if (fiber->done || fiber->turn != turn) return;
      if (fiber->process->frozen_until > now())
        return wake(fiber, turn, fiber->process->frozen_until);
      resume(fiber);
    });
  }

  void resume(const FiberPtr& fiber) {
    if (fiber->stack == nullptr) {
      fiber->stack = std::make_unique_for_overwrite<char[]>(kStackBytes);
      getcontext(&fiber->own);
      fiber->own.uc_stack = {fiber->stack.get(), 0, kStackBytes};
      makecontext(&fiber->own, &enter, 0);
    }
    ++fiber->turn;
    const FiberPtr outer = std::exchange(running_, fiber);
    void* frames = nullptr;
    begin_switch(&frames, fiber->stack.get(), kStackBytes);
    swapcontext(&fiber->caller, &fiber->own);
    end_switch(frames, nullptr, nullptr);
    running_ = outer;
    if (!fiber->done) return;
    ASAN_UNPOISON_MEMORY_REGION(fiber->stack.get(), kStackBytes);
    fiber->stack.reset();
    fiber->body = nullptr;
  }
  static void enter() {
    Fiber& self = *running_;
    end_switch(nullptr, &self.caller_stack, &self.caller_stack_bytes);
    try {
      self.body();
    } catch (const Cancelled&) {  // NOLINT(bugprone-empty-catch): Cancelled only unwinds the stack.
    }
    self.done = true;
    leave(self);
  }
  static void leave(Fiber& self) {
    void* frames = nullptr;
    begin_switch(self.done ? nullptr : &frames, self.caller_stack, self.caller_stack_bytes);
    swapcontext(&self.own, &self.caller);
    end_switch(frames, &self.caller_stack, &self.caller_stack_bytes);
  }
#ifdef __SANITIZE_ADDRESS__
  static constexpr auto begin_switch = __sanitizer_start_switch_fiber;
  static constexpr auto end_switch = __sanitizer_finish_switch_fiber;
#else
  static void begin_switch(void**, const void*, size_t) {}
  static void end_switch(void*, const void**, size_t*) {}
#endif

  static inline FiberPtr running_;
  std::mt19937_64 random_;
  Simulated state_;
  // Events with the same time run in insertion order.
  std::multimap<Nanos, std::function<void()>> events_;
  uint64_t num_waits_ = 0;
};

}  // namespace kvstore::sim
