// This file lets an engine register its paged KV cache once, so that later calls pass only page
// numbers. Everything in this file requires the GIL.
#include <pybind11/numpy.h>
#include <pybind11/stl.h>

#include <algorithm>
#include <memory>
#include <string>
#include <utility>
#include <vector>

#include "gpu/gpu_call.h"
#include "python/bindings.h"
#include "values/notices.h"

namespace py = pybind11;

namespace kvstore {
namespace {

// Raises InvalidArgument if a page number is out of range. Pass once=true to also reject a page
// that is listed twice.
void check_pages(const py::array_t<int64_t>& pages, size_t num_pages, bool once) {
  const auto numbers = pages.unchecked<1>();
  std::vector<bool> seen(once ? num_pages : 0);
  for (py::ssize_t i = 0; i < numbers.shape(0); ++i) {
    const auto number = static_cast<uint64_t>(numbers(i));
    const auto refuse = [&](const std::string& why) {
      raise_error("InvalidArgument",
                  "pages[" + std::to_string(i) + "] is " + std::to_string(numbers(i)) + why);
    };
    if (number >= num_pages) refuse("; the cache has pages 0 to " + std::to_string(num_pages - 1));
    if (!once) continue;
    if (seen[number]) refuse(", a duplicate; a page holds one block");
    seen[number] = true;
  }
}

// This class describes the memory layout of an engine's paged KV cache, and keeps the engine's
// arrays alive. All pages have the same layout and are evenly spaced.
class Pages {
 public:
  // `layers` lists each layer's arrays, in the order in which their bytes are stored in a block.
  // Every array must have the same number of pages on axis 0.
  Pages(const std::vector<std::vector<py::object>>& layers, uint64_t block_bytes,
        const std::optional<std::string>& dtype_name);

  size_t num_pages() const { return num_pages_; }
  bool on_gpu() const { return !on_device_.empty(); }
  // Runs the GPU self-test and starts page-locking the store's memory, so that the first request is
  // not delayed. Returns false if the KV cache is not on a GPU.
  bool prepare(Store& store) const;
  // Returns the Buffers for these page numbers. REQUIRES: `self` is the Python wrapper of a Pages.
  static std::shared_ptr<Buffers> buffers(const py::object& self, const py::array_t<int64_t>& pages,
                                          bool writable, bool ordered);
  // Copies all pages to or from a pinned host buffer, without checksums. `kvstore doctor` uses this
  // to measure the raw GPU copy speed.
  void move_unchecked(uintptr_t flat, bool to_gpu) const;

 private:
  void add(const ArrayView& view, const std::string& name);
  BlockMemory page(size_t number) const { return first_page_.moved_by(number * page_stride_); }

  Exports exports_;
  DeviceArrays on_device_;
  size_t num_pages_ = 0;
  // page_stride_ is the distance between pages in bytes. A negative stride uses two's complement.
  uint64_t page_stride_ = 0;
  uintptr_t first_page_address_ =
      0;  // first_page_address_ is the address of page 0 in the engine's first array.
  std::shared_ptr<BlockMemory::Runs> runs_ = std::make_shared<BlockMemory::Runs>();
  BlockMemory first_page_;
};

Pages::Pages(const std::vector<std::vector<py::object>>& layers, uint64_t block_bytes,
             const std::optional<std::string>& dtype_name) {
  ArrayReader reader(&exports_, true, dtype_name);
  ArrayView view;
  for (size_t layer = 0; layer < layers.size(); ++layer) {
    for (size_t i = 0; i < layers[layer].size(); ++i) {
      Place place{.layer = layer};
      if (layers[layer].size() > 1) place.piece = i;
      reader.read(layers[layer][i], place, &view);
      add(view, reader.describe(place));
    }
  }
  on_device_ = reader.on_device();
  first_page_ = {0, runs_};
  const BlockMemory& first = first_page_;
  if (first.bytes() != block_bytes) {
    raise_error("SpecMismatch", "a page of all layers has " + std::to_string(first.bytes()) +
                                    " bytes, the spec's block has " + std::to_string(block_bytes));
  }
  // Only the first two pages and the last are checked for overlap. That is enough to catch a wrong
  // stride, or a layer that was passed twice.
  std::vector<BlockMemory> some{first};
  if (num_pages_ > 1) some.push_back(page(1));
  if (num_pages_ > 2) some.push_back(page(num_pages_ - 1));
  if (any_overlap(some)) {
    raise_error("InvalidArgument",
                "pages or layers overlap: they share memory; pass each layer's own view once");
  }
}

void Pages::add(const ArrayView& view, const std::string& name) {
  const auto count = view.dims == 0 ? 0 : static_cast<size_t>(view.shape[0]);
  if (count == 0) raise_error("InvalidArgument", name + " has no pages on its first axis");
  const auto stride = static_cast<uint64_t>(view.strides[0]);
  if (first_page_address_ == 0) {
    first_page_address_ = view.data;
    num_pages_ = count;
    page_stride_ = stride;
  }
  if (count != num_pages_) {
    raise_error("InvalidArgument", name + " has " + std::to_string(count) +
                                       " pages, the arrays before it " +
                                       std::to_string(num_pages_) + "; pass as many of each");
  }
  if (count > 1 && stride != page_stride_) {
    raise_error("InvalidArgument",
                name + " has its pages " + std::to_string(static_cast<int64_t>(stride)) +
                    " bytes apart, the arrays before it " +
                    std::to_string(static_cast<int64_t>(page_stride_)) +
                    "; register layers with other distances as caches of their own");
  }
  append_run(runs_.get(), make_run(view.data, view.item_bytes, view.shape_span().subspan(1),
                                   view.strides_span().subspan(1)));
}

bool Pages::prepare(Store& store) const {
  const Device* const device = on_device_.device();
  if (device == nullptr) return false;
  const Store::Call call(store);
  std::string error;
  without_gil_if(true, [&] {
    if (device->prepare(&error)) call->use_gpu(*device);
  });
  if (!error.empty()) add_notice("warning", "saves and loads will fail: " + error);
  check_device();
  return true;
}

std::shared_ptr<Buffers> Pages::buffers(const py::object& self, const py::array_t<int64_t>& pages,
                                        bool writable, bool ordered) {
  const auto& paged = self.cast<const Pages&>();
  check_pages(pages, paged.num_pages_, writable);
  const auto numbers = pages.unchecked<1>();
  std::vector<BlockMemory> blocks, marks;
  blocks.reserve(numbers.shape(0));
  marks.reserve(numbers.shape(0));
  for (py::ssize_t i = 0; i < numbers.shape(0); ++i) {
    const auto number = static_cast<uint64_t>(numbers(i));
    blocks.push_back(paged.page(number));
    marks.emplace_back(paged.first_page_address_ + number * paged.page_stride_, 1);
  }
  return std::make_shared<Buffers>(std::move(blocks), std::move(marks),
                                   paged.on_device_.record_event(ordered), self);
}

void Pages::move_unchecked(uintptr_t flat, bool to_gpu) const {
  if (!on_gpu()) raise_error("InvalidArgument", "these pages are not on a GPU");
  const uint64_t bytes = first_page_.bytes();
  std::vector<BlockMemory> blocks(num_pages_);
  std::vector<BlockSpan> spans;
  for (size_t i = 0; i < num_pages_; ++i) {
    blocks[i] = page(i);
    spans.push_back({&blocks[i], 0, bytes, flat + i * bytes});
  }
  GpuCall call(*on_device_.device(), num_pages_ * bytes);
  without_gil_if(true, [&] {
    CallStream(call).move(spans, {}, to_gpu ? GpuFlow::kToGpu : GpuFlow::kFromGpu);
  });
  check_device(call.error());
}

}  // namespace

void bind_paged(py::module_& m) {
  py::class_<Pages>(m, "Pages")
      .def(py::init<const std::vector<std::vector<py::object>>&, uint64_t,
                    const std::optional<std::string>&>())
      .def_property_readonly("num_pages", &Pages::num_pages)
      .def("prepare", &Pages::prepare)
      .def_property_readonly("on_gpu", &Pages::on_gpu)
      .def("move_unchecked", &Pages::move_unchecked)
      .def("buffers", &Pages::buffers, py::arg("pages"), py::arg("writable"),
           py::arg("ordered") = true);
}

}  // namespace kvstore
