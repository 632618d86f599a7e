// NF4 dequantisation, for the layout of `mod.rs`. One thread block per row.
#include "../cuda/device.h"

namespace nf4 {

constexpr int THREADS = 128, BLOCK = 64, BYTES = 4 + BLOCK / 2;
// Words of eight weights that a thread loads before it uses one. They lie THREADS words apart, so a warp's stores are contiguous.
constexpr int AHEAD = 4;

struct Expand {
    // [rows, columns]
    Floats out;
    // [rows, pitch]
    const u8 *blocks;
    i64 pitch, skipped, columns;
    float levels[16];
};

struct alignas(16) EightHalves { u32 pairs[4]; };

// Stores eight elements at an address that is a multiple of 16.
DEVICE void set_eight(Floats to, const float (&x)[8]) {
    if (to.kind == F32) {
        static_cast<Four *>(to.start)[0] = {{x[0], x[1], x[2], x[3]}};
        static_cast<Four *>(to.start)[1] = {{x[4], x[5], x[6], x[7]}};
        return;
    }

    EightHalves halves;
    if (to.kind == BF16) {
        UNROLL for (int i = 0; i < 4; i++) halves.pairs[i] = to_bf16(x[2 * i]) | u32(to_bf16(x[2 * i + 1])) << 16;
    } else {
        UNROLL for (int i = 0; i < 4; i++) halves.pairs[i] = to_f16(x[2 * i]) | u32(to_f16(x[2 * i + 1])) << 16;
    }
    *static_cast<EightHalves *>(to.start) = halves;
}

}  // namespace nf4

KERNEL(nf4_expand, nf4::THREADS, nf4::Expand) {
    using namespace nf4;
    // Threads of a warp look up different levels, which constant memory would serialise.
    __shared__ float levels[16];
    UNROLL for (int i = 0; i < 16; i++)
        if (threadIdx.x == 0) levels[i] = a.levels[i];
    __syncthreads();

    const Floats out = a.out.from(blockIdx.x * a.columns);
    const auto block = [&](u32 at) { return a.blocks + blockIdx.x * a.pitch + at / BLOCK * BYTES; };
    const auto scale = [&](u32 at) { return *reinterpret_cast<const float *>(block(at)); };
    const auto word = [&](u32 at) { return reinterpret_cast<const u32 *>(block(at))[1 + at % BLOCK / 8]; };

    const u32 skipped = u32(a.skipped), columns = u32(a.columns);
    const u32 vectorised = skipped % 8 == 0 && reinterpret_cast<u64>(out.start) % 16 == 0 ? columns / 8 * 8 : 0;
    for (u32 first = 8 * threadIdx.x; first < vectorised; first += AHEAD * 8 * THREADS) {
        u32 words[AHEAD];
        float scales[AHEAD];
        UNROLL for (int i = 0; i < AHEAD; i++) {
            const u32 at = skipped + min_of(first + i * 8 * THREADS, vectorised - 8);
            words[i] = word(at), scales[i] = scale(at);
        }
        UNROLL for (int i = 0; i < AHEAD; i++) {
            float x[8];
            UNROLL for (int j = 0; j < 8; j++) x[j] = levels[words[i] >> 4 * j & 15] * scales[i];
            if (first + i * 8 * THREADS < vectorised) set_eight(out.from(first + i * 8 * THREADS), x);
        }
    }

    for (u32 column = vectorised + threadIdx.x; column < columns; column += THREADS) {
        const u32 at = skipped + column;
        out.set(column, levels[word(at) >> at % 8 * 4 & 15] * scale(at));
    }
}
