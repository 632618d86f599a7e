// Test kernels for the shared device functions and for the CPU emulator.
#include "device.h"
#include "../philox/philox.h"

namespace tests {

struct Conversion {
    Floats from, to;
    i64 count;
};

struct Uniforms {
    double *to;
    i64 count;
    u64 row;
    u32 key[2];
};

}  // namespace tests

KERNEL(tests_convert, 32, tests::Conversion) {
    for (i64 i = threadIdx.x; i < a.count; i += 32) a.to.set(i, a.from.get(i));
}

KERNEL(tests_exponential, 32, tests::Conversion) {
    for (i64 i = threadIdx.x; i < a.count; i += 32) a.to.set(i, exponential(a.from.get(i)));
}

KERNEL(tests_uniform, 32, tests::Uniforms) {
    for (i64 i = threadIdx.x; i < a.count; i += 32) a.to[i] = philox::uniform(a.key, a.row, u32(i), u32(i * i));
}

// One thread never reaches the barrier.
KERNEL(tests_astray, 64, u64) {
    if (threadIdx.x != a) __syncthreads();
}
