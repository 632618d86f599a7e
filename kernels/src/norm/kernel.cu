// RMSNorm and LayerNorm, forward and backward. A block takes a row, which it reads once from memory and then from cache.
#include "../cuda/device.h"

namespace norms {

constexpr int THREADS = 256;

struct Norm {
    // [rows, width]
    Floats x, y;
    // [width]; no bias if its `start` is null.
    Floats weight, bias;
    i64 width;
    // Added to weights.
    float offset;
    float eps;
    // 1 to add the result to `y`.
    u64 accumulate;
    // [rows, width]: added to `x` in place before the norm, unless its `start` is null.
    Floats branch;
};

struct Backward {
    // [rows, width]
    Floats x, d_y, d_x;
    Floats weight;
    // [blocks, 2, width]: each block's partial gradients of weight and bias.
    float *parts;
    i64 rows, width;
    float offset, eps;
    u64 centred;
};

template <bool CENTRED> DEVICE void norm(const Norm &a) {
    const Floats x = a.x.from(blockIdx.x * a.width), y = a.y.from(blockIdx.x * a.width);
    const auto each_four = [&](auto work) {
        for (i64 at = 4 * threadIdx.x; at < a.width; at += 4 * THREADS) work(at, a.width - at);
    };
    const auto mean_of = [&](auto term) {
        float sum = 0;
        each_four([&](i64 at, i64 count) {
            const Four four = x.get_four(at, count);
            for (int i = 0; i < 4; i++) sum += i < count ? term(four.x[i]) : 0;
        });
        return block_reduce<THREADS>(sum, 0.0f, Sum()) / a.width;
    };

    if (a.branch.start) {
        // The norm reads the sum as it was rounded. A thread reads only the elements that it wrote, so no barrier is needed.
        const Floats branch = a.branch.from(blockIdx.x * a.width);
        each_four([&](i64 at, i64 count) {
            Four sum = x.get_four(at, count);
            const Four added = branch.get_four(at, count);
            for (int i = 0; i < 4; i++) sum.x[i] += added.x[i];
            x.set_four(at, count, sum);
        });
    }

    const float mean = CENTRED ? mean_of([](float x) { return x; }) : 0;
    const float scale = 1 / sqrtf(mean_of([&](float x) { return (x - mean) * (x - mean); }) + a.eps);
    each_four([&](i64 at, i64 count) {
        const Four four = x.get_four(at, count), weight = a.weight.get_four(at, count);
        const Four bias = a.bias.start ? a.bias.get_four(at, count) : Four{};
        Four result = a.accumulate ? y.get_four(at, count) : Four{};
        for (int i = 0; i < 4; i++) {
            result.x[i] += (four.x[i] - mean) * scale * (weight.x[i] + a.offset) + bias.x[i];
        }
        y.set_four(at, count, result);
    });
}

}  // namespace norms

// Four blocks per multiprocessor allow 64 registers. Without that bound, ptxas spills on a B200 to stay within 32.
KERNEL(norm_rms, norms::THREADS, norms::Norm, 4) { norms::norm<false>(a); }

KERNEL(norm_layer, norms::THREADS, norms::Norm) { norms::norm<true>(a); }

// A block takes several rows, and a thread the same columns of each, so no sum needs atomics.
KERNEL(norm_backward, norms::THREADS, norms::Backward) {
    using norms::THREADS;
    float *d_weight = a.parts + 2 * blockIdx.x * a.width, *d_bias = d_weight + a.width;
    const auto mean_of = [&](auto term) {
        float sum = 0;
        for (i64 at = threadIdx.x; at < a.width; at += THREADS) sum += term(at);
        return block_reduce<THREADS>(sum, 0.0f, Sum()) / a.width;
    };

    for (i64 row = blockIdx.x; row < a.rows; row += gridDim.x) {
        const Floats x = a.x.from(row * a.width), d_y = a.d_y.from(row * a.width), d_x = a.d_x.from(row * a.width);
        const float mean = a.centred ? mean_of([&](i64 at) { return x.get(at); }) : 0;
        const auto centred = [&](i64 at) { return x.get(at) - mean; };
        const auto d_normed = [&](i64 at) { return d_y.get(at) * (a.weight.get(at) + a.offset); };
        const float scale = 1 / sqrtf(mean_of([&](i64 at) { return centred(at) * centred(at); }) + a.eps);
        const float along = mean_of([&](i64 at) { return d_normed(at) * centred(at); }) * scale;
        const float centre = a.centred ? mean_of(d_normed) : 0;

        for (i64 at = threadIdx.x; at < a.width; at += THREADS) {
            const float normed = centred(at) * scale, grad = d_y.get(at);
            d_x.set(at, d_x.get(at) + (d_normed(at) - centre - normed * along) * scale);
            d_weight[at] += grad * normed;
            d_bias[at] += grad;
        }
    }
}
