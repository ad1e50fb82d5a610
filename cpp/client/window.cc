#include "client/window.h"

#include <algorithm>
#include <array>
#include <string_view>
#include <utility>
#include <vector>

#include "wire/ucx_library.h"

namespace kvstore {
namespace {

constexpr Nanos kFirstReadPatience = 3'000 * kMillisecond;

}  // namespace

wire::Reach Window::greeting(const Fabric& fabric) {
  return {fabric.address(), ucx_settings(kUcxMustAgree)};
}

std::shared_ptr<Window> Window::open(std::shared_ptr<Fabric> fabric, wire::Reached node,
                                     const Patience& patience, Io* failed, std::string* error) {
  if (!node.why.empty()) {
    *failed = Io::kRefused;
    *error = "the node refuses UCX: " + node.why;
    return nullptr;
  }
  std::shared_ptr<Window> window(new Window());
  window->fabric_ = std::move(fabric);
  window->node_ = std::move(node);
  Patience brief = patience;
  brief.deadline = std::min(patience.deadline, monotonic_now() + kFirstReadPatience);
  std::array<uint8_t, 8> some;
  const Piece first{some.data(), {0, some.size()}};
  *failed = window->read({&first, 1}, brief);
  bool emulated = false;
  window->lanes_ = window->fabric_->lanes(window->node_.address, &emulated);
  if (*failed == Io::kDone) {
    // NOLINTNEXTLINE(concurrency-mt-unsafe): nobody changes the environment meanwhile
    const char* const wanted = getenv("KVSTORE_GPUDIRECT");
    if (wanted != nullptr && std::string_view(wanted) == "1") {
      window->no_gpus_ = nullptr;
      if (!window->fabric_->knows_gpus())
        window->no_gpus_ = "UCX is older than 1.16 or knows no CUDA";
      if (emulated) window->no_gpus_ = "no NIC reads by itself";
    }
    return window;
  }
  // It answers over TCP: it is the way that is wrong.
  if (*failed == Io::kTimedOut && monotonic_now() < patience.deadline) *failed = Io::kLost;
  const std::string settings = ucx_settings();
  *error = window->lanes_.empty() ? "UCX finds no route to its memory"
                                  : "its memory cannot be read by " + window->lanes_;
  if (!settings.empty()) *error += " (with " + settings + ")";
  *error += "; UCX_NET_DEVICES and UCX_TLS, on both sides, choose another route";
  return nullptr;
}

std::string Window::gpus() const {
  const char* const why = no_gpus_.load();
  if (why == nullptr) return "; a GPU's memory too (GPUDirect)";
  if (*why == '\0') return "";  // nobody asked
  return "; blocks on a GPU pass through the host's memory: " + std::string(why);
}

std::string Window::why_no_gpudirect() const {
  const char* const why = no_gpus_.load();
  return why == nullptr || *why == '\0' ? "" : " (no GPUDirect: " + std::string(why) + ")";
}

Io Window::read(std::span<const Piece> pieces, const Patience& patience) {
  std::vector<Fabric::Copy> copies;
  copies.reserve(pieces.size());
  for (const Piece& piece : pieces)
    copies.push_back({piece.target, node_.blocks + piece.source.offset, piece.source.bytes});
  return fabric_->read(node_.address, node_.key, copies, patience);
}

}  // namespace kvstore
