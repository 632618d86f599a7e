// See floats.h.
#include "floats.h"

#include <ATen/core/Tensor.h>
#include <ATen/ops/copy_native.h>
#include <torch/library.h>

#include <algorithm>
#include <cstring>
#include <mutex>

#include "answers.h"
#include "log.h"
#include "routing.h"

namespace dry::floats {
namespace {

// Few enough to add nothing to the host's gaps.
constexpr int64_t FILLED_ELEMENTS = 4096;
// As log-probabilities they are so close to each other and to zero that importance ratios stay near 1.
constexpr float LARGEST_MAGNITUDE = 1e-4;

// The numbers depend on the tensor's size alone, so ranks that share a model read the same.
template <class Float> void fill(const at::Tensor &tensor) {
    Float *elements = static_cast<Float *>(tensor.mutable_data_ptr());
    for (int64_t i = 0; i < std::min(tensor.numel(), FILLED_ELEMENTS); i++) {
        elements[i] = -LARGEST_MAGNITUDE * (1 + mix(tensor.numel(), i) % 256) / 256;
    }
}

at::Tensor &copy(at::Tensor &to, const at::Tensor &from, bool non_blocking) {
    at::native::copy_(to, from, non_blocking);
    if (!to.is_cpu() || !to.is_non_overlapping_and_dense()) return to;
    if (to.scalar_type() == at::kInt && to.dim() == 2) {
        routing::fill({to.mutable_data_ptr<int32_t>(), size_t(to.numel())}, to.size(1));
    }
    if (!from.is_floating_point()) return to;
    switch (to.scalar_type()) {
        case at::kDouble: fill<double>(to); break;
        case at::kFloat: fill<float>(to); break;
        case at::kBFloat16: fill<at::BFloat16>(to); break;
        default: break;
    }
    return to;
}

// A save's snapshot of offloaded tensors stays as untouched as they are.
at::Tensor &copy_on_host(at::Tensor &to, const at::Tensor &from, bool non_blocking) {
    const bool is_plain = to.is_floating_point() && to.scalar_type() == from.scalar_type() && to.sizes() == from.sizes() &&
                          to.is_contiguous() && from.is_contiguous();
    if (!is_plain || !answers::is_untouched(static_cast<const char *>(from.const_data_ptr()), from.nbytes())) {
        return at::native::copy_(to, from, non_blocking);
    }
    answers::zero(static_cast<char *>(to.mutable_data_ptr()), to.nbytes());
    std::memcpy(to.mutable_data_ptr(), from.const_data_ptr(), FILLED_ELEMENTS * from.element_size());
    return to;
}

}  // namespace

void install() {
    static std::once_flag once;
    std::call_once(once, [] {
        // Destroying the library would undo the registration.
        auto *library = new torch::Library(torch::Library::IMPL, "aten", c10::DispatchKey::CUDA, __FILE__, __LINE__);
        library->impl("copy_", TORCH_FN(copy));
        library = new torch::Library(torch::Library::IMPL, "aten", c10::DispatchKey::CPU, __FILE__, __LINE__);
        library->impl("copy_", TORCH_FN(copy_on_host));
    });
}

}  // namespace dry::floats
