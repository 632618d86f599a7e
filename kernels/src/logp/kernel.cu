// Fused cross-entropy: an online softmax over vocabulary chunks and ranks, which never materialises the probabilities.
#include "../cuda/device.h"

namespace logp {

constexpr int THREADS = 256;

struct Chunk {
    // [rows, width], from token id `first` on.
    Floats logits;
    i64 width, first;
    // [rows]
    const i64 *targets;
    // Soft cap; infinite for none.
    float cap;
    // 1 / temperature.
    float scale;

    DEVICE float capped(float x) const { return (cap < INFINITY ? cap * tanhf(x / cap) : x) * scale; }
};

// Per row: the largest scaled logit z; with w = exp(z - top), the sums of w and of w (z - top); the target's z if it was seen,
// else 0. Two arrays, so that ranks can all-reduce one by maximum and the other by sum.
struct Sums {
    double *tops;
    // [3, rows]
    double *sums;
    i64 rows;
};

struct Fold {
    Chunk chunk;
    Sums all;
    // 1 if `all` already holds earlier chunks.
    i64 more;
};

struct Rescale {
    Sums all;
    const double *tops;
};

struct Scores {
    Sums all;
    float *logp, *entropy;
};

struct Gradient {
    Chunk chunk;
    Sums all;
    // [rows]; d_entropy may be null.
    const float *d_logp, *d_entropy;
    Floats d_logits;
};

// Rescales the sums to a maximum that is higher by `-shift`.
DEVICE void rescale(double &sum, double &mean, double shift) {
    if (sum == 0) return;
    const double factor = exp(shift);
    mean = factor * (mean + shift * sum);
    sum *= factor;
}

}  // namespace logp

// One block per row.
KERNEL(logp_fold, logp::THREADS, logp::Fold) {
    using namespace logp;
    const i64 row = blockIdx.x, width = a.chunk.width;
    const Floats logits = a.chunk.logits.from(row * width);

    float top = -INFINITY, sum = 0, mean = 0;
    for (i64 at = 4 * threadIdx.x; at < width; at += 4 * THREADS) {
        Four z = logits.get_four(at, width - at);
        float next = top;
        for (int i = 0; i < 4; i++) {
            z.x[i] = at + i < width ? a.chunk.capped(z.x[i]) : -INFINITY;
            next = Max()(next, z.x[i]);
        }
        if (next == -INFINITY) continue;

        if (next != top && sum > 0) {
            const float shift = top - next, factor = exponential(shift);
            mean = factor * fmaf(shift, sum, mean);
            sum *= factor;
        }
        top = next;
        for (int i = 0; i < 4; i++) {
            const float shift = z.x[i] - top, weight = exponential(shift);
            sum += weight;
            // A logit of -INFINITY has weight 0.
            if (weight != 0) mean = fmaf(weight, shift, mean);
        }
    }

    const float all_top = block_reduce<THREADS>(top, -INFINITY, Max());
    double own_sum = sum, own_mean = mean;
    rescale(own_sum, own_mean, double(top) - all_top);
    own_sum = block_reduce<THREADS>(own_sum, 0.0, Sum());
    own_mean = block_reduce<THREADS>(own_mean, 0.0, Sum());
    if (threadIdx.x != 0) return;

    const i64 target = a.chunk.targets[row] - a.chunk.first;
    double chosen = target >= 0 && target < width ? a.chunk.capped(logits.get(target)) : 0.0;
    double next = all_top;
    double *sums = a.all.sums + row;
    if (a.more) {
        const double before = a.all.tops[row];
        double sum = sums[0], mean = sums[a.all.rows];
        next = before > next || before != before ? before : next;
        rescale(sum, mean, before - next);
        rescale(own_sum, own_mean, all_top - next);
        own_sum += sum;
        own_mean += mean;
        chosen += sums[2 * a.all.rows];
    }

    a.all.tops[row] = next;
    sums[0] = own_sum;
    sums[a.all.rows] = own_mean;
    sums[2 * a.all.rows] = chosen;
}

KERNEL(logp_rescale, logp::THREADS, logp::Rescale) {
    const i64 row = i64(blockIdx.x) * logp::THREADS + threadIdx.x;
    if (row >= a.all.rows) return;
    logp::rescale(a.all.sums[row], a.all.sums[a.all.rows + row], a.all.tops[row] - a.tops[row]);
    a.all.tops[row] = a.tops[row];
}

KERNEL(logp_scores, logp::THREADS, logp::Scores) {
    const i64 row = i64(blockIdx.x) * logp::THREADS + threadIdx.x;
    if (row >= a.all.rows) return;
    const double *sums = a.all.sums + row, norm = log(sums[0]);
    a.logp[row] = float(sums[2 * a.all.rows] - a.all.tops[row] - norm);
    if (a.entropy) a.entropy[row] = float(norm - sums[a.all.rows] / sums[0]);
}

// Grid: rows along x; the blocks along y split a row.
KERNEL(logp_gradient, logp::THREADS, logp::Gradient) {
    using namespace logp;
    const i64 row = blockIdx.x, width = a.chunk.width;
    const Floats logits = a.chunk.logits.from(row * width), d_logits = a.d_logits.from(row * width);
    const double *sums = a.all.sums + row, norm = log(sums[0]);
    const float shift = float(a.all.tops[row]), rest = float(norm);
    const float entropy = float(norm - sums[a.all.rows] / sums[0]);
    const float d_logp = a.d_logp[row], d_entropy = a.d_entropy ? a.d_entropy[row] : 0;
    const i64 target = a.chunk.targets[row] - a.chunk.first;

    const i64 stride = i64(4) * THREADS * gridDim.y;
    for (i64 at = 4 * (i64(blockIdx.y) * THREADS + threadIdx.x); at < width; at += stride) {
        Four x = logits.get_four(at, width - at);
        for (int i = 0; i < 4; i++) {
            const float logp = a.chunk.capped(x.x[i]) - shift - rest, p = exponential(logp);
            const float grad = ((at + i == target) - p) * d_logp - (p != 0 ? p * (logp + entropy) * d_entropy : 0.0f);
            const float tangent = a.chunk.cap < INFINITY ? tanhf(x.x[i] / a.chunk.cap) : 0.0f;
            x.x[i] = grad * a.chunk.scale * (1 - tangent * tangent);
        }
        d_logits.set_four(at, width - at, x);
    }
}
