// See answers.h. Sampled tokens are in draws.cpp, floating-point tensors in floats.cpp.
//
// The card is loaded before libtorch_cuda, so an operator that is defined here takes the place of libtorch's. Each calls
// the original, whose launches, allocations and syncs are thus counted, and prepares the answer to its read.
#include "answers.h"

#include <ATen/core/Tensor.h>
#include <dlfcn.h>
#include <sys/mman.h>
#include <unistd.h>

#include <algorithm>
#include <cstring>
#include <optional>
#include <span>

#include "draws.h"
#include "log.h"

namespace dry::answers {
namespace {

// Result of a `bincount` that the host has not read yet.
struct Histogram {
    const void *device;
    int64_t total;
};

thread_local std::optional<Histogram> histogram;
// Elements of the input of the `nonzero` that is running.
thread_local std::optional<int64_t> nonzero_elements;

// Bytes from which a destination on the host stays untouched.
constexpr size_t LARGE = 256 << 10;

// Equal shares, and the remainder at random, so that a few tokens reach fewer experts than there are.
void spread(std::span<int64_t> bins, int64_t total) {
    std::fill(bins.begin(), bins.end(), total / bins.size());
    for (size_t i = 0; i < total % bins.size(); i++) bins[mix(total, i) % bins.size()]++;
}

template <class Function> Function *original(const char *mangled_name) {
    return reinterpret_cast<Function *>(dlsym(dlopen("libtorch_cuda.so", RTLD_NOW), mangled_name));
}

}  // namespace

void zero(char *host, size_t bytes) {
    const size_t page = getpagesize();
    const size_t head = -uintptr_t(host) % page;
    if (bytes < LARGE || madvise(host + head, (bytes - head) / page * page, MADV_DONTNEED) != 0) {
        std::memset(host, 0, bytes);
        return;
    }
    const size_t tail = (bytes - head) % page;
    std::memset(host, 0, head);
    std::memset(host + bytes - tail, 0, tail);
    log::sample_host_memory();
}

bool is_untouched(const char *host, size_t bytes) {
    const size_t page = getpagesize();
    unsigned char middle;
    void *start = reinterpret_cast<void *>(uintptr_t(host + bytes / 2) / page * page);
    return bytes >= LARGE && mincore(start, page, &middle) == 0 && !(middle & 1);
}

void fill(void *host, const void *device, size_t bytes) {
    const std::span integers(static_cast<int64_t *>(host), bytes / sizeof(int64_t));
    zero(static_cast<char *>(host), bytes);
    if (nonzero_elements) {
        // The count is an int or an int64; both are little-endian.
        std::memcpy(host, &*nonzero_elements, std::min(bytes, sizeof(int64_t)));
    } else if (histogram && histogram->device == device && !integers.empty()) {
        spread(integers, histogram->total);
        histogram.reset();
    } else if (bytes == sizeof(bool)) {
        *static_cast<bool *>(host) = true;
    } else {
        draws::fill(integers, device);
    }
}

}  // namespace dry::answers

namespace at::native {

Tensor nonzero_cuda(const Tensor &input) {
    using namespace dry::answers;
    static const auto run = original<decltype(nonzero_cuda)>("_ZN2at6native12nonzero_cudaERKNS_6TensorE");
    struct Running {
        ~Running() { nonzero_elements.reset(); }
    } running;
    nonzero_elements = input.numel();
    return run(input);
}

Tensor _bincount_cuda(const Tensor &input, const std::optional<Tensor> &weights, int64_t bins) {
    using namespace dry::answers;
    static const auto run =
        original<decltype(_bincount_cuda)>("_ZN2at6native14_bincount_cudaERKNS_6TensorERKSt8optionalIS1_El");
    Tensor counts = run(input, weights, bins);
    histogram = Histogram{counts.const_data_ptr(), input.numel()};
    return counts;
}

}  // namespace at::native
