// See routing.h.
#include "routing.h"

// The kernel's own `moe::Sort`, as in draws.cpp.
#include "../../kernels/src/cuda/device.h"
#undef KERNEL
#define KERNEL(name, threads, Arguments, ...) [[maybe_unused]] static void name(const Arguments a)
#include "../../kernels/src/moe/dispatch.cu"

namespace dry::routing {
namespace {

thread_local moe::Sort last = {};

}  // namespace

void observe_launch(const void *arguments) { last = *static_cast<const moe::Sort *>(arguments); }

bool are_offsets(const void *device, size_t bytes) {
    return device == last.order.ends && bytes == last.order.experts * sizeof(int32_t);
}

void fill(std::span<int32_t> offsets, size_t experts) {
    if (experts != size_t(last.order.experts)) return;
    for (size_t i = 0; i < offsets.size(); i++) offsets[i] = last.count * (i % experts + 1) / experts;
}

}  // namespace dry::routing
