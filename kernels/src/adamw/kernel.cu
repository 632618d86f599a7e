// Fused AdamW, and the gradient norm for clipping. A thread takes four weights at a time.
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
    // 1 if `squares` already holds the sum of another shard of the gradient.
    i64 more;
};

struct Step {
    Floats gradient, rounded;
    float *weights;
    void *first, *second;
    i64 count;
    // Squared global norm of the gradient.
    const double *squares;
    // Infinite if nothing is clipped.
    double max_norm;
    // 1 for 8-bit moments.
    u64 bytes;
    // 1 - lr * weight_decay, 1 - beta1, 1 - beta2.
    float keep, rate1, rate2;
    // lr / (1 - beta1^t), 1 / sqrt(1 - beta2^t).
    float lr, correction, eps;
    u32 dither[2];
};

// 8-bit moments; they match `bytes.rs` operation by operation.
constexpr u32 RATIO_LEAST = (127 - 11) << 23, RATIO_STEP = 1 << 21;
constexpr u32 SECOND_LEAST = (127 - 70) << 23, SECOND_STEP = (1 << 23) / 6;

DEVICE float second_of(u32 level) { return float_of(SECOND_LEAST + level * SECOND_STEP); }

DEVICE float first_of(u8 code, float second) {
    const u32 size = code & 63;
    return size ? float_of(u32(code & 128) << 24 | (RATIO_LEAST + size * RATIO_STEP)) * sqrtf(second) : 0.0f;
}

DEVICE u32 level(float x, u32 lowest, u32 step, u32 dither) {
    return (max_of(bits_of(x) & 0x7fffffff, lowest) - lowest + dither) / step;
}

DEVICE void encode(float first, float second, const u32 *dither, u8 &of_first, u8 &of_second) {
    const u32 second_level = min_of(level(second, SECOND_LEAST, SECOND_STEP, dither[1]), 511u);
    const float ratio = first / sqrtf(second_of(second_level));
    const u32 size = min_of(level(ratio, RATIO_LEAST, RATIO_STEP, dither[0]), 63u);
    of_first = (bits_of(ratio) >> 24 & 128) | (second_level & 1) << 6 | size;
    of_second = second_level >> 1;
}

}  // namespace adamw

// The summation order is the same on every GPU.
KERNEL(adamw_squares, adamw::THREADS, adamw::Squares) {
    double sum = 0;
    const i64 stride = i64(4) * adamw::THREADS * gridDim.x;
    for (i64 at = 4 * (i64(blockIdx.x) * adamw::THREADS + threadIdx.x); at < a.count; at += stride) {
        const Four g = a.gradient.get_four(at, a.count - at);
        for (int i = 0; i < 4; i++) sum += double(g.x[i]) * g.x[i];
    }
    sum = block_reduce<adamw::THREADS>(sum, 0.0, Sum());
    if (threadIdx.x == 0) a.parts[blockIdx.x] = sum;
}

KERNEL(adamw_total, adamw::THREADS, adamw::Total) {
    double sum = 0;
    for (i64 i = threadIdx.x; i < a.count; i += adamw::THREADS) sum += a.parts[i];
    sum = block_reduce<adamw::THREADS>(sum, 0.0, Sum());
    if (threadIdx.x == 0) *a.squares = a.more ? *a.squares + sum : sum;
}

KERNEL(adamw_step, adamw::THREADS, adamw::Step) {
    const double norm = sqrt(*a.squares);
    if (!(norm < INFINITY)) return;
    const float scale = float(min_of(a.max_norm / (norm + 1e-6), 1.0));
    const i64 at = 4 * (i64(blockIdx.x) * adamw::THREADS + threadIdx.x), count = a.count - at;
    if (count <= 0) return;

    const Floats weights = {a.weights, F32}, first = {a.first, F32}, second = {a.second, F32};
    const Four g = a.gradient.get_four(at, count);
    u8 *of_first = static_cast<u8 *>(a.first) + at, *of_second = static_cast<u8 *>(a.second) + at;
    Four w = weights.get_four(at, count), m = {}, v = {};
    if (a.bytes) {
        // A dynamic loop bound would move the arrays to local memory.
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
        const float grad = g.x[i] * scale;
        m.x[i] = interpolate(m.x[i], grad, a.rate1);
        v.x[i] = interpolate(v.x[i], grad * grad, a.rate2);
        w.x[i] = w.x[i] * a.keep - a.lr * (m.x[i] / (sqrtf(v.x[i]) * a.correction + a.eps));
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
