#include "client/ucx_buffers.h"

#include <algorithm>

#include "values/notices.h"

namespace kvstore {

UcxBuffers::Buffer UcxBuffers::take(Window& window, std::optional<size_t> rail, uint64_t bytes,
                                    GpuCall* gpu, const Deadline& wait) {
  if (gpu != nullptr && rail && window.reaches_gpus() && bytes <= kPassageBytes) {
    if (Buffer buffer = take_on_gpu(window, *rail, gpu->device(), wait)) return buffer;
  }
  std::string error;
  Fabric& fabric = window.fabric(rail.value_or(0));
  Fabric::Passage* const passage = fabric.take_passage(bytes, &error);
  if (passage == nullptr && rail) {
    window.rails().fail(*rail, "no buffer could be registered: " + error);
    return {};
  }
  if (passage == nullptr) {  // TCP needs no registration.
    const auto plain = std::make_shared<std::vector<uint8_t>>(bytes);
    return {{plain->data(), 0}, {}, plain};
  }
  std::shared_ptr<void> loan(passage,
                             [&fabric](Fabric::Passage* one) { fabric.give_passage(one); });
  if (gpu != nullptr && passage->pin == nullptr && !pins_refused_.load()) {
    passage->pin = gpu->device().pin(passage->memory, &error);
    if (passage->pin == nullptr && !pins_refused_.exchange(true))
      add_notice("warning", "the CPU copies blocks between UCX's buffers and the GPU's: " + error);
  }
  return {{passage->memory.data(), passage->pin == nullptr ? 0 : UINT64_MAX},
          passage->key,
          std::move(loan)};
}

UcxBuffers::Buffer UcxBuffers::take_on_gpu(Window& window, size_t rail, const Device& device,
                                           const Deadline& wait) {
  std::unique_lock lock(mutex_);
  const auto idle = std::ranges::find_if(on_gpu_, [&](const auto& one) {
    return !one->used && one->fabric == &window.fabric(rail) && &one->memory->device() == &device;
  });
  OnGpu* one = idle == on_gpu_.end() ? nullptr : idle->get();
  if (one == nullptr) {
    lock.unlock();
    auto made = make_on_gpu(window, rail, device, wait);
    if (made == nullptr) return {};
    lock.lock();
    one = on_gpu_.emplace_back(std::move(made)).get();
  }
  one->used = true;
  lock.unlock();
  const auto give_back = [this](OnGpu* own) {
    const std::lock_guard again(mutex_);
    own->used = false;
  };
  return {{one->memory->bytes().data(), UINT64_MAX, true}, one->region->key(), {one, give_back}};
}

// Returns null, and ends GPUDirect, if the GPU is full or the NIC cannot reach it.
std::unique_ptr<UcxBuffers::OnGpu> UcxBuffers::make_on_gpu(Window& window, size_t rail,
                                                           const Device& device,
                                                           const Deadline& wait) {
  std::string error;
  auto made = std::make_unique<OnGpu>();
  made->memory = device.allocate(kPassageBytes, &error);
  if (made->memory == nullptr) {
    window.lose_gpus("the GPU has no room for a buffer");
    return nullptr;
  }
  made->fabric = &window.fabric(rail);
  made->region = window.fabric(rail).lend(made->memory->bytes(), &error);
  const Window::Piece some{made->memory->bytes().data(), {0, 8}};
  const Io io =
      made->region == nullptr ? Io::kLost : window.read(rail, {&some, 1}, Window::one_try(wait));
  if (io == Io::kDone && device.see_card(&error)) return made;
  if (io != Io::kCancelled) window.lose_gpus();
  return nullptr;
}

UcxBuffers::OnGpu::~OnGpu() {
  if (region == nullptr) return;
  const Device::Current current(memory->device());
  region.reset();  // It is deregistered before the memory is freed.
}

}  // namespace kvstore
