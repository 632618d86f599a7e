// NF4 dequantisation, for the layout of `mod.rs`. One thread block per row.
#include "../cuda/device.h"

namespace nf4 {

constexpr int THREADS = 256, BLOCK = 64, BYTES = 4 + BLOCK / 2;

struct Expand {
    // [rows, columns]
    Floats out;
    // [rows, pitch]
    const u8 *blocks;
    i64 pitch, skipped, columns;
    float levels[16];
};

}  // namespace nf4

KERNEL(nf4_expand, nf4::THREADS, nf4::Expand) {
    using namespace nf4;
    // Threads of a warp look up different levels, which constant memory would serialise.
    __shared__ float levels[16];
    UNROLL for (int i = 0; i < 16; i++)
        if (threadIdx.x == 0) levels[i] = a.levels[i];
    __syncthreads();
    for (i64 column = threadIdx.x; column < a.columns; column += THREADS) {
        const u64 at = a.skipped + column;
        const u8 *block = a.blocks + blockIdx.x * a.pitch + at / BLOCK * BYTES;
        const u32 level = block[4 + at % BLOCK / 2] >> (at % 2 * 4) & 15;
        a.out.set(blockIdx.x * a.columns + column, levels[level] * *reinterpret_cast<const float *>(block));
    }
}
