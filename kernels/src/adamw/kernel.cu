// AdamW and the norm it clips by, four weights a thread at a time.
#include "../cuda/device.h"

namespace adamw {

constexpr int THREADS = 256;

struct Squares {
    Floats gradient;
    i64 count;
    // [blocks]
    double *parts;
};

struct Total {
    const double *parts;
    i64 count;
    double *squares;
    // 1 where `squares` has the sum of another part of the gradient.
    i64 more;
};

struct Step {
    Floats gradient, rounded;
    float *weights;
    void *first, *second;
    i64 count;
    // Of the whole gradient: the sum of its squares.
    const double *squares;
    // Infinite if nothing is clipped.
    double max_norm;
    // 1 where each moment is a byte.
    u64 bytes;
    // What is left of a weight, and the rates at which moments follow.
    float keep, rate1, rate2;
    // lr / (1 - beta1^t), 1 / sqrt(1 - beta2^t).
    float lr, spread, eps;
    u32 dither[2];
};

// Moments in a byte each: operation by operation those of `bytes.rs`.
constexpr u32 RATIO_LEAST = (127 - 11) << 23, RATIO_STEP = 1 << 21;
constexpr u32 SECOND_LEAST = (127 - 70) << 23, SECOND_STEP = (1 << 23) / 6;

DEVICE float second_of(u32 level) { return float_of(SECOND_LEAST + level * SECOND_STEP); }

DEVICE float first_of(u8 code, float second) {
    const u32 size = code & 63;
    return size ? float_of(u32(code & 128) << 24 | (RATIO_LEAST + size * RATIO_STEP)) * sqrtf(second) : 0.0f;
}

DEVICE u32 level(float x, u32 lowest, u32 step, u32 dither) {
    return (most(bits_of(x) & 0x7fffffff, lowest) - lowest + dither) / step;
}

DEVICE void encode(float first, float second, const u32 *dither, u8 &of_first, u8 &of_second) {
    const u32 spread = least(level(second, SECOND_LEAST, SECOND_STEP, dither[1]), 511u);
    const float ratio = first / sqrtf(second_of(spread));
    const u32 size = least(level(ratio, RATIO_LEAST, RATIO_STEP, dither[0]), 63u);
    of_first = (bits_of(ratio) >> 24 & 128) | (spread & 1) << 6 | size;
    of_second = spread >> 1;
}

}  // namespace adamw

// The order of additions is the same whatever the GPU.
KERNEL(adamw_squares, adamw::THREADS, adamw::Squares) {
    double sum = 0;
    const i64 stride = i64(4) * adamw::THREADS * gridDim.x;
    for (i64 at = 4 * (i64(blockIdx.x) * adamw::THREADS + threadIdx.x); at < a.count; at += stride) {
        const Four g = a.gradient.get_four(at, a.count - at);
        for (int i = 0; i < 4; i++) sum += double(g.x[i]) * g.x[i];
    }
    sum = across_block<adamw::THREADS>(sum, 0.0, Sum());
    if (threadIdx.x == 0) a.parts[blockIdx.x] = sum;
}

KERNEL(adamw_total, adamw::THREADS, adamw::Total) {
    double sum = 0;
    for (i64 i = threadIdx.x; i < a.count; i += adamw::THREADS) sum += a.parts[i];
    sum = across_block<adamw::THREADS>(sum, 0.0, Sum());
    if (threadIdx.x == 0) *a.squares = a.more ? *a.squares + sum : sum;
}

KERNEL(adamw_step, adamw::THREADS, adamw::Step) {
    const double norm = sqrt(*a.squares);
    if (!(norm < INFINITY)) return;
    const float scale = float(least(a.max_norm / (norm + 1e-6), 1.0));
    const i64 at = 4 * (i64(blockIdx.x) * adamw::THREADS + threadIdx.x), count = a.count - at;
    if (count <= 0) return;
    const Floats weights = {a.weights, F32}, first = {a.first, F32}, second = {a.second, F32};
    const Four g = a.gradient.get_four(at, count);
    u8 *of_first = static_cast<u8 *>(a.first) + at, *of_second = static_cast<u8 *>(a.second) + at;
    Four w = weights.get_four(at, count), m = {}, v = {};
    if (a.bytes) {
        // A bound that is not known would put the arrays into memory.
        for (int i = 0; i < 4; i++) {
            if (i >= count) continue;
            v.x[i] = adamw::second_of(of_second[i] << 1 | (of_first[i] >> 6 & 1));
            m.x[i] = adamw::first_of(of_first[i], v.x[i]);
        }
    } else {
        m = first.get_four(at, count);
        v = second.get_four(at, count);
    }
    for (int i = 0; i < 4; i++) {
        const float slope = g.x[i] * scale;
        m.x[i] = between(m.x[i], slope, a.rate1);
        v.x[i] = between(v.x[i], slope * slope, a.rate2);
        w.x[i] = w.x[i] * a.keep - a.lr * (m.x[i] / (sqrtf(v.x[i]) * a.spread + a.eps));
    }
    if (a.bytes) {
        for (int i = 0; i < 4; i++)
            if (i < count) adamw::encode(m.x[i], v.x[i], a.dither, of_first[i], of_second[i]);
    } else {
        first.set_four(at, count, m);
        second.set_four(at, count, v);
    }
    weights.set_four(at, count, w);
    if (a.rounded.start) a.rounded.set_four(at, count, w);
}
