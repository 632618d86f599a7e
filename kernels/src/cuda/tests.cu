// Test kernels for the shared device functions and for the CPU emulator.
#include "../cuda/device.h"
#include "../cuda/tensor_core.h"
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

struct Product {
    const u16 *a, *b;
    float *c;
    // Groups of copies that the kernel does not wait for.
    i64 pending;
};

struct Tiles {
    u16 a[16][16], b[16][16];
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

// c[0] = A Bᵀ and c[1] = A B.
KERNEL(tests_product, 32, tests::Product) {
    auto &tiles = dynamic_shared<tests::Tiles>();
    const int lane = threadIdx.x;
    copy_async(&tiles.a[0][0] + 8 * lane, a.a + 8 * lane, true);
    commit_copies();
    copy_async(&tiles.b[0][0] + 8 * lane, a.b + 8 * lane, true);
    commit_copies();
    a.pending ? wait_copies<1>() : wait_copies<0>();
    __syncwarp();
    const FragmentA left = load_matrices(&tiles.a[lane % 16][lane / 16 * 8]);
    const FragmentA rights[2] = {load_matrices(&tiles.b[lane / 16 * 8 + lane % 8][lane / 8 % 2 * 8]),
                                 load_matrices_transposed(&tiles.b[lane % 16][lane / 16 * 8])};
    for (int which = 0; which < 2; which++) {
        for (int half = 0; half < 2; half++) {
            Accumulator c = {};
            mma(c, left, {rights[which].x[2 * half], rights[which].x[2 * half + 1]});
            for (int i = 0; i < 4; i++) a.c[which * 256 + (lane / 4 + i / 2 * 8) * 16 + half * 8 + lane % 4 * 2 + i % 2] = c.x[i];
        }
    }
}
